//! Idle partitions sleep, like hibernating regions in TiKV: they are not ticked, and one heartbeat
//! between two nodes covers all sleeping groups that the nodes share.
//!
//! The leader's node decides which groups sleep. Its heartbeat carries the changes to that set and
//! a checksum of the whole set. The follower's node responds with the groups in the set that are
//! awake on its side. Any event wakes a replica before it is handled. A checksum mismatch, as after
//! a lost message or a restart, wakes the whole set, and so does silence. Awake groups use their
//! own heartbeats again, and only awake groups detect failures and outdated disks.
//!
//! If nodes have several shards, this protocol runs between pairs of shards. The leader computes
//! the follower's shard from the shard count in that node's heartbeats. If the result is wrong, the
//! addressed shard lacks the groups and reports them as awake.
//!
//! Sleep heartbeats grant no lease. They prove freshness in the same way as a single group's
//! heartbeats (see `group/read/freshness.rs`): a time is proven once every follower node has
//! confirmed its set after that time, and only for groups that were already asleep at that time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use placement::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Host;
use crate::codec;
use crate::event::Effect;
use crate::group::{LIVENESS_WINDOW, LastContact, Replica, Turn};
use crate::ids::GroupId;
use crate::message::{GroupHeartbeat, PeerMessage, ShardPair, SleepHeartbeat, SleepResponse};
use crate::read_gate::SharedFreshness;
use crate::shards::ShardId;
use crate::time::Time;

/// Raft ticks of silence after which a set wakes: two missed heartbeats, and well within the
/// election timeout.
const SILENT_TICKS: usize = 5;
/// The slot in `SharedFreshness` for the groups that this shard leads. Each peer that leads
/// sleeping groups gets one of the other slots.
const LED_SLOT: usize = 0;
const SLOTS: usize = 1024;
/// The maximum number of a follower's timestamps that wait to be proven.
const UNPROVEN_MAX: usize = 4;

/// A shard of another node.
type Peer = (NodeId, ShardId);

/// The sleep state of one shard.
#[derive(Debug)]
pub(super) struct Sleep {
    /// The sleeping groups that this shard leads, each with its wake-up time.
    led: BTreeMap<GroupId, Time>,
    wake_times: BTreeSet<(Time, GroupId)>,
    followers: BTreeMap<Peer, Follower>,
    leaders: BTreeMap<Peer, Leader>,
    freshness: SharedFreshness,
    /// The value of `Clocks::shifts` at the last tick.
    clock_shifts: u64,
}

/// The sleeping groups that one shard leads and another follows.
#[derive(Debug, Default)]
struct SleepSet {
    hashes: BTreeMap<GroupId, u64>,
    checksum: u64,
}

/// A peer that follows sleeping groups that this shard leads.
#[derive(Debug, Default)]
struct Follower {
    set: SleepSet,
    /// The changes to send in the next heartbeat.
    woken: Vec<GroupId>,
    asleep: Vec<GroupHeartbeat>,
    contact: LastContact,
    /// The send time of the last heartbeat that the follower has confirmed.
    confirmed: Time,
    /// The follower's timestamps that wait to be proven, each with its local arrival time. The
    /// latest proven timestamp moves to `proven`.
    unproven: VecDeque<(Time, Time)>,
    proven: Time,
}

/// A peer that leads sleeping groups that this shard follows.
#[derive(Debug, Default)]
struct Leader {
    set: SleepSet,
    /// The groups in the set that are awake on this shard.
    awake: BTreeSet<GroupId>,
    contact: LastContact,
    slot: usize,
    /// The send time of the leader's last heartbeat, until the response is sent.
    pending_response: Option<Time>,
}

impl Default for Sleep {
    fn default() -> Self {
        Self {
            led: BTreeMap::new(),
            wake_times: BTreeSet::new(),
            followers: BTreeMap::new(),
            leaders: BTreeMap::new(),
            freshness: SharedFreshness::new(SLOTS),
            clock_shifts: 0,
        }
    }
}

impl SleepSet {
    /// Adds a group. The hash includes `sent`, to distinguish successive sleeps of the same group.
    fn insert(&mut self, heartbeat: &GroupHeartbeat, sent: Time) {
        let hash = xxh3_64_with_seed(&codec::encode(heartbeat), sent.as_nanos());
        self.checksum ^= hash ^ self.hashes.insert(heartbeat.group, hash).unwrap_or(0);
    }

    fn remove(&mut self, group: GroupId) {
        self.checksum ^= self.hashes.remove(&group).unwrap_or(0);
    }

    fn has(&self, group: GroupId) -> bool {
        self.hashes.contains_key(&group)
    }

    fn groups(&self) -> Vec<GroupId> {
        self.hashes.keys().copied().collect()
    }
}

impl Leader {
    /// Whether a group is in this set and asleep on this shard.
    fn has_asleep(&self, group: GroupId) -> bool {
        self.set.has(group) && !self.awake.contains(&group)
    }

    fn respond<R>(&mut self, (to, leader): Peer, follower: ShardId, turn: &mut Turn<'_, R>) {
        if let Some(echoed) = self.pending_response.take() {
            let awake = Some(self.awake.iter().copied().collect());
            let shards = ShardPair { leader, follower };
            let message =
                PeerMessage::SleepResponse(SleepResponse { sent: turn.now, echoed, awake, shards });
            turn.effects.push(Effect::Send { to, message });
        }
    }
}

impl Sleep {
    /// Advances the proven time of the groups that this shard leads, and the timestamps that are
    /// echoed to their followers.
    fn prove<R>(&mut self, turn: &Turn<'_, R>) {
        let sharing = self.followers.values().filter(|it| !it.set.hashes.is_empty());
        let confirmed = sharing.map(|it| it.confirmed).min();
        let confirmed = confirmed.unwrap_or(before_turn(turn));
        self.freshness.note(LED_SLOT, confirmed);
        for follower in self.followers.values_mut() {
            while let Some((time, _)) =
                follower.unproven.pop_front_if(|(_, received)| *received <= confirmed)
            {
                follower.proven = time;
            }
        }
    }

    fn send_heartbeats<R>(&mut self, leader: ShardId, turn: &mut Turn<'_, R>) {
        for (&(to, shard), follower) in &mut self.followers {
            let message = PeerMessage::SleepHeartbeat(SleepHeartbeat {
                sent: turn.now,
                echoed: follower.proven,
                woken: std::mem::take(&mut follower.woken),
                asleep: std::mem::take(&mut follower.asleep),
                checksum: follower.set.checksum,
                is_urgent: false,
                shards: ShardPair { leader, follower: shard },
            });
            turn.effects.push(Effect::Send { to, message });
        }
        self.followers.retain(|_, follower| !follower.set.hashes.is_empty());
    }
}

impl<R> Host<R> {
    fn shard(&self) -> ShardId {
        self.scope.shard.expect("group 0 never sleeps")
    }

    /// Returns the number of sleeping groups that this shard leads.
    pub fn led_asleep(&self) -> usize {
        self.sleep.led.len()
    }

    /// Wakes a replica if it is asleep.
    pub(super) fn wake(&mut self, group: GroupId) {
        if !self.replicas.is_asleep(group) {
            return;
        }
        self.replicas.set_asleep(group, false);
        let Some(replica) = self.replicas.get_mut(group) else { return };
        let sleep = &mut self.sleep;

        let Some(wake_at) = sleep.led.remove(&group) else {
            let sets =
                replica.raft.leader_node().map(|node| sleep.leaders.range_mut(shards_of(node)));
            let leader = sets.into_iter().flatten().find(|(_, it)| it.has_asleep(group));
            let (_, leader) = leader.expect("a follower sleeps in the set of its leader's node");
            leader.awake.insert(group);
            return replica.wake_as_follower(leader.contact);
        };

        sleep.wake_times.remove(&(wake_at, group));
        let contact = |node| {
            let follower = sleep.followers.range(shards_of(node)).find(|(_, it)| it.set.has(group));
            follower.map(|(_, it)| it.contact).unwrap_or_default()
        };
        replica.wake_as_leader(contact, SILENT_TICKS);

        for member in &replica.raft.configuration().members {
            let mut followers = sleep.followers.range_mut(shards_of(member.node));
            if let Some((_, follower)) = followers.find(|(_, it)| it.set.has(group)) {
                follower.set.remove(group);
                follower.woken.push(group);
            }
        }
    }

    /// Wakes the replicas that match a predicate.
    pub(super) fn wake_where(&mut self, predicate: impl Fn(&Self, &Replica<R>) -> bool) {
        let asleep = self.replicas.iter().filter(|it| self.replicas.is_asleep(it.raft.group));
        let groups: Vec<_> =
            asleep.filter(|it| predicate(self, it)).map(|it| it.raft.group).collect();
        groups.into_iter().for_each(|group| self.wake(group));
    }

    /// Wakes all groups that are shared with a node.
    pub(super) fn wake_shared(&mut self, node: NodeId) {
        let followers = self.sleep.followers.range(shards_of(node)).map(|(peer, _)| *peer);
        followers.collect::<Vec<_>>().into_iter().for_each(|peer| self.wake_followed_by(peer));
        let leaders = self.sleep.leaders.range(shards_of(node)).map(|(peer, _)| *peer);
        leaders.collect::<Vec<_>>().into_iter().for_each(|peer| self.wake_led_by(peer));
    }

    fn wake_followed_by(&mut self, peer: Peer) {
        let groups = self.sleep.followers.get(&peer).map(|it| it.set.groups());
        groups.into_iter().flatten().for_each(|group| self.wake(group));
    }

    fn wake_led_by(&mut self, peer: Peer) {
        let groups = self.sleep.leaders.get(&peer).map(|it| it.set.groups());
        groups.into_iter().flatten().for_each(|group| self.wake_if_led_by(peer, group));
        self.sleep.leaders.remove(&peer);
    }

    /// Wakes a group only if it sleeps in this peer's set. The group may have moved to another
    /// leader's set.
    fn wake_if_led_by(&mut self, peer: Peer, group: GroupId) {
        if self.sleep.leaders.get(&peer).is_some_and(|it| it.has_asleep(group)) {
            self.wake(group);
        }
    }

    /// Wakes the groups that are due, puts idle groups to sleep, and sends sleep heartbeats. Runs
    /// before the awake replicas are ticked.
    pub fn tick_sleep(&mut self, ticks: u128, turn: &mut Turn<'_, R>) {
        let own_shard = self.shard();
        let ticks = usize::from(ticks > 0 && !self.is_evicted(self.node));
        self.wake_due(ticks, turn);
        if !turn.is_heartbeat_tick() || ticks == 0 {
            return;
        }
        self.sleep
            .leaders
            .iter_mut()
            .for_each(|(peer, leader)| leader.respond(*peer, own_shard, turn));
        let idle = self.replicas.awake().filter(|replica| replica.is_quiet());
        let due = |it: &Replica<R>| Some((it.raft.group, self.may_sleep_until(it, turn)?));
        for (group, wake_at) in idle.filter_map(due).collect::<Vec<_>>() {
            self.fall_asleep(group, wake_at, turn);
        }
        self.sleep.prove(turn);
        self.sleep.send_heartbeats(own_shard, turn);
    }

    fn wake_due(&mut self, ticks: usize, turn: &mut Turn<'_, R>) {
        let is_silent = |contact: &mut LastContact| {
            // Groups that wake up count this tick themselves.
            let is_silent = contact.silent_ticks >= SILENT_TICKS;
            contact.silent_ticks += if is_silent { 0 } else { ticks };
            is_silent
        };

        let leaders = self.sleep.leaders.iter_mut();
        let silent = leaders.filter_map(|(peer, it)| is_silent(&mut it.contact).then_some(*peer));
        for peer in silent.collect::<Vec<_>>() {
            self.wake_led_by(peer);
        }

        let followers = self.sleep.followers.iter_mut();
        let lost = followers.filter_map(|(peer, it)| {
            (is_silent(&mut it.contact) || !self.peers.is_healthy(peer.0, turn.now))
                .then_some(*peer)
        });
        for peer in lost.collect::<Vec<_>>() {
            self.wake_followed_by(peer);
        }

        while let Some(&(at, group)) = self.sleep.wake_times.first()
            && at <= turn.now
        {
            self.wake(group);
        }

        if turn.is_disk_hung {
            // The disk hangs, so leaders stop sending heartbeats to let other nodes take over.
            self.wake_where(|_, replica| replica.raft.is_leader());
            self.sleep.followers.clear();
        }

        if self.sleep.clock_shifts != turn.clocks.shifts() {
            self.sleep.clock_shifts = turn.clocks.shifts();
            self.wake_where(|_, replica| replica.depends_on_clock());
        }
    }

    /// Returns until when a leader may sleep. Its group must match the view, and all members must
    /// be healthy.
    fn may_sleep_until(&self, replica: &Replica<R>, turn: &Turn<'_, R>) -> Option<Time> {
        let is_healthy = |node| node == self.node || self.peers.is_healthy(node, turn.now);
        let is_settled = self.is_settled(replica)
            && !self.dirty.contains(replica.raft.group)
            && replica.raft.configuration().members.iter().all(|member| is_healthy(member.node));
        is_settled.then(|| replica.may_sleep_until(turn)).flatten()
    }

    /// Whether a replica's group has the members that the view assigns, and is led by its primary.
    pub(super) fn is_settled(&self, replica: &Replica<R>) -> bool {
        self.view.as_ref().is_some_and(|view| {
            let primary = view.members(replica.raft.group).first().map(|it| it.replica);
            primary == replica.raft.leader() && !self.desired.is_unsettled(view, replica)
        })
    }

    fn fall_asleep(&mut self, group: GroupId, wake_at: Time, turn: &Turn<'_, R>) {
        let Some(replica) = self.replicas.get_mut(group) else { return };
        replica.sleep_as_leader();
        replica.raft.gate().note_asleep(&self.sleep.freshness, LED_SLOT, turn.now);
        for (node, heartbeat) in replica.heartbeats() {
            let contact = LastContact { silent_ticks: 0, until: turn.now };
            let new = || Follower { contact, ..Follower::default() };
            let shards = self.peers.last_heartbeat(node).map(|it| it.shards).unwrap_or_default();
            let follower = self.sleep.followers.entry((node, shards.of(group))).or_insert_with(new);
            follower.set.insert(&heartbeat, turn.now);
            follower.asleep.push(heartbeat);
        }
        self.replicas.set_asleep(group, true);
        self.sleep.led.insert(group, wake_at);
        self.sleep.wake_times.insert((wake_at, group));
    }

    /// Handles the heartbeat of the sleeping groups that a peer leads.
    pub fn sleep_heartbeat(&mut self, from: NodeId, beat: &SleepHeartbeat, turn: &mut Turn<'_, R>) {
        let peer = (from, beat.shards.leader);
        let shards = beat.shards;
        if !self.may_communicate(from) || shards.follower != self.shard() {
            return;
        }
        let Some(leader) = self.apply_set_changes(peer, beat, turn) else {
            self.wake_led_by(peer);
            let response = SleepResponse { sent: turn.now, echoed: beat.sent, awake: None, shards };
            let message = PeerMessage::SleepResponse(response);
            return turn.effects.push(Effect::Send { to: from, message });
        };
        // The leader's heartbeat interval may be shorter than this node's, so respond now if the
        // previous response is still pending.
        let is_overdue = leader.pending_response.replace(beat.sent).is_some();
        if beat.is_urgent || is_overdue {
            leader.respond(peer, shards.follower, turn);
        }
        if leader.set.hashes.is_empty() {
            self.sleep.leaders.remove(&peer);
        }
    }

    /// Applies the changes in a heartbeat to a peer's set. Returns that peer's state, or `None` if
    /// the checksum differs or no slot is free.
    fn apply_set_changes(
        &mut self,
        from: Peer,
        beat: &SleepHeartbeat,
        turn: &Turn<'_, R>,
    ) -> Option<&mut Leader> {
        if !self.sleep.leaders.contains_key(&from) {
            let used: BTreeSet<usize> = self.sleep.leaders.values().map(|it| it.slot).collect();
            let slot = (LED_SLOT + 1..SLOTS).find(|slot| !used.contains(slot))?;
            self.sleep.leaders.insert(from, Leader { slot, ..Leader::default() });
        }
        for group in beat.woken.iter().copied().chain(beat.asleep.iter().map(|it| it.group)) {
            self.wake_if_led_by(from, group);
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
            LastContact { silent_ticks: 0, until: turn.now + turn.settings.no_vote_period() };
        if beat.echoed < turn.now {
            self.sleep.freshness.note(leader.slot, beat.echoed);
        }
        Some(leader)
    }

    fn sleep_as_follower(
        &mut self,
        from: Peer,
        heartbeat: &GroupHeartbeat,
        sent: Time,
        turn: &Turn<'_, R>,
    ) {
        let group = heartbeat.group;
        self.wake(group);
        let Some(leader) = self.sleep.leaders.get_mut(&from) else { return };
        leader.set.insert(heartbeat, sent);
        let replica = self.replicas.get_mut(group).filter(|replica| {
            replica.raft.leader_node() == Some(from.0)
                && replica.is_idle()
                && !self.dirty.contains(group)
        });
        let gate =
            replica.and_then(|it| it.step_heartbeat(heartbeat, sent, turn).map(|_| it.raft.gate()));
        match gate {
            Some(gate) => {
                gate.note_asleep(&self.sleep.freshness, leader.slot, turn.now);
                leader.awake.remove(&group);
                self.replicas.set_asleep(group, true);
            }
            None => drop(leader.awake.insert(group)),
        }
    }

    /// Handles the response to a sleep heartbeat.
    pub fn sleep_response(
        &mut self,
        from: NodeId,
        response: SleepResponse,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.may_communicate(from) || response.shards.leader != self.shard() {
            return;
        }
        let peer = (from, response.shards.follower);
        let Some(awake) = response.awake else { return self.wake_followed_by(peer) };
        let Some(follower) = self.sleep.followers.get_mut(&peer) else { return };
        let until = turn.now + turn.settings.scaled(LIVENESS_WINDOW);
        follower.contact = LastContact { silent_ticks: 0, until };
        follower.confirmed = follower.confirmed.max(response.echoed.min(turn.now));
        if follower.unproven.len() < UNPROVEN_MAX {
            follower.unproven.push_back((response.sent, turn.now));
        }
        // Wake these groups first, because the proof does not apply to them.
        awake.into_iter().for_each(|group| self.wake(group));
        self.sleep.prove(turn);
    }
}

fn shards_of(node: NodeId) -> RangeInclusive<Peer> {
    (node, 0)..=(node, ShardId::MAX)
}

/// Returns a time just before this turn, which proves nothing for a group that falls asleep later
/// in the turn.
fn before_turn<R>(turn: &Turn<'_, R>) -> Time {
    turn.now - Duration::from_nanos(1)
}
