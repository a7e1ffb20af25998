//! Runs in which an operator clones disks, restores older disks, and runs recoveries on arbitrary nodes.
//!
//! Acknowledged writes may be lost in these runs, so the oracle is disabled and [`super::invariants::histories`] checks the invariants instead.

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
use super::world::{Asker, World};

/// The number of operator actions in a run.
const MOVES: usize = 10;
/// The maximum number of machines with cloned disks.
const CLONES_MAX: usize = 4;
/// Longer than it takes to mark a node as down.
const UNTIL_DOWN: u64 = 6500 * MILLIS;

type Done = Result<(), Violation>;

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
    let founders = [3, 3, 4, 5][(seed % 4) as usize];
    Setup {
        founders,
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

    fn run(&mut self) -> Done {
        self.work(3 * SECONDS)?;
        for _ in 0..MOVES {
            self.make_a_move()?;
            let length = self.world.rng.within(&(200 * MILLIS..3 * SECONDS));
            self.work(length)?;
        }
        self.world.network.mend();
        for number in 0..self.world.nodes.len() {
            self.world.nodes[number].down_until = 0;
            self.world.start(number)?;
        }
        self.work(5 * SECONDS)?;
        for _ in 0..2 {
            for (one, other) in self.pairs() {
                self.ask_as_seed(one, other)?;
            }
            self.work(5 * SECONDS)?;
        }
        self.world.i15_one_process_and_one_history()
    }

    fn make_a_move(&mut self) -> Done {
        let machine = self.world.rng.index(self.world.nodes.len());
        let absence = self.world.rng.within(&(SECONDS..25 * SECONDS));
        match self.world.rng.index(12) {
            0 => self.take_snapshot(machine),
            1 => self.go_back(machine)?,
            2 => self.restore_all()?,
            3 | 4 => {
                let clone = self.clone_disk(machine);
                if self.world.rng.chance(500) {
                    self.isolate(clone.as_slice(), absence);
                }
                clone.into_iter().try_for_each(|clone| self.world.start(clone))?;
            }
            5 => {
                let staging: Vec<usize> =
                    (0..self.world.setup.founders).filter_map(|it| self.clone_disk(it)).collect();
                self.isolate(&staging, absence);
                staging.iter().try_for_each(|clone| self.world.start(*clone))?;
            }
            6 => self.switch_off(machine, absence),
            7 => self.world.pause(machine, absence / 5, false),
            8 => self.replace(machine)?,
            9 | 10 => {
                let other = self.world.rng.index(self.world.nodes.len());
                let side =
                    if self.world.rng.chance(300) { vec![machine, other] } else { vec![machine] };
                self.isolate(&side, absence + 3 * UNTIL_DOWN);
                self.world.nodes[machine].down_until = 0;
                self.world.start(machine)?;
                self.recover_at(machine)?;
            }
            _ => self.decide(machine)?,
        }
        Ok(())
    }

    /// Advances time while writing to the leaders and letting nodes fetch views from random seed nodes.
    pub fn work(&mut self, length: u64) -> Done {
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
            self.ask_as_seed(machine, seed)?;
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
        let spare = self.world.setup.founders;
        let id = self.world.nodes[spare].id;
        if self
            .world
            .view_of(leader)
            .is_some_and(|it| !it.nodes.contains_key(&id) && !it.departed.contains_key(&id))
        {
            self.order(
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
    pub fn order(&mut self, leader: usize, command: ClusterCommand) {
        let _ = self.world.ask(leader, GroupId::CLUSTER, Asker::Script, |reply| Event::Cluster {
            command,
            reply,
        });
    }

    fn pairs(&self) -> Vec<(usize, usize)> {
        let count = self.world.nodes.len();
        (0..count).flat_map(|one| (0..count).map(move |other| (one, other))).collect()
    }

    /// Delivers the view of the process on machine `seed` to `machine`, if their handshake succeeds.
    fn ask_as_seed(&mut self, machine: usize, seed: usize) -> Done {
        if machine != seed
            && self.world.are_connected(machine, seed)
            && self.world.meet(machine, seed)?
            && let Some(view) = self.world.view_of(seed)
        {
            let (from, messages) = (self.world.nodes[seed].id, vec![PeerMessage::View(view)]);
            self.world.tell(machine, Event::Peer { from, messages });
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
    pub fn switch_on(&mut self, machine: usize) -> Done {
        self.world.nodes[machine].down_until = 0;
        self.world.start(machine)
    }

    /// Kills a node, which restarts after `downtime`.
    pub fn switch_off(&mut self, machine: usize, absence: u64) {
        self.world.nodes[machine].down_until = self.world.now + absence;
        self.world.kill(machine, absence);
    }

    fn go_back(&mut self, machine: usize) -> Done {
        if self.snapshots.iter().all(|(of, _)| *of != machine) {
            self.take_snapshot(machine);
            self.work(SECONDS)?;
        }
        self.restore(machine);
        self.switch_on(machine)
    }

    /// Takes snapshots of all disks at different times, then starts all machines from them in random order.
    fn restore_all(&mut self) -> Done {
        let mut machines: Vec<usize> = (0..self.world.nodes.len()).collect();
        for &machine in &machines {
            self.take_snapshot(machine);
            let pause = self.world.rng.within(&(0..1500 * MILLIS));
            if self.world.rng.chance(300) {
                // Force elections, so that the snapshots have different terms.
                let other = self.world.rng.index(machines.len());
                self.isolate(&[other], 2 * SECONDS);
            }
            self.work(pause)?;
        }
        machines.iter().for_each(|machine| self.restore(*machine));
        while !machines.is_empty() {
            let machine = machines.swap_remove(self.world.rng.index(machines.len()));
            self.switch_on(machine)?;
            let pause = self.world.rng.within(&(0..3 * SECONDS));
            self.work(pause)?;
        }
        Ok(())
    }

    /// Adds a machine with a clone of a disk, without starting it. Returns `None` once there are `CLONES_MAX` clones.
    pub fn clone_disk(&mut self, machine: usize) -> Option<usize> {
        let (number, setup) = (self.world.nodes.len(), &self.world.setup);
        if number >= setup.founders + setup.spares + CLONES_MAX {
            return None;
        }
        let original = &self.world.nodes[machine];
        let mut disk = original.disk.clone();
        disk.crash(usize::MAX);
        let clone = SimNode {
            disk,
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
        let machines = self.world.setup.founders + self.world.setup.spares + CLONES_MAX;
        let until = self.world.now + length;
        for other in (0..machines).filter(|it| !side.contains(it)) {
            for &machine in side {
                self.world.network.cut(machine, other, until);
                self.world.network.cut(other, machine, until);
            }
        }
    }

    /// Switches a machine off for a minute and replaces its node with the spare, or removes the node if no spare is available.
    pub fn replace(&mut self, machine: usize) -> Done {
        self.switch_off(machine, 60 * SECONDS);
        self.work(UNTIL_DOWN + SECONDS)?;
        let Some(leader) = self.leader(GroupId::CLUSTER) else { return Ok(()) };
        let Some(view) = self.world.view_of(leader) else { return Ok(()) };
        let (old, spare) =
            (self.world.nodes[machine].id, self.world.nodes[self.world.setup.founders].id);
        let is_spare = view.nodes.contains_key(&spare) && !view.is_needed(spare);
        let change = if is_spare {
            Change::ReplaceLost { old, new: spec(&view, spare) }
        } else {
            Change::Remove(old)
        };
        self.repair(leader, &[change]);
        self.work(4 * SECONDS)
    }

    fn repair(&mut self, leader: usize, changes: &[Change]) {
        let Some(view) = self.world.view_of(leader) else { return };
        let Ok(plan) = placement::plan(&view.ring, changes, &view.settings.rules()) else { return };
        let proposal = PlanProposal {
            kind: PlanKind::Repair,
            ..PlanProposal::of(&plan, self.world.now / MILLIS)
        };
        self.order(leader, ClusterCommand::Apply(Box::new(proposal)));
    }

    /// Runs `recover` on a machine, with the nodes that it can reach. Partitions without a replica restart empty.
    pub fn recover_at(&mut self, machine: usize) -> Done {
        self.work(UNTIL_DOWN)?;
        for _ in 0..4 {
            let Some(view) =
                self.world.view_of(machine).filter(|_| self.world.nodes[machine].is_running())
            else {
                break;
            };
            let is_reached = |it: &usize| {
                *it == machine
                    || self.world.are_connected(machine, *it) && self.world.have_met(machine, *it)
            };
            let machines = view.nodes.keys().filter(|it| !view.is_barred(**it)).filter_map(|it| {
                match *it == self.world.nodes[machine].id {
                    true => Some(machine),
                    false => self.world.address_of(machine, *it),
                }
            });
            let left: Vec<usize> = machines.filter(is_reached).collect();
            let found = self.world.findings(&view, &left);
            let leader = left.iter().copied().find(|it| {
                self.world.summary(*it, GroupId::CLUSTER).is_some_and(|it| it.role == Role::Leader)
            });
            let Some(leader) = leader else {
                self.world.recover_group0(&found, &left);
                self.work(2 * SECONDS)?;
                continue;
            };
            let mut partitions: Vec<_> = found.continuations().collect();
            partitions.retain(|(it, from)| {
                *from != Continuation::Empty || view.home_of_empty(*it).is_some()
            });
            self.world.counters.partitions_restarted +=
                partitions.iter().filter(|(_, it)| *it == Continuation::Empty).count() as u64;
            if !partitions.is_empty() {
                let command = self.world.recovery_command(found, partitions);
                self.order(leader, command);
            }
            let barred: Vec<Change> =
                view.barred_members().into_iter().map(Change::Remove).collect();
            if !barred.is_empty() && !view.plans.iter().any(|plan| plan.is_moving()) {
                self.repair(leader, &barred);
            }
            self.work(2 * SECONDS)?;
        }
        Ok(())
    }

    /// Unfences a machine. If it is not fenced, replaces the data of its set-aside replicas.
    pub fn decide(&mut self, machine: usize) -> Done {
        let now_ms = self.world.nodes[machine].wall_ms(self.world.now);
        let node = &mut self.world.nodes[machine];
        let replicas =
            node.disk.visible().replicas.iter().map(|(group, it)| (*group, it.record.clone()));
        let mut named: Vec<_> = replicas.collect();
        let notes = &mut node.disk.notes;
        match notes.fence.take() {
            Some(fence) if notes.decisions.keep(&fence, &mut notes.lineage, now_ms) => {
                named.clear()
            }
            Some(fence) => {
                assert!(
                    notes.decisions.discard(&fence),
                    "a fence can be lifted one way or the other"
                );
                if let Fence::LeftOut { partitions, .. } = &fence {
                    named.retain(|(group, _)| {
                        group.partition().is_some_and(|it| partitions.contains(&it))
                    });
                }
            }
            None => {
                named.retain(|(_, record)| record.is_set_aside);
                named.iter().for_each(|(group, _)| {
                    self.world.tell(machine, Event::ReplaceData { group: *group })
                });
            }
        }
        let given_up = named.iter().map(|(_, record)| (machine, record.replica, record.generation));
        self.world.histories.get_or_insert_default().given_up.extend(given_up);
        self.world.start(machine)
    }
}
