//! Log summaries, which detect whether two logs of a group belong to the same history.
//!
//! Raft identifies entries by index and term, but a cluster that is restored from disk snapshots
//! reuses terms. So a leader marks the first entry of its term with the random ID of its
//! incarnation. A process leads a given term only once, and only appends, so two logs with the same
//! term and mark at an index are equal up to that index. The marks replace a running hash of the
//! entries, and can still be compared after the log is truncated.

use bytes::Bytes;
use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};

use crate::ids::{LogIndex, LogPosition, Term};

/// The number of applied term ranges that a replica keeps. An older position cannot be compared,
/// and is treated as behind.
pub const TERM_RANGES_MAX: usize = 32;

/// The consecutive entries that one leader appended in one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermRange {
    /// The first known index of the range.
    pub first: LogIndex,
    pub term: Term,
    /// The leader's mark; 0 if it is unknown.
    pub mark: u64,
}

impl TermRange {
    /// Returns the term range that starts with this entry.
    pub(crate) fn starting_at(entry: &Entry) -> Self {
        let mark = <[u8; 8]>::try_from(&entry.context[..]).map_or(0, u64::from_le_bytes);
        Self { first: LogIndex(entry.index), term: Term(entry.term), mark }
    }

    /// Encodes a mark for the context of a leader's first entry.
    pub(crate) fn context(mark: u64) -> Bytes {
        Bytes::copy_from_slice(&mark.max(1).to_le_bytes())
    }

    fn differs_from(&self, other: &Self) -> bool {
        self.term != other.term || (self.mark != other.mark && self.mark != 0 && other.mark != 0)
    }
}

/// The shape of a replica's log, without its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSummary {
    /// The replica's current term.
    pub term: Term,
    /// The log's term ranges, oldest first and without gaps.
    pub term_ranges: Vec<TermRange>,
    /// The commit index.
    pub commit: LogIndex,
    /// The last index of the log.
    pub last: LogIndex,
}

impl LogSummary {
    /// Whether this leader has committed an entry of its own term, which proves that a majority has
    /// followed it.
    #[must_use]
    pub fn has_authority(&self) -> bool {
        self.term_ranges
            .last()
            .is_some_and(|last| last.term == self.term && last.first <= self.commit)
    }

    /// Whether this log and a leader's log cannot both result from one execution of Raft. Being
    /// behind is not a contradiction, and neither are uncommitted entries that Raft would
    /// overwrite.
    #[must_use]
    pub fn contradicts(&self, leader: &Self) -> bool {
        // The leader's last term range is open-ended, because the leader may have sent more entries
        // after its summary.
        let differs_at = |index| differ_at(&self.term_ranges, &leader.term_ranges, index);
        let repeats_term = |own: &TermRange| {
            leader.term_ranges.iter().any(|other| other.term == own.term && other.differs_from(own))
        };
        // Leader completeness: a leader has every entry committed up to its term. That also holds
        // for the leader that wrote this log's last entry.
        let is_later_leader = leader.term >= self.term;
        let has_later_entries = self.term_ranges.last().is_some_and(|last| last.term > leader.term);
        differs_at(self.commit.min(leader.commit))
            || (is_later_leader && differs_at(self.commit))
            || (has_later_entries && differs_at(leader.commit.min(self.last)))
            || self.term_ranges.iter().any(repeats_term)
    }
}

/// Identifies an applied entry. A client can use an anchor later to check whether the group's
/// history still includes that entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    pub position: LogPosition,
    /// The mark of the leader that wrote the entry; 0 if it is unknown.
    pub mark: u64,
}

/// A summary of the entries that a replica has applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLog {
    /// The last applied entry.
    pub last: LogPosition,
    /// The most recent term ranges, oldest first.
    pub term_ranges: Vec<TermRange>,
}

impl AppliedLog {
    /// Returns the anchor of the last applied entry.
    #[must_use]
    pub fn anchor(&self) -> Anchor {
        let range = self.term_ranges.last().filter(|range| range.term == self.last.term);
        Anchor { position: self.last, mark: range.map_or(0, |range| range.mark) }
    }

    /// Whether the log has reached the anchor's index, and is not known to have a different entry
    /// there.
    #[must_use]
    pub fn includes(&self, Anchor { position, mark }: Anchor) -> bool {
        let other = TermRange { first: position.index, term: position.term, mark };
        position.index <= self.last.index && !differ_at(&self.term_ranges, &[other], position.index)
    }
}

impl Anchor {
    /// Whether a log that has this entry must also have `other`, because the same leader wrote
    /// `other` no later.
    #[must_use]
    pub fn implies(self, other: Self) -> bool {
        (self.position.term, self.mark) == (other.position.term, other.mark)
            && self.position.index >= other.position.index
    }
}

/// Whether two logs with these term ranges are known to have different entries at `index`, which
/// both must have reached.
#[must_use]
pub fn differ_at(one: &[TermRange], other: &[TermRange], index: LogIndex) -> bool {
    let at =
        |term_ranges: &[TermRange]| term_ranges.iter().rfind(|range| range.first <= index).copied();
    at(one).zip(at(other)).is_some_and(|(one, other)| one.differs_from(&other))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a summary from `(first, term, mark)` ranges. The replica's term is that of the last
    /// range.
    fn log(term_ranges: &[(u64, u64, u64)], commit: u64, last: u64) -> LogSummary {
        let range =
            |&(first, term, mark)| TermRange { first: LogIndex(first), term: Term(term), mark };
        let term_ranges: Vec<TermRange> = term_ranges.iter().map(range).collect();
        LogSummary {
            term: term_ranges.last().unwrap().term,
            term_ranges,
            commit: LogIndex(commit),
            last: LogIndex(last),
        }
    }

    #[test]
    fn logs_from_one_raft_execution_do_not_contradict() {
        let leader = log(&[(2, 2, 7), (100, 4, 8)], 120, 125);
        for (what, follower) in [
            ("behind", log(&[(2, 2, 7)], 50, 60)),
            ("with an uncommitted tail", log(&[(2, 2, 7)], 99, 110)),
            ("with the tail of a failed leader", log(&[(2, 2, 7), (90, 3, 9)], 89, 95)),
            ("ahead of an old summary", log(&[(2, 2, 7), (100, 4, 8)], 200, 200)),
            ("after a later leader", log(&[(2, 2, 7), (100, 4, 8), (121, 5, 9)], 130, 130)),
            ("without marks", log(&[(50, 2, 0), (100, 4, 0)], 110, 110)),
            ("before the first known term range", log(&[(1, 1, 0)], 1, 1)),
        ] {
            assert!(!follower.contradicts(&leader), "{what}");
        }
    }

    #[test]
    fn a_restored_log_does_not_include_an_anchor_from_its_lost_future() {
        let applied = |term_ranges, index| {
            let LogSummary { term, term_ranges, last, .. } = log(term_ranges, index, index);
            AppliedLog { last: LogPosition { index: last, term }, term_ranges }
        };
        let restored = applied(&[(10, 2, 7), (100, 3, 8)], 120);
        for (what, seen, is_included) in [
            ("before the snapshot", applied(&[(10, 2, 7)], 99), true),
            ("after the restore", applied(&[(10, 2, 7), (100, 3, 8)], 110), true),
            ("before the first known term range", applied(&[(2, 1, 5)], 9), true),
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
