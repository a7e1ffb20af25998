//! Finds the end of a period that lasts until now.

use std::time::{Duration, Instant};

use backup_format::changes::Point;
use kvapi::words;
use tokio::time::sleep;

use super::later_writes::are_unchanged;
use super::period::is_of_cluster;
use crate::{Backup, Error, Keys, Reader, Source};

/// An archiver's default interval.
const INTERVAL_MS_MIN: u64 = 30_000;
/// The time that an archiver may take to save a point.
const MARGIN_MS: u64 = 10_000;
/// If the newest point is older than this, no archiver is likely to save one soon.
const WAIT_MS_MAX: u64 = 10 * 60 * 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a point that has all writes to some keys up to `now_ms`: `newest`, or else the next point. Returns `None` if no
/// archiver saves one in time.
pub async fn point_for_now(
    source: &Source,
    reader: &Reader,
    newest: &Backup,
    keys: &Keys,
    now_ms: u64,
) -> Result<Option<Backup>, Error> {
    // Another cluster's writes will never be in these points.
    if !is_of_cluster(newest, &source.client) {
        return Ok(Some(newest.clone()));
    }

    let chain = newest.chain();
    let Some(last) = chain.list().await?.before(u64::MAX).await? else { return Ok(None) };
    if now_ms.saturating_sub(last.point.ended_ms) > WAIT_MS_MAX {
        return Ok(None);
    }

    if let Some(point) = &newest.changes
        && Box::pin(are_unchanged(source, point, keys, reader.observer.as_ref())).await?
    {
        return Ok(Some(newest.clone()));
    }

    let wait_ms = (interval_ms(&last.point).max(INTERVAL_MS_MIN) + MARGIN_MS).min(WAIT_MS_MAX);
    let deadline = Instant::now() + Duration::from_millis(wait_ms);
    reader
        .observer
        .note(&format!("waiting up to {} for the next recovery point", words::span(wait_ms)));

    let mut awaited = last.point.number;
    while Instant::now() < deadline {
        if chain.target.modified_ms(&chain.path(awaited)).await?.is_none() {
            sleep(POLL_INTERVAL).await;
        } else if let Some(next) = reader.open_next(newest, now_ms).await? {
            return Ok(Some(next));
        } else {
            awaited += 1;
        }
    }
    Ok(None)
}

/// Returns the average time between the points of a span.
fn interval_ms(last: &Point) -> u64 {
    last.ended_ms.saturating_sub(last.span.ended_ms) / (last.number - last.span.number).max(1)
}
