//! Chooses a history among the directories, and a replica for each partition.

use std::cmp::Reverse;
use std::path::Path;
use std::{fmt, fs, ptr};

use kvapi::moment::utc;
use kvcore::LogIndex;
use kvcore::cluster::{ClusterState, Recovery, history_of, is_part_of};
use kvcore::log_summary::differ_at;
use kvcore::storage::{ReplicaRecord, SnapshotNeed};
use placement::PartitionId;
use storage::{RowsState, StoppedCluster, StoppedStore};

use super::merge::{End, MergedLog};
use super::replay::Replay;
use super::{Error, warn};

/// The chosen history: a cluster, its recoveries, and the directories that belong to it.
pub(super) struct ChosenHistory<'a> {
    pub cluster: &'a StoppedCluster,
    recoveries: &'a [Recovery],
    members: Vec<Member<'a>>,
}

/// A directory with the recoveries that its replicas have taken part in.
#[derive(Clone, Copy)]
struct Member<'a> {
    store: &'a StoppedStore,
    cluster: &'a StoppedCluster,
    recoveries: &'a [Recovery],
}

/// Two directories whose replicas of a partition have diverged.
struct Conflict<'a> {
    one: &'a StoppedStore,
    other: &'a StoppedStore,
    partition: PartitionId,
}

impl fmt::Display for Conflict<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let one = self.one.path.display();
        let other = self.other.path.display();
        write!(formatter, "{one} and {other} have different writes in partition {}", self.partition)
    }
}

/// The replica chosen as the source of a partition.
pub(super) struct Choice<'a> {
    pub replay: Replay<'a>,
    /// Whether a missing or corrupt replica may have had newer writes.
    pub may_be_old: bool,
    /// Whether the directories hold only a minority of the voters.
    pub is_of_minority: bool,
    /// Whether all of its records can be read.
    pub is_readable: bool,
    /// Whether damage has hidden writes that no directory supplies.
    pub has_gap: bool,
}

impl Choice<'_> {
    /// Whether the partition can be backed up without `--partial`.
    pub fn is_complete(&self) -> bool {
        self.is_readable && !self.has_gap
    }

    /// Whether the replica is known to have every write that the partition has committed.
    pub fn is_current(&self) -> bool {
        self.is_readable && !self.may_be_old && !self.replay.record.is_set_aside
    }
}

impl<'a> Member<'a> {
    fn of(store: &'a StoppedStore) -> Option<Self> {
        let cluster = store.cluster.as_ref()?;
        let replicas: Vec<_> = store
            .replicas
            .iter()
            .map(|(partition, (record, _))| (*partition, record.replica))
            .collect();
        Some(Self { store, cluster, recoveries: history_of(&cluster.recoveries, &replicas) })
    }

    fn describe(&self) -> String {
        let recovered = match self.recoveries.last() {
            None => "never recovered".to_owned(),
            Some(last) => format!("last recovered at {}", utc(last.at_ms)),
        };
        format!("{} is of cluster {}, {recovered}", self.store.path.display(), self.cluster.id)
    }
}

impl<'a> ChosenHistory<'a> {
    /// Chooses the history of the directory `named`. Without `named`, all directories must have the
    /// same history.
    pub fn choose(stores: &'a [StoppedStore], named: Option<&Path>) -> Result<Self, Error> {
        let mut members: Vec<_> = stores.iter().filter_map(Member::of).collect();
        let first = *members.first().ok_or(Error::NoData)?;
        let is_same = |it: &Member<'_>| {
            it.cluster.id == first.cluster.id && it.recoveries == first.recoveries
        };

        let chosen = match named {
            Some(named) => {
                let path = fs::canonicalize(named).ok();
                let found = members.iter().find(|it| fs::canonicalize(&it.store.path).ok() == path);
                let unknown = || {
                    format!(
                        "--history-of {} is not one of the readable directories",
                        named.display()
                    )
                };
                *found.ok_or_else(|| Error::Usage(unknown()))?
            }
            None if members.iter().all(is_same) => first,
            None => {
                for member in &members {
                    warn(&member.describe());
                }
                return Err(Error::DivergentHistories);
            }
        };

        members.retain(|member| {
            let is_related = member.cluster.id == chosen.cluster.id
                && chosen.recoveries.starts_with(member.recoveries);
            if !is_related {
                warn(&format!("{}, and is left out", member.describe()));
            }
            is_related
        });

        let mut history = Self { cluster: chosen.cluster, recoveries: chosen.recoveries, members };
        if named.is_some() {
            let conflicts = history.conflicts();
            history.members.retain(|member| {
                let is_between = |it: &&Conflict<'_>| {
                    ptr::eq(it.one, chosen.store) && ptr::eq(it.other, member.store)
                };
                let conflict = conflicts.iter().find(is_between);
                if let Some(conflict) = conflict {
                    warn(&format!("{conflict}, so the latter is left out"));
                }
                conflict.is_none()
            });
        }

        // The named directory may be behind both histories, or have no replica of the partition.
        match (history.conflicts().first(), named) {
            (None, _) => Ok(history),
            (Some(conflict), None) => {
                warn(&conflict.to_string());
                Err(Error::DivergentHistories)
            }
            (Some(conflict), Some(_)) => Err(Error::AmbiguousHistory(conflict.to_string())),
        }
    }

    /// Returns the newest cluster state that a directory of this history has stored.
    pub fn newest_state(&self) -> Option<&'a ClusterState> {
        let states = self.members.iter().filter_map(|member| member.cluster.state.as_deref());
        states.max_by_key(|state| state.revision)
    }

    /// Returns the pairs of directories that have diverged, in both orders, once per partition.
    fn conflicts(&self) -> Vec<Conflict<'a>> {
        let mut found = Vec::new();
        for partition in self.cluster.bits.partitions() {
            for one in self.holders(partition) {
                let others =
                    self.holders(partition).filter(|other| have_diverged(one, other, partition));
                found.extend(others.map(|other| Conflict { one, other, partition }));
            }
        }
        found
    }

    /// Returns the directories that hold a replica of `partition` which no recovery of this history
    /// has replaced.
    fn holders(&self, partition: PartitionId) -> impl Iterator<Item = &'a StoppedStore> {
        self.members.iter().filter_map(move |member| {
            let (record, _) = member.store.replicas.get(&partition)?;
            is_part_of(self.recoveries, member.recoveries, partition, record.replica)
                .then_some(member.store)
        })
    }

    /// Returns a replica with the merged log applied. `left_out` is the number of directories that
    /// were too damaged to tell which replicas they have.
    pub fn replica_of(&self, partition: PartitionId, left_out: usize) -> Option<Choice<'a>> {
        let log = MergedLog::of(self.holders(partition), partition, left_out)?;
        let (mut replay, is_readable) = best_replay(&log);
        let is_readable = is_readable && !is_untrusted(replay.record);
        if is_untrusted(replay.record) || !replay.state.disputed().is_empty() {
            let path = replay.store.path.display();
            warn(&format!(
                "partition {partition} in {path} is known to differ from other replicas"
            ));
        }

        let is_at_end = log.is_reached_by(&replay);
        let has_gap = match log.end {
            End::Certain | End::Unproven => !is_at_end,
            End::Lost => true,
            End::OfMinority => replay.rows == RowsState::Incomplete,
        };
        if has_gap && !is_at_end {
            replay.add_later_rows(&log.holders);
        }

        let may_be_old = log.end != End::Certain || !is_at_end || !is_readable;
        let is_of_minority = log.end == End::OfMinority;
        Some(Choice { replay, may_be_old, is_of_minority, is_readable, has_gap })
    }
}

fn is_untrusted(record: &ReplicaRecord) -> bool {
    record.trust.needs_snapshot == Some(SnapshotNeed::Untrusted)
}

/// Returns the best replay, and whether it is fully readable. A replay that reaches the end of the
/// log is best, even if it takes its rows from several replicas.
fn best_replay<'a>(log: &MergedLog<'a>) -> (Replay<'a>, bool) {
    let mut behind = Vec::new();
    let mut unreadable = Vec::new();
    let has_trusted = log.holders.iter().any(|holder| !is_untrusted(holder.record));
    for holder in log.holders.iter().filter(|it| !has_trusted || !is_untrusted(it.record)) {
        let replay = Replay::of(holder, log.entries_for(holder));
        match replay.check() {
            Ok(()) if log.is_reached_by(&replay) => return (replay, true),
            Ok(()) => behind.push(replay),
            Err(damage) => {
                let path = replay.store.path.display();
                warn(&format!("partition {} in {path} is damaged {damage}", replay.partition));
                unreadable.push(replay);
            }
        }
    }

    let mut at_end: Vec<_> = unreadable.extract_if(.., |it| log.is_reached_by(it)).collect();
    at_end.sort_by_cached_key(|replay| replay.check_transactions().is_err());
    if !at_end.is_empty() {
        let mut combined = at_end.remove(0);
        combined.spares = at_end;
        if !combined.spares.is_empty() && combined.check().is_ok() {
            return (combined, true);
        }
        unreadable.insert(0, combined);
    }

    let is_readable = !behind.is_empty();
    let candidates = if is_readable { behind } else { unreadable };
    let best = candidates.into_iter().min_by_key(|replay| {
        let doubt = match replay.rows {
            RowsState::AtBase | RowsState::AtLeastBase => 0,
            RowsState::AtUnknownIndex => 1,
            RowsState::Incomplete => 2,
        };
        (doubt, Reverse(replay.last.index))
    });
    (best.expect("a merged log has a holder"), is_readable)
}

/// Whether the replicas in two directories have applied different writes, as after a restore from
/// disk snapshots.
fn have_diverged(one: &StoppedStore, other: &StoppedStore, partition: PartitionId) -> bool {
    let index = comparable_index(one, partition).min(comparable_index(other, partition));
    let replicas = one.replicas.get(&partition).zip(other.replicas.get(&partition));
    replicas.is_some_and(|((one, _), (other, _))| {
        index.get() > 0
            && (one.is_set_aside != other.is_set_aside
                || differ_at(&one.term_ranges, &other.term_ranges, index))
    })
}

/// Returns the last applied index that a replica's term ranges describe. A damaged WAL may have
/// lost the record with the newest range.
fn comparable_index(store: &StoppedStore, partition: PartitionId) -> LogIndex {
    let Some((record, progress)) = store.replicas.get(&partition) else { return LogIndex(0) };
    match record.term_ranges.last() {
        Some(last) if store.salvage.is_some() && last.term < progress.applied.term => last.first,
        Some(_) | None => progress.applied.index,
    }
}
