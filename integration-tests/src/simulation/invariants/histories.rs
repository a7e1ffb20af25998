//! Invariants for runs with copied disks. Every write uses a unique key and no key is deleted, so a
//! replica's keys identify the committed entries that it has applied.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvcore::cluster::Divergence;
use kvcore::group::Role;
use kvcore::{Generation, GroupId, LogPosition, ReplicaId};
use placement::PartitionId;

use crate::simulation::report::Violation;
use crate::simulation::world::World;

type Keys = BTreeSet<Bytes>;

/// The last observed contents of a replica.
#[derive(Debug)]
struct ReplicaContents {
    replica: ReplicaId,
    generation: Generation,
    applied: LogPosition,
    keys: Keys,
}

/// The observed contents of the replicas in all histories.
#[derive(Debug, Default)]
pub struct Histories {
    held: BTreeMap<(usize, PartitionId), ReplicaContents>,
    /// All keys that a replica has ever held, per machine.
    ever_held: BTreeMap<(PartitionId, ReplicaId, usize), Keys>,
    /// The keys at each log position, per mark of the leader that wrote the entry.
    states: BTreeMap<(PartitionId, LogPosition, u64), Keys>,
    /// The replicas whose data an operator's command has allowed to be discarded.
    pub discarded: BTreeSet<(usize, ReplicaId, Generation)>,
}

impl World {
    /// Records the contents of a starting node without checking them, because its disk may have
    /// been restored.
    pub fn record_contents(&mut self, number: usize) {
        let partitions: Vec<_> = self.initial_state.ring.partition_bits().partitions().collect();
        for partition in partitions {
            let contents = self.contents(number, partition);
            let Some(histories) = &mut self.histories else { return };
            histories.held.remove(&(number, partition));
            histories.held.extend(contents.map(|it| ((number, partition), it)));
        }
    }

    fn contents(&self, number: usize, partition: PartitionId) -> Option<ReplicaContents> {
        let tables = self.nodes[number].disk.visible();
        let table = tables.replicas.get(&GroupId::of_partition(partition))?;
        let (generation, rows) = tables.current(partition)?;
        let replica = table.record.replica;
        let applied = table.progress.applied;
        Some(ReplicaContents {
            replica,
            generation,
            applied,
            keys: rows.records.into_keys().collect(),
        })
    }

    /// Checks the changes that a turn made to a node's replicas.
    pub fn audit_histories(&mut self, number: usize) -> Result<(), Violation> {
        let Some(mut histories) = self.histories.take() else { return Ok(()) };
        let mut partitions = self.initial_state.ring.partition_bits().partitions();
        let audited = partitions
            .try_for_each(|partition| self.audit_replica(&mut histories, number, partition));
        let audited =
            audited.and_then(|()| self.a_follower_has_only_what_its_leader_has(&histories, number));
        self.histories = Some(histories);
        audited
    }

    /// I2: a follower has no keys that its leader lacks, because it serves linearizable reads once
    /// it has reached the leader's index.
    fn a_follower_has_only_what_its_leader_has(
        &self,
        histories: &Histories,
        number: usize,
    ) -> Result<(), Violation> {
        for summary in
            self.nodes[number].process.iter().flat_map(|process| process.core.summaries())
        {
            let leader = summary.leader.and_then(|leader| self.address_of(number, leader));
            let Some((partition, leader)) = summary.group.partition().zip(leader) else { continue };
            let held = |number| histories.held.get(&(number, partition));
            let Some((on_follower, on_leader)) = held(number).zip(held(leader)) else { continue };
            let leads = || {
                self.summary(leader, summary.group)
                    .is_some_and(|it| it.role == Role::Leader && it.term == summary.term)
            };
            if on_leader.applied.index >= on_follower.applied.index
                && !on_leader.keys.is_superset(&on_follower.keys)
                && self.are_mutually_admitted(number, leader)
                && leads()
            {
                return Err(Violation::new(
                    "I2",
                    format!(
                        "n{number} has {on_follower:?} and follows n{leader} with {on_leader:?}"
                    ),
                ));
            }
        }
        Ok(())
    }

    fn audit_replica(
        &self,
        histories: &mut Histories,
        number: usize,
        partition: PartitionId,
    ) -> Result<(), Violation> {
        let table =
            self.nodes[number].disk.visible().replicas.get(&GroupId::of_partition(partition));
        let seen = histories
            .held
            .get(&(number, partition))
            .map(|it| (it.replica, it.generation, it.applied));
        if seen == table.map(|it| (it.record.replica, it.record.generation, it.progress.applied)) {
            return Ok(());
        }
        let after = self.contents(number, partition);
        if let Some(before) = histories.held.remove(&(number, partition)) {
            self.i14_only_what_survives_elsewhere_is_destroyed(
                histories,
                (number, partition),
                &before,
                after.as_ref(),
            )?;
        }
        let Some((table, after)) = table.zip(after) else { return Ok(()) };
        // I5: a position in one leader's log determines the state.
        if let Some(term_range) =
            table.record.term_ranges.last().filter(|it| it.term == after.applied.term)
        {
            let known = histories
                .states
                .entry((partition, after.applied, term_range.mark))
                .or_insert_with(|| after.keys.clone());
            if *known != after.keys {
                let seen = format!(
                    "n{number} mixes histories of {partition:?}: {after:?}, others had {known:?}"
                );
                return Err(Violation::new("I5", seen));
            }
        }
        histories
            .ever_held
            .entry((partition, after.replica, number))
            .or_default()
            .extend(after.keys.iter().cloned());
        histories.held.insert((number, partition), after);
        Ok(())
    }

    /// I14: a replica loses keys only by an operator's command, or if a replica in its own history
    /// has held all of them.
    fn i14_only_what_survives_elsewhere_is_destroyed(
        &self,
        histories: &Histories,
        (number, partition): (usize, PartitionId),
        before: &ReplicaContents,
        after: Option<&ReplicaContents>,
    ) -> Result<(), Violation> {
        let is_replaced = after.is_some_and(|after| after.replica == before.replica);
        let members =
            self.view_of(number).map(|view| view.known_replicas(partition)).unwrap_or_default();
        let survives =
            |((of, replica, machine), keys): (&(PartitionId, ReplicaId, usize), &Keys)| {
                (*of, *machine != number) == (partition, true)
                    && members.iter().any(|member| member.replica == *replica)
                    && keys.is_superset(&before.keys)
            };
        let is_safe = after
            .map_or(before.keys.is_empty(), |after| after.keys.is_superset(&before.keys))
            || histories.discarded.contains(&(number, before.replica, before.generation))
            || (!is_replaced && histories.ever_held.iter().any(survives));
        if is_safe {
            return Ok(());
        }
        let seen = format!(
            "n{number} lost keys of {partition:?}: {before:?} became {after:?}; {}",
            self.dump_state()
        );
        Err(Violation::new("I14", seen))
    }

    /// I15: after all handshakes, no two processes with one identity run beside a common peer, and
    /// no two rival recoveries run.
    pub fn i15_one_process_and_one_history(&self) -> Result<(), Violation> {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|it| self.nodes[*it].is_running()).collect();
        let recoveries =
            |number| self.view_of(number).map(|view| view.group0_recoveries()).unwrap_or_default();
        for (index, &one) in running.iter().enumerate() {
            for &other in &running[..index] {
                let are_rivals = Divergence::of(&recoveries(one), &recoveries(other))
                    .is_some_and(|it| it.is_rivalry());
                let id = self.nodes[one].id;
                let has_peer = running.iter().any(|it| self.nodes[*it].id != id);
                let are_twins = id == self.nodes[other].id;
                if (are_twins && has_peer) || (!are_twins && are_rivals) {
                    return Err(Violation::new(
                        "I15",
                        format!("n{one} and n{other} both run: {}", self.dump_state()),
                    ));
                }
            }
        }
        Ok(())
    }
}
