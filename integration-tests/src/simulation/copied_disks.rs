//! Runs in which an operator clones disks, restores older disks, and runs recoveries on arbitrary
//! nodes.
//!
//! Acknowledged writes may be lost in these runs, so the oracle is disabled and
//! [`super::invariants::histories`] checks the invariants instead.

use kvcore::cluster::{ClusterCommand, Continuation, PlanProposal};
use kvcore::group::Role;
use kvcore::identity::Fence;
use kvcore::message::PeerMessage;
use kvcore::{Event, GroupId, Level};
use migration::PlanKind;
use placement::Change;

use super::disk::Disk;
use super::invariants::histories::Histories;
use super::node::SimNode;
use super::operator::spec;
use super::profile::{MILLIS, Profile, SECONDS, Setup};
use super::report::{Outcome, Violation};
use super::world::{Requester, World};

/// The number of operator actions in a run.
const ACTIONS: usize = 10;
/// The maximum number of machines with cloned disks.
const CLONES_MAX: usize = 4;
/// Longer than it takes to mark a node as down.
const DOWN_AFTER: u64 = 6500 * MILLIS;

type CheckResult = Result<(), Violation>;

/// Returns the setup that [`run`] uses for a seed.
#[must_use]
pub fn setup(seed: u64) -> Setup {
    let loss_per_mille = if seed.is_multiple_of(3) { 20 } else { 0 };
    let profile = Profile {
        name: "copied disks",
        clients: 0,
        loss_per_mille,
        duplicate_per_mille: loss_per_mille,
        ..Profile::calm()
    };
    let initial_nodes = [3, 3, 4, 5][(seed % 4) as usize];
    Setup {
        initial_nodes,
        spares: 1,
        partition_bits: 2,
        profile,
        level: Level::NEWEST,
        ..Setup::scripted(seed)
    }
}

/// Runs a setup to completion.
#[must_use]
pub fn run(setup: Setup) -> Outcome {
    let mut operator = Operator::new(setup);
    let violation = operator.run().err();
    let world = operator.world;
    Outcome { counters: world.counters, trace: world.trace(), simulated: world.now, violation }
}

/// Drives a world, and keeps the snapshots of its disks.
pub struct Operator {
    pub world: World,
    /// Disk snapshots with their source machines, oldest first.
    snapshots: Vec<(usize, Disk)>,
    keys: u64,
}

impl Operator {
    /// Creates a world whose nodes are about to start.
    #[must_use]
    pub fn new(setup: Setup) -> Self {
        let mut world = World::new(setup);
        world.histories = Some(Histories::default());
        Self { world, snapshots: Vec::new(), keys: 0 }
    }

    fn run(&mut self) -> CheckResult {
        self.run_workload(3 * SECONDS)?;
        for _ in 0..ACTIONS {
            self.random_action()?;
            let length = self.world.rng.within(&(200 * MILLIS..3 * SECONDS));
            self.run_workload(length)?;
        }
        self.world.network.heal();
        for number in 0..self.world.nodes.len() {
            self.world.nodes[number].down_until = 0;
            self.world.start(number)?;
        }
        self.run_workload(5 * SECONDS)?;
        for _ in 0..2 {
            for (one, other) in self.pairs() {
                self.fetch_view_from_seed(one, other)?;
            }
            self.run_workload(5 * SECONDS)?;
        }
        self.world.i18_replicas_are_consistent()?;
        self.world.i15_one_process_and_one_history()
    }

    fn random_action(&mut self) -> CheckResult {
        let machine = self.world.rng.index(self.world.nodes.len());
        let downtime = self.world.rng.within(&(SECONDS..25 * SECONDS));
        match self.world.rng.index(12) {
            0 => self.take_snapshot(machine),
            1 => self.revert_disk(machine)?,
            2 => self.restore_all()?,
            3 | 4 => {
                let clone = self.clone_disk(machine);
                if self.world.rng.chance(500) {
                    self.isolate(clone.as_slice(), downtime);
                }
                clone.into_iter().try_for_each(|clone| self.world.start(clone))?;
            }
            5 => {
                let staging: Vec<usize> = (0..self.world.setup.initial_nodes)
                    .filter_map(|it| self.clone_disk(it))
                    .collect();
                self.isolate(&staging, downtime);
                staging.iter().try_for_each(|clone| self.world.start(*clone))?;
            }
            6 => self.switch_off(machine, downtime),
            7 => self.world.pause(machine, downtime / 5, false),
            8 => self.replace(machine)?,
            9 | 10 => {
                let other = self.world.rng.index(self.world.nodes.len());
                let side =
                    if self.world.rng.chance(300) { vec![machine, other] } else { vec![machine] };
                self.isolate(&side, downtime + 3 * DOWN_AFTER);
                self.world.nodes[machine].down_until = 0;
                self.world.start(machine)?;
                self.recover_at(machine)?;
            }
            _ => self.resolve_fence(machine)?,
        }
        Ok(())
    }

    /// Advances time while writing to the leaders and letting nodes fetch views from random seed
    /// nodes.
    pub fn run_workload(&mut self, length: u64) -> CheckResult {
        let until = self.world.now + length;
        while self.world.now < until {
            let machine = self.world.rng.index(self.world.nodes.len());
            let summaries =
                self.world.nodes[machine].process.iter().flat_map(|it| it.core.summaries());
            let led: Vec<GroupId> =
                summaries.filter(|it| it.role == Role::Leader).map(|it| it.group).collect();
            for group in led {
                self.keys += 1;
                match group.partition() {
                    Some(partition) => {
                        _ = self.world.put(machine, partition, &format!("k{}", self.keys), "v")
                    }
                    None => self.register_spare(machine),
                }
            }
            let seed = self.world.rng.index(self.world.nodes.len());
            self.fetch_view_from_seed(machine, seed)?;
            self.world.run_for(200 * MILLIS)?;
        }
        Ok(())
    }

    /// Returns a machine that leads the group, in any history.
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<usize> {
        let leads =
            |it: &usize| self.world.summary(*it, group).is_some_and(|it| it.role == Role::Leader);
        (0..self.world.nodes.len()).find(leads)
    }

    fn register_spare(&mut self, leader: usize) {
        let spare = self.world.setup.initial_nodes;
        let id = self.world.nodes[spare].id;
        if self
            .world
            .view_of(leader)
            .is_some_and(|it| !it.nodes.contains_key(&id) && !it.departed.contains_key(&id))
        {
            self.send_command(
                leader,
                ClusterCommand::Register(super::fixtures::registration(
                    spare,
                    id,
                    &self.world.setup,
                )),
            );
        }
    }

    /// Proposes a command on the leader of group 0, and ignores the outcome.
    pub fn send_command(&mut self, leader: usize, command: ClusterCommand) {
        let _ = self.world.submit(leader, GroupId::CLUSTER, Requester::Script, |reply| {
            Event::Cluster { command, reply }
        });
    }

    fn pairs(&self) -> Vec<(usize, usize)> {
        let count = self.world.nodes.len();
        (0..count).flat_map(|one| (0..count).map(move |other| (one, other))).collect()
    }

    /// Delivers the view of the process on machine `seed` to `machine`, if their handshake
    /// succeeds.
    fn fetch_view_from_seed(&mut self, machine: usize, seed: usize) -> CheckResult {
        if machine != seed
            && self.world.are_connected(machine, seed)
            && self.world.handshake(machine, seed)?
            && let Some(view) = self.world.view_of(seed)
        {
            let from = self.world.nodes[seed].id;
            let messages = vec![PeerMessage::View(view)];
            self.world.deliver(machine, Event::Peer { from, messages });
        }
        Ok(())
    }

    /// Takes a snapshot of a machine's disk, whether or not its node is running.
    pub fn take_snapshot(&mut self, machine: usize) {
        let mut disk = self.world.nodes[machine].disk.clone();
        disk.crash(usize::MAX);
        self.snapshots.push((machine, disk));
    }

    /// Replaces a machine's disk with its latest snapshot, and leaves the machine switched off.
    pub fn restore(&mut self, machine: usize) {
        if let Some((_, disk)) = self.snapshots.iter().rfind(|(of, _)| *of == machine).cloned() {
            self.switch_off(machine, u64::MAX / 2);
            self.world.nodes[machine].disk = disk;
        }
    }

    /// Starts a machine, even if its downtime has not elapsed.
    pub fn switch_on(&mut self, machine: usize) -> CheckResult {
        self.world.nodes[machine].down_until = 0;
        self.world.start(machine)
    }

    /// Kills a node, which restarts after `downtime`.
    pub fn switch_off(&mut self, machine: usize, downtime: u64) {
        self.world.nodes[machine].down_until = self.world.now + downtime;
        self.world.kill(machine, downtime);
    }

    fn revert_disk(&mut self, machine: usize) -> CheckResult {
        if self.snapshots.iter().all(|(of, _)| *of != machine) {
            self.take_snapshot(machine);
            self.run_workload(SECONDS)?;
        }
        self.restore(machine);
        self.switch_on(machine)
    }

    /// Takes snapshots of all disks at different times, then starts all machines from them in
    /// random order.
    fn restore_all(&mut self) -> CheckResult {
        let mut machines: Vec<usize> = (0..self.world.nodes.len()).collect();
        for &machine in &machines {
            self.take_snapshot(machine);
            let pause = self.world.rng.within(&(0..1500 * MILLIS));
            if self.world.rng.chance(300) {
                // Force elections, so that the snapshots have different terms.
                let other = self.world.rng.index(machines.len());
                self.isolate(&[other], 2 * SECONDS);
            }
            self.run_workload(pause)?;
        }
        machines.iter().for_each(|machine| self.restore(*machine));
        while !machines.is_empty() {
            let machine = machines.swap_remove(self.world.rng.index(machines.len()));
            self.switch_on(machine)?;
            let pause = self.world.rng.within(&(0..3 * SECONDS));
            self.run_workload(pause)?;
        }
        Ok(())
    }

    /// Adds a machine with a clone of a disk, without starting it. Returns `None` once there are
    /// `CLONES_MAX` clones.
    pub fn clone_disk(&mut self, machine: usize) -> Option<usize> {
        let number = self.world.nodes.len();
        let setup = &self.world.setup;
        if number >= setup.initial_nodes + setup.spares + CLONES_MAX {
            return None;
        }
        let original = &self.world.nodes[machine];
        let mut disk = original.disk.clone();
        disk.crash(usize::MAX);
        let clone = SimNode {
            disk,
            clock: original.clock.clone(),
            process: None,
            backlog: None,
            down_until: 0,
            incarnation: 0,
            ..*original
        };
        self.world.nodes.push(clone);
        Some(number)
    }

    /// Partitions the machines in `side` from all others, including clones that are added later.
    pub fn isolate(&mut self, side: &[usize], length: u64) {
        let machines = self.world.setup.initial_nodes + self.world.setup.spares + CLONES_MAX;
        let until = self.world.now + length;
        for other in (0..machines).filter(|it| !side.contains(it)) {
            for &machine in side {
                self.world.network.cut(machine, other, until);
                self.world.network.cut(other, machine, until);
            }
        }
    }

    /// Switches a machine off for a minute and replaces its node with the spare, or removes the
    /// node if no spare is available.
    pub fn replace(&mut self, machine: usize) -> CheckResult {
        self.switch_off(machine, 60 * SECONDS);
        self.run_workload(DOWN_AFTER + SECONDS)?;
        let Some(leader) = self.leader(GroupId::CLUSTER) else { return Ok(()) };
        let Some(view) = self.world.view_of(leader) else { return Ok(()) };
        let old = self.world.nodes[machine].id;
        let spare = self.world.nodes[self.world.setup.initial_nodes].id;
        let is_spare = view.nodes.contains_key(&spare) && !view.is_needed(spare);
        let change = if is_spare {
            Change::ReplaceLost { old, new: spec(&view, spare) }
        } else {
            Change::Remove(old)
        };
        self.repair(leader, &[change]);
        self.run_workload(4 * SECONDS)
    }

    fn repair(&mut self, leader: usize, changes: &[Change]) {
        let Some(view) = self.world.view_of(leader) else { return };
        let Ok(plan) = view.compute_plan(changes) else { return };
        let proposal = PlanProposal {
            kind: PlanKind::Repair,
            ..PlanProposal::of(&plan, self.world.now / MILLIS)
        };
        self.send_command(leader, ClusterCommand::Apply(Box::new(proposal)));
    }

    /// Runs `recover` on a machine, with the nodes that it can reach. Partitions without a replica
    /// restart empty.
    pub fn recover_at(&mut self, machine: usize) -> CheckResult {
        self.run_workload(DOWN_AFTER)?;
        for _ in 0..4 {
            let Some(view) =
                self.world.view_of(machine).filter(|_| self.world.nodes[machine].is_running())
            else {
                break;
            };
            let is_reached = |it: &usize| {
                *it == machine
                    || self.world.are_connected(machine, *it)
                        && self.world.are_mutually_admitted(machine, *it)
            };
            let machines = view.nodes.keys().filter(|it| !view.is_evicted(**it)).filter_map(|it| {
                match *it == self.world.nodes[machine].id {
                    true => Some(machine),
                    false => self.world.address_of(machine, *it),
                }
            });
            let survivors: Vec<usize> = machines.filter(is_reached).collect();
            let found = self.world.findings(&view, &survivors);
            let leader = survivors.iter().copied().find(|it| {
                self.world.summary(*it, GroupId::CLUSTER).is_some_and(|it| it.role == Role::Leader)
            });
            let Some(leader) = leader else {
                self.world.recover_group0(&found, &survivors);
                self.run_workload(2 * SECONDS)?;
                continue;
            };
            let mut partitions: Vec<_> = found.continuations().collect();
            partitions.retain(|(it, from)| {
                *from != Continuation::Empty || view.node_for_empty_restart(*it).is_some()
            });
            self.world.counters.partitions_restarted +=
                partitions.iter().filter(|(_, it)| *it == Continuation::Empty).count() as u64;
            if !partitions.is_empty() {
                let command = self.world.recovery_command(found, partitions);
                self.send_command(leader, command);
            }
            let evicted: Vec<Change> =
                view.evicted_members().into_iter().map(Change::Remove).collect();
            if !evicted.is_empty() && !view.plans.iter().any(|plan| plan.is_moving()) {
                self.repair(leader, &evicted);
            }
            self.run_workload(2 * SECONDS)?;
        }
        Ok(())
    }

    /// Unfences a machine. If it is not fenced, replaces the data of its set-aside replicas.
    pub fn resolve_fence(&mut self, machine: usize) -> CheckResult {
        let now_ms = self.world.nodes[machine].wall_ms(self.world.now);
        let node = &mut self.world.nodes[machine];
        let replicas =
            node.disk.visible().replicas.iter().map(|(group, it)| (*group, it.record.clone()));
        let mut affected: Vec<_> = replicas.collect();
        let metadata = &mut node.disk.metadata;
        match metadata.fence.take() {
            Some(fence) if metadata.decisions.keep(&fence, &mut metadata.lineage, now_ms) => {
                affected.clear()
            }
            Some(fence) => {
                assert!(
                    metadata.decisions.discard(&fence),
                    "a fence can be lifted one way or the other"
                );
                if let Fence::LeftOut { partitions, .. } = &fence {
                    affected.retain(|(group, _)| {
                        group.partition().is_some_and(|it| partitions.contains(&it))
                    });
                }
            }
            None => {
                affected.retain(|(_, record)| record.is_set_aside);
                affected.iter().for_each(|(group, _)| {
                    self.world.deliver(machine, Event::ReplaceData { group: *group })
                });
            }
        }
        let discarded =
            affected.iter().map(|(_, record)| (machine, record.replica, record.generation));
        self.world.histories.get_or_insert_default().discarded.extend(discarded);
        self.world.start(machine)
    }
}
