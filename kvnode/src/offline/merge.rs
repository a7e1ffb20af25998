//! Merges the Raft logs of a partition's replicas by index and term.
//!
//! The merged log is the one that ends in the most advanced entry, as after an election. An entry
//! is taken from any directory, but only if it is known to precede that entry.

mod branch;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kvcore::configuration::Configuration;
use kvcore::{LogIndex, LogPosition, Term};
use placement::PartitionId;
use raft::eraftpb::Entry;
use storage::{RowsState, StoppedStore, WalScope};

use self::branch::Branch;
use super::holder::{Holder, recency};
use super::replay::Replay;

pub(super) struct MergedLog<'a> {
    /// The replicas, in the order in which a replay should try them.
    pub holders: Vec<Holder<'a>>,
    pub end: End,
    last: LogPosition,
    branch: Branch,
    scope: WalScope,
}

/// Whether acknowledged writes may follow the last entry of a merged log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// No acknowledged write follows.
    Certain,
    /// Some replica would have such a write, unless it was lagging.
    Unproven,
    /// Damage may have hidden such a write in every replica.
    Lost,
    /// The directories are a minority, which promises no recent write. Each WAL is used up to its
    /// damage, so that a directory's partitions end at the same moment.
    OfMinority,
}

impl<'a> MergedLog<'a> {
    /// Merges the replicas of `partition`, if there are any. `left_out` is the number of unreadable
    /// directories, each of which may be a voter.
    pub fn of(
        stores: impl Iterator<Item = &'a StoppedStore>,
        partition: PartitionId,
        left_out: usize,
    ) -> Option<Self> {
        let mut holders: Vec<_> = stores.filter_map(|it| Holder::of(it, partition)).collect();
        let newest_record = holders.iter().map(|it| it.record);
        let configuration = &newest_record
            .max_by_key(|it| (it.configuration.conf_change_index, it.truncated.index))?
            .configuration;

        let is_majority = has_voters(configuration, &holders, |_| true, |n| n / 2 + 1, left_out);
        let scope = if is_majority { WalScope::All } else { WalScope::BeforeDamage };
        for holder in &mut holders {
            holder.read_tail(scope);
            // A hole may hide the replica's removal, which has dropped its table files.
            if holder.store.salvage.is_some() && !configuration.contains(holder.record.replica) {
                holder.rows = RowsState::Incomplete;
            }
        }
        holders.sort_by_key(|holder| {
            let is_intact = holder.store.losses.is_empty();
            let reached = if is_intact { holder.last } else { holder.base.applied };
            Reverse((is_intact, recency(&reached), configuration.is_voter(holder.record.replica)))
        });

        let highest = holders.iter().map(|it| it.last).max_by_key(recency)?;
        let (last, end) = match is_majority {
            true => find_end(configuration, &holders, highest),
            false => (highest, End::OfMinority),
        };
        let branch = Branch::ending_at(last, holders.iter().flat_map(|it| it.records));
        Some(Self { holders, end, last, branch, scope })
    }

    /// Returns the entries that follow a replica's base, up to the first that no directory has.
    pub fn entries_for(&self, base: &Holder<'_>) -> Vec<Entry> {
        let applied = base.base.applied;
        // An entry must not be applied to rows that may include it already.
        if base.rows != RowsState::AtBase || !self.branch.contains(applied) {
            return Vec::new();
        }

        let mut found = BTreeMap::new();
        let needed = self.last.index.get() - applied.index.get();
        for holder in [base].into_iter().chain(&self.holders) {
            // The second scan starts behind any unreadable block among the applied entries.
            for after in [applied.index, holder.progress.applied.index.max(applied.index)] {
                if found.len() as u64 == needed {
                    break;
                }
                // An error leaves a gap, unless another directory fills it.
                let _ = holder.store.entries_after(base.partition, after, self.scope, |entry| {
                    let index = LogIndex(entry.index);
                    if self.branch.contains(LogPosition { index, term: Term(entry.term) }) {
                        found.entry(entry.index).or_insert(entry);
                    }
                });
            }
        }

        let numbered = found.into_values().zip(applied.index.next().get()..);
        numbered.map_while(|(entry, index)| (entry.index == index).then_some(entry)).collect()
    }

    /// Returns whether a replay has the writes of the whole log.
    pub fn is_reached_by(&self, replay: &Replay<'_>) -> bool {
        let is_dated = matches!(replay.rows, RowsState::AtBase | RowsState::AtLeastBase);
        is_dated && replay.last == self.last
    }
}

/// Returns the last entry of the merged log, and what may follow it. `highest` is the most advanced
/// entry of all holders.
fn find_end(
    configuration: &Configuration,
    holders: &[Holder<'_>],
    highest: LogPosition,
) -> (LogPosition, End) {
    let commit = holders.iter().map(|it| it.progress.commit).max().unwrap_or_default();
    if commit > highest.index || holders.iter().all(|it| it.store.is_wal_unmarked) {
        return (highest, End::Lost);
    }

    // A majority has appended every acknowledged write, so what only others have is not needed.
    let has_tail = |it: &Holder<'_>| it.lost_after_append == 0;
    let is_witness = |it: &Holder<'_>| has_tail(it) && !it.store.has_unknown_losses;
    if has_voters(configuration, holders, is_witness, |n| n / 2 + 1, 0) {
        let witnessed = holders.iter().filter(|it| is_witness(it)).map(|it| it.last);
        let last = witnessed.max_by_key(recency).filter(|last| last.index >= commit);
        return (last.unwrap_or(highest), End::Certain);
    }

    // The leader of an acknowledged write has appended it in one batch, and applied it in another.
    let would_show_write = |it: &Holder<'_>| it.is_progress_current || it.lost_after_append <= 1;
    if has_voters(configuration, holders, would_show_write, |n| n, 0) {
        let is_proven = holders.iter().all(|it| !it.store.has_unknown_losses);
        return (highest, if is_proven { End::Certain } else { End::Unproven });
    }

    // Replicas that were damaged at different times fill each other's holes.
    let current = || holders.iter().filter(|it| it.last == highest);
    let salvages = || current().filter_map(|it| it.store.salvage.as_ref());
    let are_holes_apart = salvages()
        .any(|one| salvages().any(|other| !std::ptr::eq(one, other) && one.precedes(other)));
    let is_covered = are_holes_apart || current().any(has_tail);
    (highest, if is_covered { End::Unproven } else { End::Lost })
}

/// Returns whether each set of voters has enough holders that pass `is_counted`. `needed` gives
/// that number for the size of a set. `others` count for every set.
fn has_voters(
    configuration: &Configuration,
    holders: &[Holder<'_>],
    is_counted: impl Fn(&Holder<'_>) -> bool,
    needed: fn(usize) -> usize,
    others: usize,
) -> bool {
    let is_held = |voter| holders.iter().any(|it| it.record.replica == voter && is_counted(it));
    [&configuration.voters, &configuration.voters_outgoing].into_iter().all(|voters| {
        let held = voters.iter().filter(|voter| is_held(**voter)).count();
        voters.is_empty() || held + others >= needed(voters.len())
    })
}
