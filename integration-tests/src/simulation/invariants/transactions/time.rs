//! Checks that a transaction takes effect at one time.

use kvcore::JITTER_MS;
use kvcore::partition::{Condition, Write};
use kvcore::transaction::serve::expires_ms;

use super::OpenIntent;
use crate::simulation::report::Violation;

impl OpenIntent {
    /// I22: no record with a condition has expired between the prepare and the home's `wall_ms`.
    /// Returns the partition time at which the intent's TTLs must start.
    pub(super) fn i22_commits_at(&self, wall_ms: u64, writes: &[Write]) -> Result<u64, Violation> {
        let committed_ms = self.offset.to_partition(wall_ms);
        for write in writes.iter().filter(|write| write.condition != Condition::Always) {
            let expires_ms = self.records.get(&write.key).and_then(Option::as_ref).map(expires_ms);
            if expires_ms.is_some_and(|it| self.since_ms < it && it <= committed_ms) {
                return Err(Violation::new(
                    "I22",
                    format!("{write:?} commits after its key has expired"),
                ));
            }
        }
        let do_clocks_agree =
            committed_ms + JITTER_MS >= self.since_ms && committed_ms <= self.since_ms + 60_000;
        Ok(if do_clocks_agree { committed_ms } else { self.since_ms })
    }
}
