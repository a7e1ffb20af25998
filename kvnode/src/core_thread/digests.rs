//! The digests that the core has requested and still wants, with their priorities.

use std::collections::HashMap;
use std::sync::Arc;

use kvcore::{GroupId, LogIndex};
use parking_lot::Mutex;

/// What waits for a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// A move that restores a lost replica.
    Repair,
    Move,
    /// Nothing: it is for a scrub.
    Scrub,
}

/// The outstanding digest of each group. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct WantedDigests(Arc<Mutex<HashMap<GroupId, (LogIndex, Priority)>>>);

impl WantedDigests {
    /// Records a request, which replaces the group's earlier one.
    pub fn request(&self, group: GroupId, index: LogIndex, priority: Priority) {
        self.0.lock().insert(group, (index, priority));
    }

    pub fn cancel(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    pub fn finish(&self, group: GroupId, index: LogIndex) {
        let mut wanted = self.0.lock();
        if wanted.get(&group).is_some_and(|(wanted_index, _)| *wanted_index == index) {
            wanted.remove(&group);
        }
    }

    pub fn contains(&self, group: GroupId, index: LogIndex) -> bool {
        self.0.lock().get(&group).is_some_and(|(wanted_index, _)| *wanted_index == index)
    }

    /// Returns whether a digest of `priority` must leave the disk to a repair's.
    pub fn must_yield(&self, priority: Priority) -> bool {
        priority != Priority::Repair
            && self.0.lock().values().any(|(_, other)| *other == Priority::Repair)
    }
}

#[cfg(test)]
mod tests {
    use placement::PartitionId;

    use super::*;

    fn group(partition: u32) -> GroupId {
        GroupId::of_partition(PartitionId::new(partition))
    }

    #[test]
    fn other_digests_yield_until_the_last_digest_of_a_repair_has_ended() {
        let wanted = WantedDigests::default();
        wanted.request(group(0), LogIndex(5), Priority::Move);
        assert!(!wanted.must_yield(Priority::Scrub));

        wanted.request(group(1), LogIndex(5), Priority::Repair);
        wanted.request(group(2), LogIndex(5), Priority::Repair);
        assert!(!wanted.must_yield(Priority::Repair));

        wanted.finish(group(1), LogIndex(5));
        assert!(wanted.must_yield(Priority::Move));

        wanted.cancel(group(2));
        assert!(!wanted.must_yield(Priority::Move));
    }

    #[test]
    fn the_end_of_a_replaced_digest_leaves_its_successor_wanted() {
        let wanted = WantedDigests::default();
        wanted.request(group(0), LogIndex(5), Priority::Scrub);
        wanted.request(group(0), LogIndex(9), Priority::Move);
        assert!(!wanted.contains(group(0), LogIndex(5)));

        wanted.finish(group(0), LogIndex(5));
        assert!(wanted.contains(group(0), LogIndex(9)));
    }
}
