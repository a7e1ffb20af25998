//! The nemesis, which injects faults at random times. Most faults heal after a random duration.

use kvcore::flow::log_space::DiskHeadroom;
use kvcore::flow::{Limit, Pressure};
use kvcore::group::{GroupSummary, Role};
use kvcore::message::DiskRoom;
use kvcore::{Event, GroupId};

use migration::{Move, Step};
use placement::PartitionId;

use super::network::{Ambush, AmbushDeed, LateOrder};
use super::node::SimNode;
use super::profile::{Deeds, MILLIS, SECONDS};
use super::world::{Asker, Happening, World};

#[derive(Clone, Copy, Debug)]
enum Deed {
    Kill,
    Power,
    PowerAll,
    Pause,
    PauseFollowers,
    WakeSleeper,
    Isolate,
    CutOneWay,
    Stall,
    Transfer,
    LateOrder,
    ForgetfulFollower,
    HandOver,
    LongAbsence,
    BreakCopy,
    KillJointLeader,
    PauseLeader,
    KillLeaderUnsynced,
    Lose,
    LoseMajority,
    StrikeMove,
    Fill,
    Press,
    Damage,
}

fn weights(deeds: &Deeds) -> [(u64, Deed); 24] {
    [
        (deeds.kill, Deed::Kill),
        (deeds.power, Deed::Power),
        (deeds.power_all, Deed::PowerAll),
        (deeds.pause, Deed::Pause),
        (deeds.pause_followers, Deed::PauseFollowers),
        (deeds.wake_sleeper, Deed::WakeSleeper),
        (deeds.isolate, Deed::Isolate),
        (deeds.cut_one_way, Deed::CutOneWay),
        (deeds.stall, Deed::Stall),
        (deeds.transfer, Deed::Transfer),
        (deeds.late_order, Deed::LateOrder),
        (deeds.forgetful_follower, Deed::ForgetfulFollower),
        (deeds.hand_over, Deed::HandOver),
        (deeds.long_absence, Deed::LongAbsence),
        (deeds.break_copy, Deed::BreakCopy),
        (deeds.kill_joint_leader, Deed::KillJointLeader),
        (deeds.pause_leader, Deed::PauseLeader),
        (deeds.kill_leader_unsynced, Deed::KillLeaderUnsynced),
        (deeds.lose, Deed::Lose),
        (deeds.lose_majority, Deed::LoseMajority),
        (deeds.strike_move, Deed::StrikeMove),
        (deeds.fill, Deed::Fill),
        (deeds.fill, Deed::Press),
        (deeds.damage, Deed::Damage),
    ]
}

impl World {
    pub(super) fn nemesis(&mut self) {
        if self.clearing {
            return;
        }
        let wait = self.rng.within(&self.setup.profile.deed_every);
        self.after(wait, Happening::Nemesis);
        let weights = weights(&self.setup.profile.deeds);
        let total: u64 = weights.iter().map(|(weight, _)| weight).sum();
        if total == 0 {
            return;
        }
        let mut drawn = self.rng.within(&(0..total));
        for (weight, deed) in weights {
            if drawn < weight {
                self.commit_deed(deed);
                return;
            }
            drawn -= weight;
        }
    }

    fn commit_deed(&mut self, deed: Deed) {
        let downtime = self.rng.within(&self.setup.profile.downtime.clone());
        let any = self.rng.index(self.nodes.len());
        match deed {
            Deed::Kill => self.kill(any, downtime),
            Deed::Power => self.power_fails(any, downtime),
            Deed::PowerAll => {
                for node in 0..self.nodes.len() {
                    self.power_fails(node, downtime);
                }
            }
            Deed::Pause => {
                let length = self.rng.within(&(50 * MILLIS..5 * SECONDS));
                let one_by_one = self.rng.chance(500);
                self.pause(any, length, one_by_one);
            }
            Deed::PauseFollowers => self.pause_followers(),
            Deed::WakeSleeper => self.wake_sleeper(),
            Deed::Isolate => {
                let node = self.any_leader().map_or(any, |(node, _)| node);
                let until = self.now + self.rng.within(&(100 * MILLIS..3 * SECONDS));
                self.isolate(node, until);
            }
            Deed::CutOneWay => {
                let other = self.rng.index(self.nodes.len());
                let until = self.now + self.rng.within(&(100 * MILLIS..3 * SECONDS));
                if other != any {
                    self.counters.cuts += 1;
                    self.network.cut(any, other, until);
                }
            }
            Deed::Stall => {
                let length = self.rng.within(&(50 * MILLIS..3 * SECONDS));
                self.stall(any, length);
            }
            Deed::Transfer => self.transfer_somewhere(),
            Deed::LateOrder => self.late_order(),
            Deed::ForgetfulFollower => self.forgetful_follower(),
            Deed::HandOver => {
                self.tell(any, Event::HandOver);
                let at = self.rng.within(&(10 * MILLIS..500 * MILLIS));
                self.after(at, Happening::PowerFails { node: any, downtime });
            }
            Deed::LongAbsence => {
                let away = self.rng.within(&(2 * SECONDS..5 * SECONDS));
                self.power_fails(any, away);
                self.nodes[any].down_until = self.now + away;
            }
            Deed::BreakCopy => self.break_copy(downtime),
            Deed::KillJointLeader => self.kill_joint_leader(downtime),
            Deed::PauseLeader => {
                if let Some((leader, group)) = self.any_busy_leader() {
                    let length = self.rng.within(&(1600 * MILLIS..3 * SECONDS));
                    let deed = AmbushDeed::PauseLeader { length };
                    self.network.ambush =
                        Some(Ambush { from: leader, group, not_before: self.now, deed });
                }
            }
            Deed::StrikeMove => {
                let step = self.rng.index(Step::ALL.len());
                self.traps.step = Some(Step::ALL[step]);
            }
            Deed::Fill => {
                let room = if self.rng.chance(500) { DiskRoom::Full } else { DiskRoom::Low };
                let length = self.rng.within(&(100 * MILLIS..5 * SECONDS));
                self.fill(any, room, length);
            }
            Deed::Press => {
                let pressure = Pressure::of(Limit::Level0, self.rng.within(&(600..2000)), 1000);
                self.tell(any, Event::StorePressure(pressure));
                let length = self.rng.within(&(100 * MILLIS..5 * SECONDS));
                let incarnation = self.nodes[any].incarnation;
                let event = Event::StorePressure(Pressure::default());
                self.after(length, Happening::Tell { node: any, incarnation, event });
            }
            Deed::Damage => {
                let place = self.rng.index(self.keys.len());
                self.damage(any, self.keys[place].partition);
            }
            Deed::Lose => {
                if !self.nodes[any].lost && self.may_lose(any) {
                    self.counters.nodes_lost += 1;
                    self.kill(any, downtime);
                    self.nodes[any].lost = true;
                }
            }
            Deed::LoseMajority => self.lose_majority(),
            Deed::KillLeaderUnsynced => {
                // Stall the leader's syncs while its followers continue, then cut its power.
                if let Some((leader, _)) = self.any_leader() {
                    self.stall(leader, SECONDS);
                    let at = self.rng.within(&(MILLIS..100 * MILLIS));
                    self.after(at, Happening::PowerFails { node: leader, downtime });
                }
            }
        }
    }

    /// Reduces the free space of a node's disk for `length`.
    pub fn fill(&mut self, node: usize, room: DiskRoom, length: u64) {
        self.counters.disks_filled += 1;
        self.tell(node, Event::DiskRoom(room));
        let incarnation = self.nodes[node].incarnation;
        let event = Event::DiskRoom(DiskRoom::Enough);
        self.after(length, Happening::Tell { node, incarnation, event });
        let headroom = |spare_bytes| {
            Event::DiskHeadroom(DiskHeadroom { spare_bytes, reserve_bytes: 256 << 10 })
        };
        self.tell(node, headroom(0));
        self.after(length, Happening::Tell { node, incarnation, event: headroom(u64::MAX) });
    }

    /// Damages a partition's records on one node, unless a replica of the partition is already damaged.
    pub fn damage(&mut self, node: usize, partition: PartitionId) {
        let is_damaged = |it: &SimNode| it.disk.is_damaged(partition);
        if !self.nodes.iter().any(is_damaged) && self.nodes[node].disk.damage(partition) {
            self.counters.replicas_damaged += 1;
        }
    }

    /// Picks a random running leader and its group.
    fn any_leader(&mut self) -> Option<(usize, GroupId)> {
        let mut led = Vec::new();
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.is_running()) {
            let Some(process) = &node.process else { continue };
            for (group, seen) in &process.seen {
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
                    && process.is_some_and(|it| it.seen.contains_key(&group))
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

    fn transfer_somewhere(&mut self) {
        let Some((leader, group)) = self.any_leader() else { return };
        let followers = self.followers(leader, group);
        let Some(to) = self.rng.pick(&followers).copied() else { return };
        self.transfer(leader, group, to);
    }

    /// Requests a leadership transfer.
    pub fn transfer(&mut self, leader: usize, group: GroupId, to: usize) {
        let to = self.nodes[to].id;
        self.ask(leader, group, Asker::Transfer, |reply| Event::TransferLeadership {
            group,
            to,
            reply,
        });
    }

    /// Delays `MsgTimeoutNow` until the leader has aborted the transfer and resumed serving. When the message arrives, all links to the old leader are cut.
    fn late_order(&mut self) {
        let Some((leader, group)) = self.any_busy_leader() else { return };
        let followers = self.followers(leader, group);
        let Some(to) = self.rng.pick(&followers).copied() else { return };
        let delay = self.rng.within(&(150 * MILLIS..500 * MILLIS));
        self.network.late_order = Some(LateOrder { from: leader, delay });
        self.transfer(leader, group, to);
        let deaf_from = self.now + delay + self.rng.within(&(0..4 * MILLIS));
        let until = deaf_from + self.rng.within(&(300 * MILLIS..900 * MILLIS));
        for node in (0..self.nodes.len()).filter(|node| *node != leader) {
            self.at(deaf_from, Happening::Cut { from: node, to: leader, until });
        }
    }

    /// Cuts one follower off from the leader so that it campaigns. When it requests pre-votes, the other follower restarts, cut off from the leader, and so loses its promise not to vote.
    fn forgetful_follower(&mut self) {
        let Some((leader, group)) = self.any_busy_leader() else { return };
        let mut followers = self.followers(leader, group);
        if followers.len() < 2 {
            return;
        }
        let chosen = self.rng.index(followers.len());
        let voter = followers.swap_remove(chosen);
        let until = self.now + 3 * SECONDS;
        self.network.no_appends = Some((leader, until));
        self.counters.cuts += 1;
        for eager in &followers {
            self.network.cut(leader, *eager, until);
            self.network.cut(*eager, leader, until);
        }
        let deed = AmbushDeed::RestartVoter { leader, voter };
        self.network.ambush =
            Some(Ambush { from: followers[0], group, not_before: self.now, deed });
    }

    /// Pauses one follower while the other confirms the leader's heartbeat rounds, then cuts the other off. The paused follower resumes with a queued round just when the other would vote for it.
    fn wake_sleeper(&mut self) {
        let Some((leader, group)) = self.any_busy_leader() else { return };
        let mut followers = self.followers(leader, group);
        if followers.len() < 2 {
            return;
        }
        let chosen = self.rng.index(followers.len());
        let sleeper = followers.swap_remove(chosen);
        // Long enough that the missed ticks add up to the election timeout of any replica.
        let not_before = self.now + 800 * MILLIS;
        self.network.no_appends = Some((leader, self.now + 3 * SECONDS));
        self.pause(sleeper, 3 * SECONDS, false);
        let delay = self.rng.within(&(720 * MILLIS..860 * MILLIS));
        let deed = AmbushDeed::WakeSleeper { deaf: followers[0], sleeper, delay };
        self.network.ambush = Some(Ambush { from: leader, group, not_before, deed });
    }

    /// Injects a trigger's fault, after its message was sent.
    pub(super) fn ambush(&mut self, ambush: Ambush) {
        let now = self.now;
        let others = |world: &Self, node: usize| -> Vec<usize> {
            (0..world.nodes.len()).filter(|other| *other != node).collect()
        };
        match ambush.deed {
            AmbushDeed::PauseLeader { length } => {
                let leader = ambush.from;
                let deaf_from = now + self.rng.within(&(5 * MILLIS..60 * MILLIS));
                let until = now + length + self.rng.within(&(100 * MILLIS..800 * MILLIS));
                self.pause(leader, length, true);
                for node in others(self, leader) {
                    self.at(deaf_from, Happening::Cut { from: node, to: leader, until });
                }
            }
            AmbushDeed::WakeSleeper { deaf, sleeper, delay } => {
                let leader = ambush.from;
                let wakes = now + delay;
                let deaf_from = now + self.rng.within(&(4 * MILLIS..12 * MILLIS));
                let until = wakes + 600 * MILLIS;
                self.at(deaf_from, Happening::Cut { from: leader, to: deaf, until });
                self.at(deaf_from, Happening::Cut { from: deaf, to: leader, until });
                let incarnation = self.nodes[sleeper].incarnation;
                let node = sleeper;
                self.at(wakes, Happening::Resume { node, incarnation, one_by_one: false });
                self.at(wakes, Happening::Cut { from: leader, to: sleeper, until });
                let silent_from = wakes + self.rng.within(&(2 * MILLIS..6 * MILLIS));
                self.at(silent_from, Happening::Cut { from: sleeper, to: leader, until });
            }
            AmbushDeed::RestartVoter { leader, voter } => {
                let until = now + SECONDS;
                self.network.cut(leader, voter, until);
                self.network.cut(voter, leader, until);
                self.network.hold_votes = Some((voter, now + 8 * MILLIS));
                let downtime = self.rng.within(&(MILLIS..4 * MILLIS));
                self.at(now, Happening::PowerFails { node: voter, downtime });
            }
        }
    }

    /// Pauses and resumes all followers of a leader together, then cuts all links to the leader a few milliseconds later.
    fn pause_followers(&mut self) {
        let Some((leader, group)) = self.any_leader() else { return };
        let length = self.rng.within(&(800 * MILLIS..1500 * MILLIS));
        let from = self.now + length + self.rng.within(&(2 * MILLIS..12 * MILLIS));
        let until = from + self.rng.within(&(300 * MILLIS..900 * MILLIS));
        for follower in self.followers(leader, group) {
            self.pause(follower, length, false);
        }
        for node in (0..self.nodes.len()).filter(|node| *node != leader) {
            self.at(from, Happening::Cut { from: node, to: leader, until });
        }
    }

    fn break_copy(&mut self, downtime: u64) {
        let mut ends = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else { continue };
            for copying in process.copying.values() {
                ends.push(number);
                ends.extend(self.nodes.iter().position(|it| it.id == copying.manifest.source));
            }
        }
        match self.rng.pick(&ends).copied() {
            Some(node) => self.power_fails(node, downtime),
            None => self.traps.copy = true,
        }
    }

    /// If the transfer trigger is armed, schedules a power failure of the snapshot's source or target.
    pub(super) fn copy_began(&mut self, number: usize, source: placement::NodeId) {
        if self.clearing || !std::mem::take(&mut self.traps.copy) {
            return;
        }
        let source = self.number_of(source).unwrap_or(number);
        let node = if self.rng.chance(500) { source } else { number };
        let delay = self.rng.within(&self.setup.profile.chunk) * (1 + self.rng.index(6) as u64);
        let downtime = self.rng.within(&(10 * MILLIS..800 * MILLIS));
        self.after(delay, Happening::PowerFails { node, downtime });
    }

    /// If the joint trigger is armed, schedules a power failure of this leader, whose configuration is joint.
    pub(super) fn joint_leader_seen(&mut self, number: usize, summary: &GroupSummary) {
        if self.clearing || !std::mem::take(&mut self.traps.joint) {
            return;
        }
        self.counters.joint_leaders_killed += 1;
        let now = &summary.configuration;
        let going: Vec<usize> = now
            .learners_next
            .iter()
            .filter_map(|id| self.number_of(now.node_of(*id)?))
            .filter(|node| *node != number)
            .collect();
        let last_words = self.rng.pick(&going).copied().filter(|_| self.rng.chance(600));
        let delay = match last_words {
            // Only an outgoing voter receives the entry that leaves the joint configuration. No other replica can be elected, so it briefly leads from outside its configuration.
            Some(hearer) => {
                let until = self.now + SECONDS;
                for other in (0..self.nodes.len()).filter(|it| ![number, hearer].contains(it)) {
                    self.network.cut(number, other, until);
                }
                self.rng.within(&(110 * MILLIS..250 * MILLIS))
            }
            None => self.rng.within(&(0..60 * MILLIS)),
        };
        let downtime = match last_words {
            Some(_) => 4 * SECONDS,
            None => self.rng.within(&(10 * MILLIS..2 * SECONDS)),
        };
        self.after(delay, Happening::PowerFails { node: number, downtime });
    }

    /// If the trigger for the move's step is armed, schedules power failures of some of the nodes that the move depends on.
    pub(super) fn step_seen(&mut self, moved: &Move) {
        if self.clearing || self.traps.step.is_none() || self.traps.step != moved.stage.step() {
            return;
        }
        self.traps.step = None;
        self.counters.moves_struck += 1;
        let group = GroupId::of_partition(moved.partition);
        let member = |member: Option<migration::Member>| member.map(|member| member.node);
        let needed = [
            member(moved.gain).and_then(|node| self.number_of(node)),
            member(moved.lose).and_then(|node| self.number_of(node)),
            self.leader(group),
            self.leader(GroupId::CLUSTER),
        ];
        for node in needed.into_iter().flatten() {
            if self.rng.chance(450) {
                let delay = self.rng.within(&(0..150 * MILLIS));
                let downtime = self.rng.within(&(10 * MILLIS..4 * SECONDS));
                self.after(delay, Happening::PowerFails { node, downtime });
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
            None => self.traps.joint = true,
        }
    }
}

/// Faults that are armed and fire on the next matching event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traps {
    /// Fires when the next snapshot transfer starts.
    pub copy: bool,
    /// Fires on the next leader with a joint configuration.
    pub joint: bool,
    /// Fires when the next move reaches this step.
    pub step: Option<Step>,
}
