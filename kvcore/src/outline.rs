//! Tells whether two logs of a group belong to one history.
//!
//! Raft compares terms, and a cluster that is restored from disk snapshots uses terms again. So a leader marks the
//! first entry of its term with the random ID of its incarnation. A process leads a term once, and only appends, so two
//! logs with the same term and mark at an index are equal up to that index. The marks stand in for a running hash of
//! the entries, and can be compared after the log is truncated.

use bytes::Bytes;
use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};

use crate::ids::{LogIndex, LogPosition, Term};

/// Applied tenures that a replica remembers. An older position cannot be compared, and counts as behind.
pub const TENURES_MAX: usize = 32;

/// The entries of one leader in one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// The first of them that is known.
    pub first: LogIndex,
    /// The term.
    pub term: Term,
    /// The leader's mark; 0 if it is unknown.
    pub mark: u64,
}

impl Tenure {
    /// The tenure that begins with this entry.
    pub(crate) fn begun_by(entry: &Entry) -> Self {
        let mark = <[u8; 8]>::try_from(&entry.context[..]).map_or(0, u64::from_le_bytes);
        Self { first: LogIndex(entry.index), term: Term(entry.term), mark }
    }

    /// What a leader puts into the context of its first entry.
    pub(crate) fn context(mark: u64) -> Bytes {
        Bytes::copy_from_slice(&mark.max(1).to_le_bytes())
    }

    fn differs_from(&self, other: &Self) -> bool {
        self.term != other.term || (self.mark != other.mark && self.mark != 0 && other.mark != 0)
    }
}

/// A log without its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    /// The replica's current term.
    pub term: Term,
    /// Its tenures, oldest first and without gaps.
    pub tenures: Vec<Tenure>,
    /// The last index that it knows to be committed.
    pub commit: LogIndex,
    /// The last index of its log.
    pub last: LogIndex,
}

impl Outline {
    /// Whether a leader with this outline has committed an entry of its own term, so that a majority has followed it.
    #[must_use]
    pub fn has_authority(&self) -> bool {
        self.tenures.last().is_some_and(|last| last.term == self.term && last.first <= self.commit)
    }

    /// Whether this log and a leader's cannot both come from one run of Raft. Being behind is no contradiction, nor
    /// are uncommitted entries that Raft would replace.
    #[must_use]
    pub fn contradicts(&self, leader: &Self) -> bool {
        // The leader's last tenure has no end: its outline may be older than entries that it has sent since.
        let differs_at = |index| differ_at(&self.tenures, &leader.tenures, index);
        let repeats_term = |ours: &Tenure| {
            leader
                .tenures
                .iter()
                .any(|theirs| theirs.term == ours.term && theirs.differs_from(ours))
        };
        // A leader has all that was committed up to its term, and so had the leader of this log's last entry.
        let is_later_leader = leader.term >= self.term;
        let has_later_entries = self.tenures.last().is_some_and(|last| last.term > leader.term);
        differs_at(self.commit.min(leader.commit))
            || (is_later_leader && differs_at(self.commit))
            || (has_later_entries && differs_at(leader.commit.min(self.last)))
            || self.tenures.iter().any(repeats_term)
    }
}

/// An applied entry. A client that holds one can find out later whether the group still has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    /// The entry.
    pub position: LogPosition,
    /// The mark of its leader; 0 if it is unknown.
    pub mark: u64,
}

/// The entries that a replica has applied, without their content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLog {
    /// The last entry.
    pub last: LogPosition,
    /// The last tenures, oldest first.
    pub tenures: Vec<Tenure>,
}

impl AppliedLog {
    /// The anchor of the last entry.
    #[must_use]
    pub fn anchor(&self) -> Anchor {
        let tenure = self.tenures.last().filter(|tenure| tenure.term == self.last.term);
        Anchor { position: self.last, mark: tenure.map_or(0, |tenure| tenure.mark) }
    }

    /// Whether the log has reached this entry, and is not known to have another in its place.
    #[must_use]
    pub fn includes(&self, Anchor { position, mark }: Anchor) -> bool {
        let theirs = Tenure { first: position.index, term: position.term, mark };
        position.index <= self.last.index && !differ_at(&self.tenures, &[theirs], position.index)
    }
}

impl Anchor {
    /// Whether a log that has this entry must have the other too, because one leader wrote both.
    #[must_use]
    pub fn implies(self, other: Self) -> bool {
        (self.position.term, self.mark) == (other.position.term, other.mark)
            && self.position.index >= other.position.index
    }
}

/// Whether two logs with these tenures are known to have different entries at an index that both have reached.
#[must_use]
pub fn differ_at(one: &[Tenure], other: &[Tenure], index: LogIndex) -> bool {
    let at = |tenures: &[Tenure]| tenures.iter().rfind(|tenure| tenure.first <= index).copied();
    at(one).zip(at(other)).is_some_and(|(one, other)| one.differs_from(&other))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tenures are `(first, term, mark)`; the replica's term is that of the last.
    fn log(tenures: &[(u64, u64, u64)], commit: u64, last: u64) -> Outline {
        let tenure =
            |&(first, term, mark)| Tenure { first: LogIndex(first), term: Term(term), mark };
        let tenures: Vec<Tenure> = tenures.iter().map(tenure).collect();
        Outline {
            term: tenures.last().unwrap().term,
            tenures,
            commit: LogIndex(commit),
            last: LogIndex(last),
        }
    }

    #[test]
    fn what_one_run_of_raft_can_produce_is_no_contradiction() {
        let leader = log(&[(2, 2, 7), (100, 4, 8)], 120, 125);
        for (what, follower) in [
            ("behind", log(&[(2, 2, 7)], 50, 60)),
            ("with an uncommitted tail", log(&[(2, 2, 7)], 99, 110)),
            ("with the tail of a failed leader", log(&[(2, 2, 7), (90, 3, 9)], 89, 95)),
            ("ahead of an old outline", log(&[(2, 2, 7), (100, 4, 8)], 200, 200)),
            ("after a later leader", log(&[(2, 2, 7), (100, 4, 8), (121, 5, 9)], 130, 130)),
            ("without marks", log(&[(50, 2, 0), (100, 4, 0)], 110, 110)),
            ("before the first known tenure", log(&[(1, 1, 0)], 1, 1)),
        ] {
            assert!(!follower.contradicts(&leader), "{what}");
        }
    }

    #[test]
    fn a_restored_log_does_not_include_an_anchor_from_its_lost_future() {
        let applied = |tenures, index| {
            let Outline { term, tenures, last, .. } = log(tenures, index, index);
            AppliedLog { last: LogPosition { index: last, term }, tenures }
        };
        let restored = applied(&[(10, 2, 7), (100, 3, 8)], 120);
        for (what, seen, is_included) in [
            ("before the snapshot", applied(&[(10, 2, 7)], 99), true),
            ("after the restore", applied(&[(10, 2, 7), (100, 3, 8)], 110), true),
            ("before the first known tenure", applied(&[(2, 1, 5)], 9), true),
            ("lost, same leader", applied(&[(10, 2, 7)], 100), false),
            ("lost, repeated term", applied(&[(10, 2, 7), (100, 3, 9)], 110), false),
            ("lost, without a mark", applied(&[(10, 2, 0)], 110), false),
            ("lost, beyond the end", applied(&[(10, 2, 7)], 121), false),
        ] {
            assert_eq!(restored.includes(seen.anchor()), is_included, "{what}");
            assert!(is_included || !restored.anchor().implies(seen.anchor()), "{what}");
        }
    }

    #[test]
    fn a_log_from_a_lost_future_contradicts_its_leader() {
        let leader = log(&[(2, 2, 7), (100, 4, 8)], 105, 105);
        for (what, follower) in [
            ("committed more in the old term", log(&[(2, 2, 7)], 110, 110)),
            ("same term, another leader", log(&[(2, 2, 7), (100, 4, 9)], 102, 102)),
            ("same term, uncommitted", log(&[(2, 2, 7), (100, 4, 9)], 99, 102)),
            ("later term, committed", log(&[(2, 2, 7), (103, 6, 9)], 104, 104)),
            ("later term, uncommitted", log(&[(2, 2, 7), (100, 6, 9)], 99, 100)),
        ] {
            assert!(follower.contradicts(&leader), "{what}");
        }
    }
}
