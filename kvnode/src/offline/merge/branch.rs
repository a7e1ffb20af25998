//! The terms of the log that ends in a given entry.
//!
//! Directories can hold several entries for an index, and a higher term does not make an entry the
//! right one (figure 8 of the Raft paper). But all logs with an entry are equal up to that entry,
//! so any replica's record tells where a term began and which term preceded it.

use std::collections::BTreeMap;

use kvcore::storage::ReplicaRecord;
use kvcore::{LogIndex, LogPosition, Term};

/// One branch of a partition's log, from its last entry back as far as it is known.
pub(super) struct Branch {
    /// The last index of each term.
    ends: BTreeMap<Term, LogIndex>,
}

impl Branch {
    pub fn ending_at<'a>(
        last: LogPosition,
        records: impl Iterator<Item = &'a ReplicaRecord>,
    ) -> Self {
        let predecessors: BTreeMap<_, _> = records.flat_map(term_predecessors).collect();

        let mut ends = BTreeMap::new();
        let mut next = Some(last);
        while let Some(end) = next {
            ends.insert(end.term, end.index);
            next = predecessors.get(&end.term).copied().filter(|it| it.index < end.index);
        }
        Self { ends }
    }

    /// Returns whether an entry that some replica has had is known to be in this branch.
    pub fn contains(&self, position: LogPosition) -> bool {
        self.ends.get(&position.term).is_some_and(|end| position.index <= *end)
    }
}

/// Returns the entry that precedes the first entry of each term, as far as a record tells.
fn term_predecessors(record: &ReplicaRecord) -> impl Iterator<Item = (Term, LogPosition)> {
    let first = record.terms.first().filter(|first| first.index == record.truncated.index.next());
    let after_truncated = first.map(|first| (record.truncated.term, *first));
    let later = record.terms.windows(2).map(|pair| (pair[0].term, pair[1]));

    let changes = after_truncated.into_iter().chain(later);
    changes.filter(|(term, start)| *term < start.term).map(|(term, start)| {
        let index = LogIndex(start.index.get().saturating_sub(1));
        (start.term, LogPosition { index, term })
    })
}

#[cfg(test)]
mod tests {
    use kvcore::configuration::Configuration;
    use kvcore::storage::Comparison;
    use kvcore::{Generation, ReplicaId};

    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    fn record(truncated: LogPosition, terms: &[LogPosition]) -> ReplicaRecord {
        ReplicaRecord {
            replica: ReplicaId(1),
            rank: 0,
            generation: Generation(1),
            truncated,
            terms: terms.to_vec(),
            configuration: Configuration::of_voters(&[]),
            compared: Comparison::default(),
            term_ranges: Vec::new(),
            is_set_aside: false,
            copied_from: None,
            needs_comparison: false,
            is_log_in_doubt: false,
            trust: kvcore::storage::Trust::default(),
        }
    }

    #[test]
    fn an_overwritten_entry_is_left_out_even_if_its_term_is_higher() {
        let winner = record(at(10, 1), &[at(11, 2), at(13, 4)]);
        let loser = record(at(10, 1), &[at(11, 2), at(12, 3)]);
        let branch = Branch::ending_at(at(14, 4), [&winner, &loser].into_iter());

        for position in [at(10, 1), at(11, 2), at(12, 2), at(13, 4), at(14, 4)] {
            assert!(branch.contains(position), "{position:?}");
        }
        for position in [at(11, 1), at(12, 3), at(13, 2), at(15, 4)] {
            assert!(!branch.contains(position), "{position:?}");
        }
    }

    #[test]
    fn nothing_is_known_before_a_term_whose_start_no_record_has() {
        let truncated = record(at(20, 4), &[at(21, 4)]);
        let old = record(at(10, 1), &[at(11, 2)]);
        let branch = Branch::ending_at(at(22, 4), [&truncated, &old].into_iter());

        assert!(branch.contains(at(20, 4)));
        assert!(!branch.contains(at(11, 2)));
    }
}
