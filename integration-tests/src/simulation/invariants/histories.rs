//! Invariants for runs with copied disks. Every write uses a unique key and no key is deleted, so a replica's keys identify the committed entries that it has applied.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvcore::cluster::Parting;
use kvcore::group::Role;
use kvcore::{Generation, GroupId, LogPosition, ReplicaId};
use placement::PartitionId;

use crate::simulation::report::Violation;
use crate::simulation::world::World;

type Keys = BTreeSet<Bytes>;

/// The last observed contents of a replica.
#[derive(Debug)]
struct Holding {
    replica: ReplicaId,
    generation: Generation,
    applied: LogPosition,
    keys: Keys,
}

/// The observed contents of the replicas in all histories.
#[derive(Debug, Default)]
pub struct Histories {
    held: BTreeMap<(usize, PartitionId), Holding>,
    /// All keys that a replica has ever held, per machine.
    ever: BTreeMap<(PartitionId, ReplicaId, usize), Keys>,
    /// The keys at each log position, per mark of the leader that wrote the entry.
    states: BTreeMap<(PartitionId, LogPosition, u64), Keys>,
    /// The replicas whose data an operator's command has allowed to be discarded.
    pub given_up: BTreeSet<(usize, ReplicaId, Generation)>,
}

impl World {
    /// Records the contents of a starting node without checking them, because its disk may have been restored.
    pub fn note_holdings(&mut self, number: usize) {
        let partitions: Vec<_> = self.founding.ring.partition_bits().partitions().collect();
        for partition in partitions {
            let holding = self.holding(number, partition);
            let Some(histories) = &mut self.histories else { return };
            histories.held.remove(&(number, partition));
            histories.held.extend(holding.map(|it| ((number, partition), it)));
        }
    }

    fn holding(&self, number: usize, partition: PartitionId) -> Option<Holding> {
        let tables = self.nodes[number].disk.visible();
        let table = tables.replicas.get(&GroupId::of_partition(partition))?;
        let (generation, rows) = tables.current(partition)?;
        let (replica, applied) = (table.record.replica, table.progress.applied);
        Some(Holding { replica, generation, applied, keys: rows.records.into_keys().collect() })
    }

    /// Checks the changes that a turn made to a node's replicas.
    pub fn audit_histories(&mut self, number: usize) -> Result<(), Violation> {
        let Some(mut histories) = self.histories.take() else { return Ok(()) };
        let mut partitions = self.founding.ring.partition_bits().partitions();
        let audited = partitions
            .try_for_each(|partition| self.audit_replica(&mut histories, number, partition));
        let audited =
            audited.and_then(|()| self.a_follower_has_only_what_its_leader_has(&histories, number));
        self.histories = Some(histories);
        audited
    }

    /// I2: a follower has no keys that its leader lacks, because it serves linearizable reads once it has reached the leader's index.
    fn a_follower_has_only_what_its_leader_has(
        &self,
        histories: &Histories,
        number: usize,
    ) -> Result<(), Violation> {
        for ours in self.nodes[number].process.iter().flat_map(|process| process.core.summaries()) {
            let leader = ours.leader.and_then(|leader| self.address_of(number, leader));
            let Some((partition, leader)) = ours.group.partition().zip(leader) else { continue };
            let held = |number| histories.held.get(&(number, partition));
            let Some((here, there)) = held(number).zip(held(leader)) else { continue };
            let leads = || {
                self.summary(leader, ours.group)
                    .is_some_and(|it| it.role == Role::Leader && it.term == ours.term)
            };
            if there.applied.index >= here.applied.index
                && !there.keys.is_superset(&here.keys)
                && self.have_met(number, leader)
                && leads()
            {
                return Err(Violation::new(
                    "I2",
                    format!("n{number} has {here:?} and follows n{leader} with {there:?}"),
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
        let now = self.holding(number, partition);
        if let Some(before) = histories.held.remove(&(number, partition)) {
            self.i14_only_what_survives_elsewhere_is_destroyed(
                histories,
                (number, partition),
                &before,
                now.as_ref(),
            )?;
        }
        let Some((table, now)) = table.zip(now) else { return Ok(()) };
        // I5: a position in one leader's log determines the state.
        if let Some(tenure) = table.record.tenures.last().filter(|it| it.term == now.applied.term) {
            let known = histories
                .states
                .entry((partition, now.applied, tenure.mark))
                .or_insert_with(|| now.keys.clone());
            if *known != now.keys {
                let seen = format!(
                    "n{number} mixes histories of {partition:?}: {now:?}, others had {known:?}"
                );
                return Err(Violation::new("I5", seen));
            }
        }
        histories
            .ever
            .entry((partition, now.replica, number))
            .or_default()
            .extend(now.keys.iter().cloned());
        histories.held.insert((number, partition), now);
        Ok(())
    }

    /// I14: a replica loses keys only by an operator's command, or if a replica in its own history has held all of them.
    fn i14_only_what_survives_elsewhere_is_destroyed(
        &self,
        histories: &Histories,
        (number, partition): (usize, PartitionId),
        before: &Holding,
        now: Option<&Holding>,
    ) -> Result<(), Violation> {
        let is_replaced = now.is_some_and(|now| now.replica == before.replica);
        let copies = self.view_of(number).map(|view| view.copies(partition)).unwrap_or_default();
        let survives =
            |((of, replica, machine), keys): (&(PartitionId, ReplicaId, usize), &Keys)| {
                (*of, *machine != number) == (partition, true)
                    && copies.iter().any(|member| member.replica == *replica)
                    && keys.is_superset(&before.keys)
            };
        let is_safe = now.map_or(before.keys.is_empty(), |now| now.keys.is_superset(&before.keys))
            || histories.given_up.contains(&(number, before.replica, before.generation))
            || (!is_replaced && histories.ever.iter().any(survives));
        if is_safe {
            return Ok(());
        }
        let seen = format!(
            "n{number} lost keys of {partition:?}: {before:?} became {now:?}; {}",
            self.picture()
        );
        Err(Violation::new("I14", seen))
    }

    /// I15: after all handshakes, no two processes with one identity run beside a common peer, and no two rival recoveries run.
    pub fn i15_one_process_and_one_history(&self) -> Result<(), Violation> {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|it| self.nodes[*it].is_running()).collect();
        let recoveries =
            |number| self.view_of(number).map(|view| view.refoundings()).unwrap_or_default();
        for (place, &one) in running.iter().enumerate() {
            for &other in &running[..place] {
                let are_rivals = Parting::of(&recoveries(one), &recoveries(other))
                    .is_some_and(|it| it.is_rivalry());
                let id = self.nodes[one].id;
                let has_peer = running.iter().any(|it| self.nodes[*it].id != id);
                let are_twins = id == self.nodes[other].id;
                if (are_twins && has_peer) || (!are_twins && are_rivals) {
                    return Err(Violation::new(
                        "I15",
                        format!("n{one} and n{other} both run: {}", self.picture()),
                    ));
                }
            }
        }
        Ok(())
    }
}
