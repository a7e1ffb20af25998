//! The nemesis, which injects faults at random times. Most faults heal after a random duration.

use kvcore::flow::log_space::DiskHeadroom;
use kvcore::flow::{Limit, Pressure};
use kvcore::group::{GroupSummary, Role};
use kvcore::message::FreeSpace;
use kvcore::{Event, GroupId};

use migration::{Move, Step};
use placement::PartitionId;

use super::network::{LateTimeoutNow, MessageTrigger, TriggeredFault};
use super::node::SimNode;
use super::profile::{FaultWeights, MILLIS, SECONDS};
use super::world::{Requester, SimEvent, World};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Power,
    PowerAll,
    Pause,
    PauseFollowers,
    ResumeFollower,
    Isolate,
    CutOneWay,
    Stall,
    TransferLeader,
    LateTimeoutNow,
    RestartVoter,
    HandOver,
    LongAbsence,
    InterruptTransfer,
    KillJointLeader,
    PauseLeader,
    KillLeaderUnsynced,
    LoseNode,
    LoseMajority,
    DisruptMove,
    FillDisk,
    WritePressure,
    Damage,
    DamageRanges,
    DamageEverywhere,
    DamageFiles,
    EndReadErrors,
    Flush,
    RewriteRows,
    WrongRows,
}

fn weights(fault_weights: &FaultWeights) -> [(u64, Fault); 31] {
    [
        (fault_weights.kill, Fault::Kill),
        (fault_weights.power, Fault::Power),
        (fault_weights.power_all, Fault::PowerAll),
        (fault_weights.pause, Fault::Pause),
        (fault_weights.pause_followers, Fault::PauseFollowers),
        (fault_weights.resume_follower, Fault::ResumeFollower),
        (fault_weights.isolate, Fault::Isolate),
        (fault_weights.cut_one_way, Fault::CutOneWay),
        (fault_weights.stall, Fault::Stall),
        (fault_weights.transfer_leader, Fault::TransferLeader),
        (fault_weights.late_timeout_now, Fault::LateTimeoutNow),
        (fault_weights.restart_voter, Fault::RestartVoter),
        (fault_weights.hand_over, Fault::HandOver),
        (fault_weights.long_absence, Fault::LongAbsence),
        (fault_weights.interrupt_transfer, Fault::InterruptTransfer),
        (fault_weights.kill_joint_leader, Fault::KillJointLeader),
        (fault_weights.pause_leader, Fault::PauseLeader),
        (fault_weights.kill_leader_unsynced, Fault::KillLeaderUnsynced),
        (fault_weights.lose_node, Fault::LoseNode),
        (fault_weights.lose_majority, Fault::LoseMajority),
        (fault_weights.disrupt_move, Fault::DisruptMove),
        (fault_weights.fill_disk, Fault::FillDisk),
        (fault_weights.fill_disk, Fault::WritePressure),
        (fault_weights.damage, Fault::Damage),
        (fault_weights.damage_ranges, Fault::DamageRanges),
        (fault_weights.damage_everywhere, Fault::DamageEverywhere),
        (fault_weights.damage_files, Fault::DamageFiles),
        (fault_weights.end_read_errors, Fault::EndReadErrors),
        (fault_weights.flush, Fault::Flush),
        (fault_weights.rewrite_rows, Fault::RewriteRows),
        (fault_weights.wrong_rows, Fault::WrongRows),
    ]
}

impl World {
    pub(super) fn nemesis(&mut self) {
        if self.is_healing {
            return;
        }
        let wait = self.rng.within(&self.setup.profile.fault_interval);
        self.after(wait, SimEvent::Nemesis);
        self.inject_long_delays();
        let weights = weights(&self.setup.profile.fault_weights);
        let total: u64 = weights.iter().map(|(weight, _)| weight).sum();
        if total == 0 {
            return;
        }
        let mut drawn = self.rng.within(&(0..total));
        for (weight, fault) in weights {
            if drawn < weight {
                self.inject_fault(fault);
                return;
            }
            drawn -= weight;
        }
    }

    fn inject_fault(&mut self, fault: Fault) {
        let downtime = self.rng.within(&self.setup.profile.downtime.clone());
        let any = self.rng.index(self.nodes.len());

        match fault {
            Fault::Kill => self.kill(any, downtime),
            Fault::Power => self.power_fails(any, downtime),
            Fault::PowerAll => {
                for node in 0..self.nodes.len() {
                    self.power_fails(node, downtime);
                }
            }
            Fault::Pause => {
                let length = self.rng.within(&(50 * MILLIS..5 * SECONDS));
                let one_by_one = self.rng.chance(500);
                self.pause(any, length, one_by_one);
            }
            Fault::PauseFollowers => self.pause_followers(),
            Fault::ResumeFollower => self.resume_follower(),
            Fault::Isolate => {
                let node = self.any_leader().map_or(any, |(node, _)| node);
                let until = self.now + self.rng.within(&(100 * MILLIS..3 * SECONDS));
                self.isolate(node, until);
            }
            Fault::CutOneWay => {
                let other = self.rng.index(self.nodes.len());
                let until = self.now + self.rng.within(&(100 * MILLIS..3 * SECONDS));
                if other != any {
                    self.counters.cuts += 1;
                    self.network.cut(any, other, until);
                }
            }
            Fault::Stall if self.rng.chance(300) => self.slow_down(any),
            Fault::Stall => {
                let length = self.rng.within(&(50 * MILLIS..3 * SECONDS));
                self.stall(any, length);
            }
            Fault::TransferLeader => self.transfer_random_leader(),
            Fault::LateTimeoutNow => self.late_timeout_now(),
            Fault::RestartVoter => self.restart_voter(),
            Fault::HandOver => {
                self.deliver(any, Event::HandOver);
                let at = self.rng.within(&(10 * MILLIS..500 * MILLIS));
                self.after(at, SimEvent::PowerFails { node: any, downtime });
            }
            Fault::LongAbsence => {
                let absence = self.rng.within(&(2 * SECONDS..5 * SECONDS));
                self.power_fails(any, absence);
                self.nodes[any].down_until = self.now + absence;
            }
            Fault::InterruptTransfer => self.interrupt_transfer(downtime),
            Fault::KillJointLeader => self.kill_joint_leader(downtime),
            Fault::PauseLeader => {
                if let Some((leader, group)) = self.any_busy_leader() {
                    let length = self.rng.within(&(1600 * MILLIS..3 * SECONDS));
                    let fault = TriggeredFault::PauseLeader { length };
                    self.network.trigger =
                        Some(MessageTrigger { from: leader, group, not_before: self.now, fault });
                }
            }
            Fault::DisruptMove => {
                let step = self.rng.index(Step::ALL.len());
                self.triggers.step = Some(Step::ALL[step]);
            }
            Fault::FillDisk => {
                let free_space =
                    if self.rng.chance(500) { FreeSpace::Full } else { FreeSpace::Low };
                let length = self.rng.within(&(100 * MILLIS..5 * SECONDS));
                self.fill_disk(any, free_space, length);
            }
            Fault::WritePressure => {
                let pressure = Pressure::of(Limit::Level0, self.rng.within(&(600..2000)), 1000);
                self.deliver(any, Event::StorePressure(pressure));
                let length = self.rng.within(&(100 * MILLIS..5 * SECONDS));
                let incarnation = self.nodes[any].incarnation;
                let event = Event::StorePressure(Pressure::default());
                self.after(length, SimEvent::Deliver { node: any, incarnation, event });
            }
            Fault::Damage => {
                let index = self.rng.index(self.keys.len());
                let partition = self.keys[index].partition;
                if self.has_other_copy(any, partition) {
                    self.damage(any, partition);
                }
            }
            Fault::DamageRanges => {
                let index = self.rng.index(self.keys.len());
                for node in 0..self.nodes.len() {
                    self.damage_range(node, self.keys[index].partition);
                }
            }
            Fault::DamageEverywhere => self.damage_everywhere(),
            Fault::DamageFiles => self.damage_files(any),
            Fault::EndReadErrors => self.end_read_errors(any),
            Fault::Flush => self.flush_all(),
            Fault::RewriteRows => self.rewrite_rows(any),
            Fault::WrongRows => self.corrupt_replicas(),
            Fault::LoseNode => {
                if !self.nodes[any].lost && self.may_lose(any) {
                    self.counters.nodes_lost += 1;
                    self.kill(any, downtime);
                    self.nodes[any].lost = true;
                }
            }
            Fault::LoseMajority => self.lose_majority(),
            Fault::KillLeaderUnsynced => {
                // Stall the leader's syncs while its followers continue, then cut its power.
                if let Some((leader, _)) = self.any_leader() {
                    self.stall(leader, SECONDS);
                    let at = self.rng.within(&(MILLIS..100 * MILLIS));
                    self.after(at, SimEvent::PowerFails { node: leader, downtime });
                }
            }
        }
    }

    /// Reduces the free space of a node's disk for `length`.
    pub fn fill_disk(&mut self, node: usize, free_space: FreeSpace, length: u64) {
        self.counters.disks_filled += 1;
        self.deliver(node, Event::FreeSpace(free_space));
        let incarnation = self.nodes[node].incarnation;
        let event = Event::FreeSpace(FreeSpace::Enough);
        self.after(length, SimEvent::Deliver { node, incarnation, event });
        let headroom = |spare_bytes| {
            Event::DiskHeadroom(DiskHeadroom { spare_bytes, reserve_bytes: 256 << 10 })
        };
        self.deliver(node, headroom(0));
        self.after(length, SimEvent::Deliver { node, incarnation, event: headroom(u64::MAX) });
    }

    /// Damages a partition's records on one node, unless a replica of the partition is already
    /// damaged.
    pub fn damage(&mut self, node: usize, partition: PartitionId) {
        let is_damaged = |it: &SimNode| it.disk.is_damaged(partition);
        if !self.nodes.iter().any(is_damaged) && self.nodes[node].disk.damage(partition) {
            self.counters.replicas_damaged += 1;
        }
    }

    /// Returns whether another node that is not lost has data of a partition. Nothing could repair the last copy.
    fn has_other_copy(&self, node: usize, partition: PartitionId) -> bool {
        let group = GroupId::of_partition(partition);
        self.nodes.iter().enumerate().any(|(number, other)| {
            let replica = other.disk.durable().replicas.get(&group);
            number != node
                && !other.lost
                && replica.is_some_and(|it| it.progress.applied.index.get() > 0)
        })
    }

    /// Picks a random running leader and its group.
    fn any_leader(&mut self) -> Option<(usize, GroupId)> {
        let mut led = Vec::new();
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.is_running()) {
            let Some(process) = &node.process else { continue };
            for (group, seen) in &process.observed {
                if seen.role == Role::Leader {
                    led.push((number, *group));
                }
            }
        }
        self.rng.pick(&led).copied()
    }

    /// Picks the partition of a random client key, and returns its leader if that is running.
    fn any_busy_leader(&mut self) -> Option<(usize, GroupId)> {
        let key = self.rng.index(self.keys.len());
        let group = GroupId::of_partition(self.keys[key].partition);
        let leader = self.leader(group)?;
        self.nodes[leader].is_running().then_some((leader, group))
    }

    /// Returns the running nodes other than `leader` that have a replica of the group.
    fn followers(&self, leader: usize, group: GroupId) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|node| {
                let process = self.nodes[*node].process.as_ref();
                *node != leader
                    && self.nodes[*node].is_running()
                    && process.is_some_and(|it| it.observed.contains_key(&group))
            })
            .collect()
    }

    fn isolate(&mut self, node: usize, until: u64) {
        self.counters.cuts += 1;
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.network.cut(node, other, until);
            self.network.cut(other, node, until);
        }
    }

    fn transfer_random_leader(&mut self) {
        let Some((leader, group)) = self.any_leader() else { return };
        let followers = self.followers(leader, group);
        let Some(to) = self.rng.pick(&followers).copied() else { return };
        self.transfer(leader, group, to);
    }

    /// Requests a leadership transfer.
    pub fn transfer(&mut self, leader: usize, group: GroupId, to: usize) {
        let to = self.nodes[to].id;
        self.submit(leader, group, Requester::Transfer, |reply| Event::TransferLeadership {
            group,
            to,
            reply,
        });
    }

    /// Delays `MsgTimeoutNow` until the leader has aborted the transfer and resumed serving. When
    /// the message arrives, all links to the old leader are cut.
    fn late_timeout_now(&mut self) {
        let Some((leader, group)) = self.any_busy_leader() else { return };
        let followers = self.followers(leader, group);
        let Some(to) = self.rng.pick(&followers).copied() else { return };
        let delay = self.rng.within(&(150 * MILLIS..500 * MILLIS));
        self.network.late_timeout_now = Some(LateTimeoutNow { from: leader, delay });
        self.transfer(leader, group, to);
        let cut_at = self.now + delay + self.rng.within(&(0..4 * MILLIS));
        let until = cut_at + self.rng.within(&(300 * MILLIS..900 * MILLIS));
        for node in (0..self.nodes.len()).filter(|node| *node != leader) {
            self.at(cut_at, SimEvent::Cut { from: node, to: leader, until });
        }
    }

    /// Cuts one follower off from the leader so that it campaigns. When it requests pre-votes, the
    /// other follower restarts, cut off from the leader, and so loses its promise not to vote.
    fn restart_voter(&mut self) {
        let Some((leader, group)) = self.any_busy_leader() else { return };
        let mut followers = self.followers(leader, group);
        if followers.len() < 2 {
            return;
        }
        let chosen = self.rng.index(followers.len());
        let voter = followers.swap_remove(chosen);
        let until = self.now + 3 * SECONDS;
        self.network.drop_appends = Some((leader, until));
        self.counters.cuts += 1;
        for candidate in &followers {
            self.network.cut(leader, *candidate, until);
            self.network.cut(*candidate, leader, until);
        }
        let fault = TriggeredFault::RestartVoter { leader, voter };
        self.network.trigger =
            Some(MessageTrigger { from: followers[0], group, not_before: self.now, fault });
    }

    /// Pauses one follower while the other confirms the leader's heartbeat rounds, then cuts the
    /// other off. The paused follower resumes with a queued round just when the other would vote
    /// for it.
    fn resume_follower(&mut self) {
        let Some((leader, group)) = self.any_busy_leader() else { return };
        let mut followers = self.followers(leader, group);
        if followers.len() < 2 {
            return;
        }
        let chosen = self.rng.index(followers.len());
        let paused = followers.swap_remove(chosen);
        // Long enough that the missed ticks add up to the election timeout of any replica.
        let not_before = self.now + 800 * MILLIS;
        self.network.drop_appends = Some((leader, self.now + 3 * SECONDS));
        self.pause(paused, 3 * SECONDS, false);
        let delay = self.rng.within(&(720 * MILLIS..860 * MILLIS));
        let fault = TriggeredFault::ResumeFollower { cut_off: followers[0], paused, delay };
        self.network.trigger = Some(MessageTrigger { from: leader, group, not_before, fault });
    }

    /// Injects a trigger's fault, after its message was sent.
    pub(super) fn fire_trigger(&mut self, trigger: MessageTrigger) {
        let now = self.now;
        let others = |world: &Self, node: usize| -> Vec<usize> {
            (0..world.nodes.len()).filter(|other| *other != node).collect()
        };

        match trigger.fault {
            TriggeredFault::PauseLeader { length } => {
                let leader = trigger.from;
                let cut_at = now + self.rng.within(&(5 * MILLIS..60 * MILLIS));
                let until = now + length + self.rng.within(&(100 * MILLIS..800 * MILLIS));
                self.pause(leader, length, true);
                for node in others(self, leader) {
                    self.at(cut_at, SimEvent::Cut { from: node, to: leader, until });
                }
            }
            TriggeredFault::ResumeFollower { cut_off, paused, delay } => {
                let leader = trigger.from;
                let resume_at = now + delay;
                let cut_at = now + self.rng.within(&(4 * MILLIS..12 * MILLIS));
                let until = resume_at + 600 * MILLIS;
                self.at(cut_at, SimEvent::Cut { from: leader, to: cut_off, until });
                self.at(cut_at, SimEvent::Cut { from: cut_off, to: leader, until });

                let incarnation = self.nodes[paused].incarnation;
                let node = paused;
                self.at(resume_at, SimEvent::Resume { node, incarnation, one_by_one: false });
                self.at(resume_at, SimEvent::Cut { from: leader, to: paused, until });
                let silent_from = resume_at + self.rng.within(&(2 * MILLIS..6 * MILLIS));
                self.at(silent_from, SimEvent::Cut { from: paused, to: leader, until });
            }
            TriggeredFault::RestartVoter { leader, voter } => {
                let until = now + SECONDS;
                self.network.cut(leader, voter, until);
                self.network.cut(voter, leader, until);
                self.network.hold_votes = Some((voter, now + 8 * MILLIS));
                let downtime = self.rng.within(&(MILLIS..4 * MILLIS));
                self.at(now, SimEvent::PowerFails { node: voter, downtime });
            }
        }
    }

    /// Pauses and resumes all followers of a leader together, then cuts all links to the leader a
    /// few milliseconds later.
    fn pause_followers(&mut self) {
        let Some((leader, group)) = self.any_leader() else { return };
        let length = self.rng.within(&(800 * MILLIS..1500 * MILLIS));
        let from = self.now + length + self.rng.within(&(2 * MILLIS..12 * MILLIS));
        let until = from + self.rng.within(&(300 * MILLIS..900 * MILLIS));
        for follower in self.followers(leader, group) {
            self.pause(follower, length, false);
        }
        for node in (0..self.nodes.len()).filter(|node| *node != leader) {
            self.at(from, SimEvent::Cut { from: node, to: leader, until });
        }
    }

    fn interrupt_transfer(&mut self, downtime: u64) {
        let mut endpoints = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else { continue };
            for incoming in process.incoming_snapshots.values() {
                endpoints.push(number);
                endpoints
                    .extend(self.nodes.iter().position(|it| it.id == incoming.manifest.source));
            }
        }
        match self.rng.pick(&endpoints).copied() {
            Some(node) => self.power_fails(node, downtime),
            None => self.triggers.transfer = true,
        }
    }

    /// If the transfer trigger is armed, schedules a power failure of the snapshot's source or
    /// target.
    pub(super) fn on_transfer_started(&mut self, number: usize, source: placement::NodeId) {
        if self.is_healing || !std::mem::take(&mut self.triggers.transfer) {
            return;
        }
        let source = self.number_of(source).unwrap_or(number);
        let node = if self.rng.chance(500) { source } else { number };
        let delay = self.rng.within(&self.setup.profile.chunk) * (1 + self.rng.index(6) as u64);
        let downtime = self.rng.within(&(10 * MILLIS..800 * MILLIS));
        self.after(delay, SimEvent::PowerFails { node, downtime });
    }

    /// If the joint trigger is armed, schedules a power failure of this leader, whose configuration
    /// is joint.
    pub(super) fn on_joint_leader(&mut self, number: usize, summary: &GroupSummary) {
        if self.is_healing || !std::mem::take(&mut self.triggers.joint) {
            return;
        }
        self.counters.joint_leaders_killed += 1;

        let now = &summary.configuration;
        let outgoing: Vec<usize> = now
            .learners_next
            .iter()
            .filter_map(|id| self.number_of(now.node_of(*id)?))
            .filter(|node| *node != number)
            .collect();
        let only_receiver = self.rng.pick(&outgoing).copied().filter(|_| self.rng.chance(600));

        let delay = match only_receiver {
            // Only an outgoing voter receives the entry that leaves the joint configuration. No
            // other replica can be elected, so it briefly leads from outside its configuration.
            Some(receiver) => {
                let until = self.now + SECONDS;
                for other in (0..self.nodes.len()).filter(|node| ![number, receiver].contains(node))
                {
                    self.network.cut(number, other, until);
                }
                self.rng.within(&(110 * MILLIS..250 * MILLIS))
            }
            None => self.rng.within(&(0..60 * MILLIS)),
        };

        let downtime = match only_receiver {
            Some(_) => 4 * SECONDS,
            None => self.rng.within(&(10 * MILLIS..2 * SECONDS)),
        };
        self.after(delay, SimEvent::PowerFails { node: number, downtime });
    }

    /// If the trigger for the move's step is armed, schedules power failures of some of the nodes
    /// that the move depends on.
    pub(super) fn on_move_step(&mut self, mv: &Move) {
        if self.is_healing || self.triggers.step.is_none() || self.triggers.step != mv.stage.step()
        {
            return;
        }
        self.triggers.step = None;
        self.counters.moves_struck += 1;
        let group = GroupId::of_partition(mv.partition);
        let member = |member: Option<migration::Member>| member.map(|member| member.node);
        let needed = [
            member(mv.gain).and_then(|node| self.number_of(node)),
            member(mv.lose).and_then(|node| self.number_of(node)),
            self.leader(group),
            self.leader(GroupId::CLUSTER),
        ];
        for node in needed.into_iter().flatten() {
            if self.rng.chance(450) {
                let delay = self.rng.within(&(0..150 * MILLIS));
                let downtime = self.rng.within(&(10 * MILLIS..4 * SECONDS));
                self.after(delay, SimEvent::PowerFails { node, downtime });
            }
        }
    }

    fn kill_joint_leader(&mut self, downtime: u64) {
        let mut joint = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else { continue };
            let leads = |role| role == Role::Leader;
            let summaries = process.core.summaries();
            if summaries.iter().any(|it| leads(it.role) && it.configuration.is_joint()) {
                joint.push(number);
            }
        }
        match self.rng.pick(&joint).copied() {
            Some(node) => {
                self.counters.joint_leaders_killed += 1;
                self.power_fails(node, downtime);
            }
            None => self.triggers.joint = true,
        }
    }
}

/// Faults that are armed and fire on the next matching event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Triggers {
    /// Fires when the next snapshot transfer starts.
    pub transfer: bool,
    /// Fires on the next leader with a joint configuration.
    pub joint: bool,
    /// Fires when the next move reaches this step.
    pub step: Option<Step>,
}
