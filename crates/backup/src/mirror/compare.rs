//! Compares all keys of both clusters, and keeps the compared partitions up to date meanwhile.
//!
//! [Lanes](super::lanes) write what they have read, which may be minutes old. So a partition's
//! changed keys are held back until its lane has finished, and are copied then. Only this task
//! copies changed keys, so a newer value is always written last.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;

use super::changes::Changes;
use super::claim::Claim;
use super::lag::Lag;
use super::lanes::{Lanes, Written};
use super::{Mirror, Stop};

/// Held-back keys are copied in rounds of this many, between the batches of newer changes. That
/// keeps the saved token within the retained events.
const HELD_BACK_KEYS_PER_ROUND: usize = 8000;

impl Mirror {
    /// Makes the destination match the source, starting at the marker's position.
    pub(super) async fn compare(
        &self,
        changes: &Arc<Changes>,
        claim: &mut Claim,
    ) -> Result<(), Stop> {
        let mut lag = Lag::during_comparison();
        let is_resumed = claim.marker().resume_token().is_some();
        if is_resumed {
            self.check_retention(changes, claim, &mut lag).await?;
        } else {
            let token = changes.token().expect("a new watch begins with a token");
            let discards = self.discards_before_comparison(claim.marker()).await?;
            claim.begin_comparison(token, discards).await?;
            self.raise_versions().await?;
        }

        let total = self.from.partitions;
        let remaining: Vec<_> = (0..total).filter(|it| !claim.marker().is_compared(*it)).collect();
        let done = total - remaining.len();
        if is_resumed {
            self.observer.note(&format!(
                "resuming the comparison: {done} of {total} partitions of {} are done",
                self.from.name
            ));
        }

        let mut lanes = Lanes::start(self, changes, &remaining);
        let compared = self.record_partitions(&mut lanes, done, changes, claim, &mut lag).await;
        if let Err(Stop::EventsLost(_)) = compared {
            lanes.stop().await;
        }
        compared?;
        Ok(claim.finish_comparison().await?)
    }

    /// Copies the changes since the last run. Fails if the source no longer has all of them.
    async fn check_retention(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(), Stop> {
        self.copy_while(changes, claim, lag, changes.caught_up()).await?;
        changes.check()
    }

    /// Copies changed keys, and records each partition in the marker once it is up to date. `done`
    /// partitions are already there.
    async fn record_partitions(
        &self,
        lanes: &mut Lanes,
        mut done: usize,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(), Stop> {
        let progress = self.observer.start(self.from.partitions, "ranges compared");
        let mut unrecorded = VecDeque::new();
        while done < self.from.partitions {
            progress(done);
            tokio::select! {
                biased;
                written = lanes.next() => {
                    unrecorded.push_back(written?);
                    lanes.gather(&mut unrecorded).await;
                    claim.record_seen(changes.seen()).await?;
                }
                () = ready(()), if !unrecorded.is_empty() => {}
                () = claim.until_due() => claim.save().await?,
                () = changes.wait() => {}
            }
            self.copy_changes(changes, claim, lag).await?;

            let compared = self.copy_held_back(&mut unrecorded, changes).await?;
            if compared.is_empty() {
                continue;
            }

            let partitions: Vec<_> = compared.iter().map(|it| it.partition).collect();
            claim.record_compared(&partitions).await?;
            done += partitions.len();
            for written in compared {
                // If the lane has failed, the next round reports that.
                let _ = written.recorded.send(());
            }
        }
        Ok(())
    }

    /// Copies one round of held-back keys. Removes and returns the partitions that have none left.
    async fn copy_held_back(
        &self,
        unrecorded: &mut VecDeque<Written>,
        changes: &Changes,
    ) -> Result<Vec<Written>, Stop> {
        let mut compared = Vec::new();
        let mut keys_left = HELD_BACK_KEYS_PER_ROUND;
        while let Some(written) = unrecorded.front_mut() {
            let copied = self.copy(&mut written.changed, keys_left, changes).await?;
            keys_left = keys_left.saturating_sub(copied);
            if !written.changed.is_exhausted() {
                break;
            }
            compared.extend(unrecorded.pop_front());
        }
        Ok(compared)
    }
}
