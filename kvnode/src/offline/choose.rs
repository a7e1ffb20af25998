//! Chooses a history among the directories, and a replica for each partition.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::{fmt, fs, ptr};

use kvapi::moment::utc;
use kvcore::cluster::{Recovery, history_of, is_part_of};
use kvcore::log_summary::differ_at;
use placement::PartitionId;
use storage::{StoppedCluster, StoppedStore};

use super::replay::Replay;
use super::{Error, warn};

/// The chosen history: a cluster, its recoveries, and the directories that belong to it.
pub(super) struct History<'a> {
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
    /// Whether all of its records can be read.
    pub is_readable: bool,
}

impl Choice<'_> {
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

impl<'a> History<'a> {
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

    /// Returns the most advanced replica that is fully readable, or else the most advanced replica.
    pub fn replica_of(&self, partition: PartitionId) -> Option<Choice<'a>> {
        let replays = self.holders(partition).filter_map(|store| Replay::of(store, partition));
        let mut replays: Vec<_> =
            replays.filter(|it| it.surviving_replica().rank().is_some()).collect();
        replays
            .sort_by_key(|replay| Reverse((replay.surviving_replica().rank(), replay.is_intact)));

        // A replica with a corrupt log may claim entries whose writes it has lost. Prefer intact
        // replicas if they form a majority.
        let best_intact = replays.iter().find(|replay| replay.is_intact);
        if best_intact.is_some_and(|replay| has_majority(replay, replays.iter())) {
            replays.sort_by_key(|replay| !replay.is_intact);
        }

        let mut unreadable = Vec::new();
        while !replays.is_empty() {
            let replay = replays.remove(0);
            match replay.items(|_| Ok(())).expect("nothing is written") {
                Ok(()) => {
                    let is_best = unreadable.iter().all(|it: &Replay<'_>| it.last == replay.last);
                    let may_be_old =
                        !is_best || !has_majority(&replay, replays.iter().chain(&unreadable));
                    return Some(Choice { replay, may_be_old, is_readable: true });
                }
                Err(damage) => {
                    warn(&format!(
                        "partition {partition} in {} is damaged {damage}",
                        replay.store.path.display()
                    ));
                    unreadable.push(replay);
                }
            }
        }

        let replay = unreadable.into_iter().next()?;
        Some(Choice { replay, may_be_old: true, is_readable: false })
    }
}

/// Whether the replicas in two directories have applied different writes, as after a restore from
/// disk snapshots.
fn have_diverged(one: &StoppedStore, other: &StoppedStore, partition: PartitionId) -> bool {
    let replicas = one.replicas.get(&partition).zip(other.replicas.get(&partition));
    replicas.is_some_and(|((one, one_progress), (other, other_progress))| {
        let applied = one_progress.applied.index.min(other_progress.applied.index);
        applied.get() > 0
            && (one.is_set_aside != other.is_set_aside
                || differ_at(&one.term_ranges, &other.term_ranges, applied))
    })
}

/// Whether a majority of the voters still have every entry that they acknowledged. If so, the most
/// advanced log has every committed write.
fn has_majority<'a, 'b: 'a>(
    best: &'a Replay<'b>,
    others: impl Iterator<Item = &'a Replay<'b>>,
) -> bool {
    let intact: BTreeSet<_> =
        others.chain([best]).filter(|it| it.is_intact).map(|it| it.record.replica).collect();
    let configuration = &best.record.configuration;
    [&configuration.voters, &configuration.voters_outgoing].into_iter().all(|voters| {
        voters.is_empty()
            || 2 * voters.iter().filter(|it| intact.contains(it)).count() > voters.len()
    })
}
