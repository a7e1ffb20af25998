//! Incremental view updates.
//!
//! The full state of a large cluster takes about a megabyte. A node that is slightly behind
//! therefore receives only the commands that it missed, and applies them locally.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::apply::apply;
use super::command::ClusterCommand;
use super::state::ClusterState;
use crate::codec;
use crate::ids::Revision;

/// The total size of the retained commands. A node that is further behind receives the full state.
/// A plan for a large cluster takes a few hundred KiB.
const BYTES_MAX: usize = 1 << 20;

/// An entry of group 0's log that changed the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewChange {
    /// The state's revision before the change.
    pub from: Revision,
    /// The state's revision after the change.
    pub to: Revision,
    /// The commands, encoded as in the log.
    pub commands: Bytes,
}

/// The most recent changes, as a contiguous sequence.
#[derive(Debug, Default)]
pub struct RecentChanges {
    changes: VecDeque<ViewChange>,
    bytes: usize,
}

impl RecentChanges {
    /// Appends a change that was applied locally. A duplicate is ignored, and a gap discards the
    /// earlier changes.
    pub fn push(&mut self, change: ViewChange) {
        match self.changes.back() {
            Some(last) if change.to <= last.to => return,
            Some(last) if change.from != last.to => *self = Self::default(),
            Some(_) | None => {}
        }
        self.bytes += change.commands.len();
        self.changes.push_back(change);
        while self.bytes > BYTES_MAX {
            let Some(first) = self.changes.pop_front() else { break };
            self.bytes -= first.commands.len();
        }
    }

    /// Returns the changes from `base` to `newest`, or `None` if some of them are not retained.
    #[must_use]
    pub fn between(&self, base: Revision, newest: Revision) -> Option<Vec<ViewChange>> {
        let first = self.changes.iter().position(|change| change.from == base)?;
        let is_complete = self.changes.back().is_some_and(|last| last.to == newest);
        is_complete.then(|| self.changes.range(first..).cloned().collect())
    }
}

/// Returns the state after `changes`. Returns `None` if they do not continue from `state`, or if
/// the result does not match `checksum`.
#[must_use]
pub fn apply_changes(
    state: &ClusterState,
    changes: &[ViewChange],
    checksum: u64,
) -> Option<ClusterState> {
    let mut next = state.clone();
    // Skip changes that are already applied: a repeated request delivers them twice.
    for change in changes.iter().filter(|change| change.to > state.revision) {
        change.apply_to(&mut next)?;
    }
    (self::checksum(&next) == checksum).then_some(next)
}

impl ViewChange {
    /// Applies the change to `state`. Returns `None` if the change does not start at the state's
    /// revision, or cannot be decoded.
    #[must_use]
    pub fn apply_to(&self, state: &mut ClusterState) -> Option<()> {
        let commands: Vec<ClusterCommand> = codec::decode(&self.commands).ok()?;
        if self.from != state.revision {
            return None;
        }
        for command in commands {
            let _ = apply(state, self.to, command);
        }
        Some(())
    }
}

/// Returns the xxh3-64 hash of a state's encoding.
#[must_use]
pub fn checksum(state: &ClusterState) -> u64 {
    xxh3_64(&codec::encode(state))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(from: u64, to: u64, bytes: usize) -> ViewChange {
        let commands = Bytes::from(vec![0; bytes]);
        ViewChange { from: Revision(from), to: Revision(to), commands }
    }

    fn steps(recent: &RecentChanges, base: u64, newest: u64) -> Option<usize> {
        recent.between(Revision(base), Revision(newest)).map(|changes| changes.len())
    }

    #[test]
    fn only_a_contiguous_sequence_is_returned() {
        let mut recent = RecentChanges::default();
        for (from, to) in [(1, 4), (4, 5), (5, 9), (4, 5)] {
            recent.push(change(from, to, 10));
        }
        assert_eq!(
            [1, 4, 5, 9, 2].map(|base| steps(&recent, base, 9)),
            [Some(3), Some(2), Some(1), None, None]
        );
        assert_eq!(steps(&recent, 4, 10), None, "the newest revision is not retained");
        recent.push(change(11, 12, 10));
        assert_eq!([steps(&recent, 5, 12), steps(&recent, 11, 12)], [None, Some(1)]);
    }

    #[test]
    fn old_changes_are_dropped_at_the_size_limit() {
        let mut recent = RecentChanges::default();
        for from in 0..10 {
            recent.push(change(from, from + 1, BYTES_MAX / 4));
        }
        assert_eq!([steps(&recent, 5, 10), steps(&recent, 6, 10)], [None, Some(4)]);
    }
}
