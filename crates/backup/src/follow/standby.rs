//! Keeps a second archiver from repeating the work of the first. Safety does not depend on this.

use std::time::Duration;

use backup_format::changes::ChangeFile;
use tokio::time::sleep;

use super::Archiver;
use crate::Error;
use crate::chain::{Chain, Listing};

/// The cluster must still have its events after the wait.
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Waits until the next point is half an interval late. Returns the newest change file, unless it is damaged.
pub(super) async fn wait_for_turn(
    archiver: &Archiver<'_>,
    chain: &Chain,
) -> Result<(Listing, Option<ChangeFile>), Error> {
    let mut is_standing_by = false;
    loop {
        let listing = chain.list().await?;
        let next = listing.next_number();
        let newest = match next.checked_sub(1) {
            Some(number) => chain
                .read(number)
                .await?
                .inspect_err(|it| archiver.observer.note(&format!("warning: {it}")))
                .ok(),
            None => None,
        };

        let Some(ChangeFile { point, .. }) =
            newest.as_ref().filter(|_| archiver.was_displaced && !archiver.options.is_once)
        else {
            return Ok((listing, newest));
        };

        // The other archiver may have a longer interval, and then yields to this one.
        let work = Duration::from_millis(point.interval_ms_min);
        let late = archiver.options.interval.min(INTERVAL_MAX).max(work) * 3 / 2 + work;
        let now_ms = archiver.source.client.clock().await?.now_ms();
        sleep(late.saturating_sub(Duration::from_millis(now_ms.saturating_sub(point.began_ms))))
            .await;
        if chain.target.modified_ms(&chain.path(next)).await?.is_none() {
            return Ok((listing, newest));
        }

        if !is_standing_by {
            is_standing_by = true;
            archiver
                .observer
                .note("standing by: another archiver is saving this cluster's changes");
        }
    }
}
