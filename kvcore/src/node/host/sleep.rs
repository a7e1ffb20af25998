//! Idle partitions sleep: they are not ticked, and one heartbeat between two nodes stands for all that they share.
//!
//! The leaders' node decides which groups sleep. Its heartbeat carries the changes and a checksum of the whole set. The
//! followers' node responds with the groups of that set that are awake on its side. Any event wakes a replica before it
//! is handled. A checksum that differs, as after a lost message or a restart, wakes the whole set, and so does silence.
//! Groups that are awake use their own heartbeats again, so only they detect failures and outdated disks.
//!
//! These heartbeats grant no lease. They prove freshness as those of a single group do (see `group/freshness.rs`): a
//! moment counts once every node has confirmed its set after it, and only for groups that were asleep by then.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use placement::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Host, Scope};
use crate::codec;
use crate::event::{Effect, Reply};
use crate::group::{Contact, HEARD_WITHIN, Replica, Turn};
use crate::ids::GroupId;
use crate::level::Level;
use crate::message::{GroupHeartbeat, PeerMessage, SleepHeartbeat, SleepResponse};
use crate::read_gate::SharedMoments;
use crate::time::Time;

/// Raft ticks of silence after which a set wakes: two missed heartbeats, and well within the election timeout.
const SILENT_TICKS: usize = 5;
/// The slot of the shared moment of the groups that are led here. Each node that leads others has one of the rest.
const LED_SLOT: usize = 0;
const SLOTS: usize = 1024;
/// Times of a follower that wait for their proof.
const ASKED_MAX: usize = 4;

/// The groups that sleep on a node.
#[derive(Debug)]
pub(super) struct Sleep<R> {
    /// Those that are led here, each with the time at which it has to wake.
    led: BTreeMap<GroupId, Time>,
    alarms: BTreeSet<(Time, GroupId)>,
    followers: BTreeMap<NodeId, Follower>,
    leaders: BTreeMap<NodeId, Leader>,
    moments: SharedMoments,
    /// Reads that wait for the shared moment to reach their arrival.
    reads: VecDeque<(Time, R)>,
}

/// The sleeping groups that one node leads and another follows.
#[derive(Debug, Default)]
struct Set {
    hashes: BTreeMap<GroupId, u64>,
    checksum: u64,
}

/// A node that follows groups which sleep here.
#[derive(Debug, Default)]
struct Follower {
    set: Set,
    /// What the next heartbeat reports.
    woken: Vec<GroupId>,
    asleep: Vec<GroupHeartbeat>,
    contact: Contact,
    /// When the last heartbeat was sent that it has confirmed.
    confirmed: Time,
    /// Times of its own, each with when it came here, and the last one that is proven.
    asked: VecDeque<(Time, Time)>,
    proven: Time,
}

/// A node that leads groups which it has put to sleep.
#[derive(Debug, Default)]
struct Leader {
    set: Set,
    /// Those of the set that do not sleep here.
    awake: BTreeSet<GroupId>,
    contact: Contact,
    slot: usize,
    /// When its last heartbeat was sent, until the response has left.
    unanswered: Option<Time>,
}

impl<R> Default for Sleep<R> {
    fn default() -> Self {
        Self {
            led: BTreeMap::new(),
            alarms: BTreeSet::new(),
            followers: BTreeMap::new(),
            leaders: BTreeMap::new(),
            moments: SharedMoments::new(SLOTS),
            reads: VecDeque::new(),
        }
    }
}

impl Set {
    /// The time tells one sleep of a group from the next.
    fn insert(&mut self, heartbeat: &GroupHeartbeat, sent: Time) {
        let hash = xxh3_64_with_seed(&codec::encode(heartbeat), sent.as_nanos());
        self.checksum ^= hash ^ self.hashes.insert(heartbeat.group, hash).unwrap_or(0);
    }

    fn remove(&mut self, group: GroupId) {
        self.checksum ^= self.hashes.remove(&group).unwrap_or(0);
    }

    fn groups(&self) -> Vec<GroupId> {
        self.hashes.keys().copied().collect()
    }
}

impl Leader {
    fn respond<R>(&mut self, to: NodeId, turn: &mut Turn<'_, R>) {
        if let Some(returned) = self.unanswered.take() {
            let awake = Some(self.awake.iter().copied().collect());
            let message =
                PeerMessage::SleepResponse(SleepResponse { sent: turn.now, returned, awake });
            turn.effects.push(Effect::Send { to, message });
        }
    }
}

impl<R> Sleep<R> {
    /// Advances the moment of the groups that are led here, and the times that are returned to their followers.
    fn prove(&mut self, turn: &mut Turn<'_, R>) {
        let sharing = self.followers.values().filter(|it| !it.set.hashes.is_empty());
        let confirmed = sharing.map(|it| it.confirmed).min();
        let confirmed = confirmed.unwrap_or(before_turn(turn));
        self.moments.note(LED_SLOT, confirmed);
        while let Some((_, reply)) = self.reads.pop_front_if(|(arrived, _)| *arrived <= confirmed) {
            turn.reply(reply, Reply::Done);
        }
        for follower in self.followers.values_mut() {
            while let Some((time, _)) = follower.asked.pop_front_if(|(_, came)| *came <= confirmed)
            {
                follower.proven = time;
            }
        }
    }

    fn send_heartbeats(&mut self, sent: Time, turn: &mut Turn<'_, R>) {
        for (&to, follower) in &mut self.followers {
            let message = PeerMessage::SleepHeartbeat(SleepHeartbeat {
                sent,
                returned: follower.proven,
                woken: std::mem::take(&mut follower.woken),
                asleep: std::mem::take(&mut follower.asleep),
                checksum: follower.set.checksum,
                is_urgent: !self.reads.is_empty(),
            });
            turn.effects.push(Effect::Send { to, message });
        }
        self.followers.retain(|_, follower| !follower.set.hashes.is_empty());
    }
}

impl<R> Host<R> {
    /// How many groups that are led here sleep.
    pub fn led_asleep(&self) -> usize {
        self.sleep.led.len()
    }

    /// Wakes a replica, if it sleeps.
    pub(super) fn wake(&mut self, group: GroupId) {
        if !self.replicas.is_asleep(group) {
            return;
        }
        self.replicas.set_asleep(group, false);
        let (Some(replica), sleep) = (self.replicas.get_mut(group), &mut self.sleep) else {
            return;
        };
        let Some(alarm) = sleep.led.remove(&group) else {
            let leader = replica.raft.leader_node().and_then(|node| sleep.leaders.get_mut(&node));
            let leader = leader.expect("a follower sleeps in the set of its leader's node");
            leader.awake.insert(group);
            return replica.wake_as_follower(leader.contact);
        };
        sleep.alarms.remove(&(alarm, group));
        let contact = |node| sleep.followers.get(&node).map(|it| it.contact).unwrap_or_default();
        replica.wake_as_leader(contact, SILENT_TICKS);
        for member in &replica.raft.configuration().members {
            if let Some(follower) = sleep.followers.get_mut(&member.node) {
                follower.set.remove(group);
                follower.woken.push(group);
            }
        }
    }

    /// Wakes the replicas for which something holds.
    pub(super) fn wake_where(&mut self, holds: impl Fn(&Self, &Replica<R>) -> bool) {
        let asleep = self.replicas.iter().filter(|it| self.replicas.is_asleep(it.raft.group));
        let groups: Vec<_> = asleep.filter(|it| holds(self, it)).map(|it| it.raft.group).collect();
        groups.into_iter().for_each(|group| self.wake(group));
    }

    /// Wakes all groups that are shared with a node.
    pub(super) fn wake_shared(&mut self, node: NodeId) {
        self.wake_followed_by(node);
        self.wake_led_by(node);
    }

    fn wake_followed_by(&mut self, node: NodeId) {
        let groups = self.sleep.followers.get(&node).map(|it| it.set.groups());
        groups.into_iter().flatten().for_each(|group| self.wake(group));
    }

    fn wake_led_by(&mut self, node: NodeId) {
        let groups = self.sleep.leaders.get(&node).map(|it| it.set.groups());
        groups.into_iter().flatten().for_each(|group| self.wake_under(node, group));
        self.sleep.leaders.remove(&node);
    }

    /// Wakes a follower of a node. The group may have another leader by now, and sleep in that one's set.
    fn wake_under(&mut self, node: NodeId, group: GroupId) {
        let sleeps = |it: &Leader| it.set.hashes.contains_key(&group) && !it.awake.contains(&group);
        if self.sleep.leaders.get(&node).is_some_and(sleeps) {
            self.wake(group);
        }
    }

    /// Before the tick of the replicas that are awake: wakes what is due, and sends heartbeats.
    pub fn tick_sleep(&mut self, ticks: u128, turn: &mut Turn<'_, R>) {
        if self.scope == Scope::Group0 || turn.level < Level::TENTH {
            return;
        }
        let ticks = usize::from(ticks > 0 && !self.is_barred(self.node));
        self.wake_due(ticks, turn);
        if !turn.is_pulse || ticks == 0 {
            return;
        }
        self.sleep.leaders.iter_mut().for_each(|(node, leader)| leader.respond(*node, turn));
        let drowsy = self.replicas.awake().filter(|replica| replica.is_drowsy());
        let due = |it: &Replica<R>| Some((it.raft.group, self.may_sleep_until(it, turn)?));
        for (group, alarm) in drowsy.filter_map(due).collect::<Vec<_>>() {
            self.fall_asleep(group, alarm, turn);
        }
        self.sleep.prove(turn);
        self.sleep.send_heartbeats(turn.now, turn);
    }

    /// Replies once a quorum has confirmed each group that is led here and sleeps on, or has woken.
    pub fn confirm_sleeping(&mut self, reply: R, turn: &mut Turn<'_, R>) {
        if self.sleep.followers.is_empty()
            || self.sleep.reads.len() >= turn.settings.reads_per_group_max
        {
            // The gates show no newer moment, so the reader falls back on the groups' own rounds.
            return turn.reply(reply, Reply::Done);
        }
        self.sleep.reads.push_back((before_turn(turn), reply));
        self.sleep.send_heartbeats(before_turn(turn), turn);
    }

    fn wake_due(&mut self, ticks: usize, turn: &mut Turn<'_, R>) {
        let is_silent = |contact: &mut Contact| {
            // Those that wake count this tick themselves.
            let is_silent = contact.silent_ticks >= SILENT_TICKS;
            contact.silent_ticks += if is_silent { 0 } else { ticks };
            is_silent
        };
        let leaders = self.sleep.leaders.iter_mut();
        let silent = leaders.filter_map(|(node, it)| is_silent(&mut it.contact).then_some(*node));
        silent.collect::<Vec<_>>().into_iter().for_each(|node| self.wake_led_by(node));
        let followers = self.sleep.followers.iter_mut();
        let lost = followers.filter_map(|(node, it)| {
            (is_silent(&mut it.contact) || !self.peers.is_fit(*node, turn.now)).then_some(*node)
        });
        lost.collect::<Vec<_>>().into_iter().for_each(|node| self.wake_followed_by(node));
        while let Some(&(at, group)) = self.sleep.alarms.first()
            && at <= turn.now
        {
            self.wake(group);
        }
        if turn.muted {
            // Leaders fall silent now, so that others take over.
            self.wake_where(|_, replica| replica.raft.is_leader());
            self.sleep.followers.clear();
        }
        if turn.clocks.take_shift(turn.now) {
            self.wake_where(|_, replica| replica.watches_clock());
        }
    }

    /// Until when a leader may sleep. Its group has to be as the view wants it, with all members well.
    fn may_sleep_until(&self, replica: &Replica<R>, turn: &Turn<'_, R>) -> Option<Time> {
        let is_well = |node| node == self.node || self.peers.is_fit(node, turn.now);
        let is_settled = self.is_settled(replica)
            && !self.dirty.contains(&replica.raft.group)
            && replica.raft.configuration().members.iter().all(|member| is_well(member.node));
        is_settled.then(|| replica.may_sleep_until(turn)).flatten()
    }

    /// Whether a replica's group has the members that the view names, and the primary for its leader.
    pub(super) fn is_settled(&self, replica: &Replica<R>) -> bool {
        self.view.as_ref().is_some_and(|view| {
            let primary = view.members(replica.raft.group).first().map(|it| it.replica);
            primary == replica.raft.leader() && !self.desired.is_unsettled(view, replica)
        })
    }

    fn fall_asleep(&mut self, group: GroupId, alarm: Time, turn: &Turn<'_, R>) {
        let Some(replica) = self.replicas.get_mut(group) else { return };
        replica.sleep_as_leader();
        replica.raft.gate().note_asleep(&self.sleep.moments, LED_SLOT, turn.now);
        for (node, heartbeat) in replica.heartbeats() {
            let contact = Contact { silent_ticks: 0, until: turn.now };
            let new = || Follower { contact, ..Follower::default() };
            let follower = self.sleep.followers.entry(node).or_insert_with(new);
            follower.set.insert(&heartbeat, turn.now);
            follower.asleep.push(heartbeat);
        }
        self.replicas.set_asleep(group, true);
        self.sleep.led.insert(group, alarm);
        self.sleep.alarms.insert((alarm, group));
    }

    /// Takes the heartbeat of the sleeping groups that another node leads.
    pub fn sleep_heartbeat(&mut self, from: NodeId, beat: &SleepHeartbeat, turn: &mut Turn<'_, R>) {
        if !self.may_speak(from) {
            return;
        }
        let Some(leader) = self.follow_set(from, beat, turn) else {
            self.wake_led_by(from);
            let response = SleepResponse { sent: turn.now, returned: beat.sent, awake: None };
            let message = PeerMessage::SleepResponse(response);
            return turn.effects.push(Effect::Send { to: from, message });
        };
        // The leader's pulse may be faster than this node's.
        let is_overdue = leader.unanswered.replace(beat.sent).is_some();
        if beat.is_urgent || is_overdue {
            leader.respond(from, turn);
        }
        if leader.set.hashes.is_empty() {
            self.sleep.leaders.remove(&from);
        }
    }

    /// Applies the changes of a node's set. Returns that node, unless the checksum differs.
    fn follow_set(
        &mut self,
        from: NodeId,
        beat: &SleepHeartbeat,
        turn: &Turn<'_, R>,
    ) -> Option<&mut Leader> {
        if !self.sleep.leaders.contains_key(&from) {
            let used: BTreeSet<usize> = self.sleep.leaders.values().map(|it| it.slot).collect();
            let slot = (LED_SLOT + 1..SLOTS).find(|slot| !used.contains(slot))?;
            self.sleep.leaders.insert(from, Leader { slot, ..Leader::default() });
        }
        for group in beat.woken.iter().copied().chain(beat.asleep.iter().map(|it| it.group)) {
            self.wake_under(from, group);
            let leader = self.sleep.leaders.get_mut(&from)?;
            leader.set.remove(group);
            leader.awake.remove(&group);
        }
        for heartbeat in &beat.asleep {
            self.sleep_as_follower(from, heartbeat, beat.sent, turn);
        }
        let leader =
            self.sleep.leaders.get_mut(&from).filter(|it| it.set.checksum == beat.checksum)?;
        leader.contact =
            Contact { silent_ticks: 0, until: turn.now + turn.settings.vote_refusal() };
        if beat.returned < turn.now {
            self.sleep.moments.note(leader.slot, beat.returned);
        }
        Some(leader)
    }

    fn sleep_as_follower(
        &mut self,
        from: NodeId,
        heartbeat: &GroupHeartbeat,
        sent: Time,
        turn: &Turn<'_, R>,
    ) {
        let group = heartbeat.group;
        self.wake(group);
        let Some(leader) = self.sleep.leaders.get_mut(&from) else { return };
        leader.set.insert(heartbeat, sent);
        let replica = self.replicas.get_mut(group).filter(|replica| {
            replica.raft.leader_node() == Some(from)
                && replica.is_idle()
                && !self.dirty.contains(&group)
        });
        let gate =
            replica.and_then(|it| it.heartbeat(heartbeat, sent, turn).map(|_| it.raft.gate()));
        match gate {
            Some(gate) => {
                gate.note_asleep(&self.sleep.moments, leader.slot, turn.now);
                leader.awake.remove(&group);
                self.replicas.set_asleep(group, true);
            }
            None => drop(leader.awake.insert(group)),
        }
    }

    /// Takes the response to this node's heartbeat.
    pub fn sleep_response(
        &mut self,
        from: NodeId,
        response: SleepResponse,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.may_speak(from) {
            return;
        }
        let Some(awake) = response.awake else { return self.wake_followed_by(from) };
        let Some(follower) = self.sleep.followers.get_mut(&from) else { return };
        let until = turn.now + turn.settings.scaled(HEARD_WITHIN);
        follower.contact = Contact { silent_ticks: 0, until };
        follower.confirmed = follower.confirmed.max(response.returned.min(turn.now));
        if follower.asked.len() < ASKED_MAX {
            follower.asked.push_back((response.sent, turn.now));
        }
        // Before the proof, which does not hold for them.
        awake.into_iter().for_each(|group| self.wake(group));
        self.sleep.prove(turn);
    }
}

/// A moment that proves nothing of a group which falls asleep later in this turn.
fn before_turn<R>(turn: &Turn<'_, R>) -> Time {
    turn.now - Duration::from_nanos(1)
}
