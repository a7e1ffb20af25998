//! Records the verdicts in the log, and the states that wrong replicas are compared with.

use std::ops::Bound;

use bytes::Bytes;
use kvcore::partition::{PartitionState, RecordMap, Verdict};
use kvcore::{GroupId, LogIndex};
use placement::NodeId;

use super::{Group, Oracle};

impl Group {
    /// Records a verdict in the last entry.
    pub(super) fn note_verdict(&mut self, verdict: &Verdict, now: u64) {
        if self.dispute_since.0 != verdict.disputed {
            self.dispute_since = (verdict.disputed, now);
        }
        if let Some(difference) = &verdict.difference {
            let index = LogIndex(self.last());
            self.outvoted.entry(index).or_default().extend(&difference.outvoted);
        }
    }
}

impl Oracle {
    /// Returns the index of the first verdict after `after` that outvotes a node's replica.
    #[must_use]
    pub fn verdict_against(
        &self,
        group: GroupId,
        node: NodeId,
        after: LogIndex,
    ) -> Option<LogIndex> {
        let outvoted = &self.groups.get(&group)?.outvoted;
        let mut later = outvoted.range((Bound::Excluded(after), Bound::Unbounded));
        later.find(|(_, nodes)| nodes.contains(&node)).map(|(index, _)| *index)
    }

    /// Returns a time since which a key has been disputed, if it is.
    #[must_use]
    pub fn disputed_since(&self, group: GroupId, key: &Bytes) -> Option<u64> {
        let (disputed, since) = self.groups.get(&group)?.dispute_since;
        disputed.contains(key).then_some(since)
    }

    /// Returns a partition's metadata and rows at an index, if the oracle keeps them.
    #[must_use]
    pub fn state_at(
        &self,
        group: GroupId,
        index: LogIndex,
    ) -> Option<(&PartitionState, &RecordMap)> {
        let known = self.groups.get(&group)?;
        let (state, rows) = known.states.get(known.position(index.get())?)?;
        Some((state, rows))
    }
}
