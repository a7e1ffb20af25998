//! What a node knows about time.
//!
//! - Durations are measured on the cluster's [timeline], which only monotonic clocks advance.
//! - Absolute times are translated by the cluster's wall time, which only a majority of the nodes'
//!   wall clocks can change ([`votes`]).
//! - A node that was paused with its clocks catches up, and its earlier readings are suspect ([`pauses`]).

mod own;
mod pauses;
mod peers;
mod published;
mod timeline;
mod votes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use placement::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::own::OwnClock;
pub use self::own::{ClockStep, StepOutcome};
pub use self::peers::ClockSample;
use self::peers::PeerClock;
pub use self::published::{PublishedTimeline, TimelineTag, TimelineTime};
pub(crate) use self::timeline::ClusterTime;
use self::timeline::Timeline;
pub use self::timeline::{TimeCheckpoint, TimelineId, TimelineSample};
use self::votes::Votes;
use crate::time::Time;

/// Clocks that differ by at most this much agree.
pub const JITTER_MS: u64 = 1000;
/// The time within which every live node sends a clock sample.
const ROUND: Duration = Duration::from_secs(2);
/// A leader of replicated partitions that knows no other clock is probably about to be deposed. It trusts
/// its own clock only after this time.
const ALONE_TIMEOUT: Duration = Duration::from_secs(10);
/// A node whose links are slow, or work in one direction only, then adopts a timeline from any sample.
const PRECISE_SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);
/// All clocks can jump together, and some effects of that cannot be undone, such as the end of a grace
/// period. The wall time therefore jumps forward only after this time.
const FORWARD_STEP_DELAY: Duration = Duration::from_secs(60);
/// The time has shifted when it has moved by more than this against the monotonic clock.
const SHIFT_MS: u64 = 250;
/// Every node may start a timeline when the whole cluster starts, but only the first few get used.
const OTHER_TIMELINES_MAX: usize = 64;

/// The cluster's wall time. The core writes it, and any thread can read it.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// The offset from the node's monotonic clock.
    ahead_ms: AtomicU64,
    timeline_ahead_ms: AtomicI64,
    is_compared: AtomicBool,
    skew_ms: AtomicI64,
    /// The time with which clients stamp their writes.
    pub timeline: PublishedTimeline,
}

impl ClusterClock {
    /// Returns the cluster's wall time, in Unix milliseconds.
    #[must_use]
    pub fn unix_ms(&self, now: Time) -> u64 {
        self.ahead_ms.load(Ordering::Relaxed).wrapping_add(now.as_nanos() / 1_000_000)
    }

    /// Returns how far the timeline is ahead of the wall time. It changes when the wall time steps.
    #[must_use]
    pub fn timeline_ahead_ms(&self) -> i64 {
        self.timeline_ahead_ms.load(Ordering::Relaxed)
    }

    /// Returns `false` after a start, until the node has learned the time from its peers.
    #[must_use]
    pub fn is_compared(&self) -> bool {
        self.is_compared.load(Ordering::Acquire)
    }

    /// Returns how far the local wall clock is ahead of the other nodes' clocks, unless it agrees with
    /// most of the clocks that the node reaches. Two clocks that differ both have a skew.
    #[must_use]
    pub fn skew_ms(&self) -> Option<i64> {
        let skew_ms = self.skew_ms.load(Ordering::Relaxed);
        (!votes::agree(skew_ms.into(), 0)).then_some(skew_ms)
    }

    pub(crate) fn publish(&self, clocks: &Clocks, now: Time) {
        let ahead_ms = clocks.wall_ms(now).wrapping_sub(now.as_nanos() / 1_000_000);
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        self.timeline_ahead_ms.store(clocks.offset_ms, Ordering::Relaxed);
        self.timeline.publish(clocks.agreed_time(now), now);
        self.skew_ms.store(clocks.own_skew_ms(now), Ordering::Relaxed);
        self.is_compared.store(clocks.certainty > Certainty::OwnClock, Ordering::Release);
    }
}

/// A node's place in its cluster, as far as time depends on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    pub node: NodeId,
    /// The number of nodes that are not evicted, including this node.
    pub members: usize,
    /// Whether the node knows its cluster. Until then it starts no timeline, which could displace the
    /// cluster's.
    pub has_view: bool,
    /// When the current ring was activated, in Unix milliseconds.
    pub ring_activated_ms: u64,
    /// Whether the node leads a partition, which shows that it reaches enough nodes to serve.
    pub is_leader: bool,
    /// Whether the replication factor is above one.
    pub is_replicated: bool,
}

/// The latest times in a node's replicas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoggedTimes {
    pub wall_ms: u64,
    /// On any timeline.
    pub timeline_ms: u64,
}

/// The node that has put a reading of the timeline into an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TimeSource {
    Local,
    /// A peer, whose entry has arrived at this reading of this node's timeline.
    Peer {
        node: NodeId,
        timeline: TimelineId,
        arrived_ms: u64,
    },
}

/// How well a node knows the cluster's wall time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Certainty {
    OwnClock,
    /// Peers have responded, but others may still change the result.
    Provisional,
    Settled,
}

/// The clocks of a cluster, as one node sees them.
///
/// Other machines' clocks are kept as offsets from the local monotonic clock, in fields named
/// `ahead_ms`.
#[derive(Clone, Debug)]
pub(crate) struct Clocks {
    own: OwnClock,
    peers: BTreeMap<NodeId, PeerClock>,
    /// The cluster's wall time.
    wall_ahead_ms: i128,
    /// How far the timeline is ahead of that.
    offset_ms: i64,
    certainty: Certainty,
    /// A wall time that has certainly passed, unless the clocks were ahead.
    recorded_ms: u64,
    /// The latest time that an earlier timeline is known to have reached.
    reached_ms: u64,
    /// Since when the node has known some peer's clock.
    in_contact_since: Option<Time>,
    /// Since when the node has led some partition.
    leading_since: Option<Time>,
    /// When the node first heard of a timeline.
    offered_since: Option<Time>,
    /// Whether the wall time may measure how long the cluster was stopped.
    is_wall_trusted: bool,
    timeline: Option<Timeline>,
    /// The last local time at which a majority of all nodes was not ahead of this node.
    confirmed_at: Option<Time>,
    /// The timelines that have met this node's, and have given way to it.
    other_timelines: BTreeMap<TimelineId, i128>,
    /// The last time that the node's previous process stored.
    checkpoint: Option<TimeCheckpoint>,
    /// The wall time and the timeline at the last shift.
    shifted_to: (i128, Option<(TimelineId, i128)>),
    shifts: u64,
}

impl Clocks {
    pub fn new(
        unix_ms: u64,
        logged: LoggedTimes,
        checkpoint: Option<TimeCheckpoint>,
        now: Time,
    ) -> Self {
        let wall_ahead_ms = ahead_of(unix_ms, now);
        Self {
            own: OwnClock::new(unix_ms, now),
            peers: BTreeMap::new(),
            wall_ahead_ms,
            offset_ms: 0,
            certainty: Certainty::OwnClock,
            recorded_ms: logged.wall_ms.max(checkpoint.map_or(0, |it| it.wall_ms)),
            reached_ms: logged.timeline_ms.max(checkpoint.map_or(0, |it| it.timeline_ms)),
            in_contact_since: None,
            leading_since: None,
            offered_since: None,
            is_wall_trusted: false,
            timeline: None,
            confirmed_at: None,
            other_timelines: BTreeMap::new(),
            checkpoint,
            shifted_to: (wall_ahead_ms, None),
            shifts: 0,
        }
    }

    /// Records a reading of the local wall clock. Returns whether the clock's vote has jumped.
    pub fn record_wall_clock(&mut self, unix_ms: u64, now: Time) -> bool {
        let is_correction = votes::agree(ahead_of(unix_ms, now), self.wall_ahead_ms);
        let before_ms = self.own_ms(now);
        self.own.record(unix_ms, is_correction, now);
        !votes::agree(self.own_ms(now).into(), before_ms.into())
    }

    /// Builds the clock sample for a heartbeat to `to`.
    pub fn sample_for(&self, to: NodeId, now: Time) -> ClockSample {
        let (echoed, held) = self.peers.get(&to).map(|peer| peer.echo(now)).unwrap_or_default();
        ClockSample {
            unix_ms: self.own_ms(now),
            sent: now,
            echoed,
            held_ns: u64::try_from(held.as_nanos()).unwrap_or(u64::MAX),
            timeline: self.timeline.as_ref().map(|timeline| timeline.sample(now)),
        }
    }

    /// Records the clock sample in a peer's heartbeat. Returns whether the peer has just started, and
    /// so waits for a heartbeat.
    pub fn record_sample(&mut self, from: NodeId, sample: &ClockSample, now: Time) -> bool {
        if sample.sent == Time::ZERO {
            return false;
        }

        let own_ms = self.own_ms(now);
        let peer = self.peers.entry(from).or_default();
        let has_started = peer.has_started(sample, now);
        let round_trip = peer.record(sample, own_ms, now);

        if let Some(theirs) = &sample.timeline {
            if let Some(own) = self.timeline.as_ref().filter(|own| own.id() == theirs.id) {
                peer.compare(sample, reading_at(own.ahead_ms(), now), round_trip.is_some());
            }

            let waited = now.since(*self.offered_since.get_or_insert(now));
            let is_overdue = self.timeline.is_none() && waited >= PRECISE_SAMPLE_TIMEOUT;
            self.meet(theirs, round_trip.or(is_overdue.then_some(Duration::ZERO)), now);
        }
        has_started
    }

    /// Compares a peer's timeline with this node's. Without a round trip, the sample may be old.
    fn meet(&mut self, theirs: &TimelineSample, round_trip: Option<Duration>, now: Time) {
        let received = Timeline::received(theirs, round_trip.unwrap_or_default(), now);
        let loser = match &mut self.timeline {
            Some(own) if own.id() == theirs.id => {
                own.merge_offset(theirs, now);
                None
            }
            Some(_) if round_trip.is_none() => None,
            Some(own) if own.id() < theirs.id => Some(received),
            None if round_trip.is_none() => {
                self.wall_ahead_ms = received.wall_ahead_ms();
                self.offset_ms = received.offset_ms();
                self.certainty = Certainty::Provisional;
                None
            }
            Some(_) | None => {
                // The next tick compares the new time with the wall clocks.
                self.certainty = Certainty::Provisional;
                self.timeline.replace(received)
            }
        };

        if let Some(loser) = loser {
            self.other_timelines.insert(loser.id(), loser.ahead_ms());
            if self.other_timelines.len() > OTHER_TIMELINES_MAX {
                self.other_timelines.pop_last();
            }
        }
    }

    /// Forgets the peers that have left the cluster.
    pub fn retain_peers(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|node, _| is_member(*node));
    }

    /// Brings the time in line with the peers'. Returns whether they should hear of it immediately.
    pub fn tick(&mut self, standing: Standing, now: Time) -> bool {
        let since = |holds: bool, since: Option<Time>| holds.then(|| since.unwrap_or(now));
        self.leading_since = since(standing.is_leader, self.leading_since);
        let is_in_contact = self.peer_walls(now).next().is_some();
        self.in_contact_since = since(is_in_contact, self.in_contact_since);
        self.recorded_ms = self.recorded_ms.max(standing.ring_activated_ms);

        let mut has_news = self.follow_peers(standing.members / 2 + 1, now);

        let own_ahead_ms = ahead_of(self.own_ms(now), now);
        let clocks = self.peer_walls(now).chain([own_ahead_ms]).collect();
        let votes = Votes::new(clocks, standing.members);

        if !standing.has_view {
            self.wall_ahead_ms = own_ahead_ms;
            self.certainty = Certainty::Provisional;
        } else if self.timeline.is_none() && !self.hears_of_timeline(now) {
            self.follow_votes(standing, &votes, now);
            has_news = self.start_timeline_if_due(standing, &votes, now);
        }

        if let Some(timeline) = &mut self.timeline {
            has_news |= timeline.follow_votes(&votes, now);
            self.wall_ahead_ms = timeline.wall_ahead_ms();
            self.offset_ms = timeline.offset_ms();
            self.certainty = Certainty::Settled;
        }

        self.is_wall_trusted = votes.confirm(self.wall_ahead_ms);
        self.note_shift();
        has_news
    }

    /// Brings the timeline in line with the peers'. Returns whether this node had to catch up.
    fn follow_peers(&mut self, majority: usize, now: Time) -> bool {
        let Some(timeline) = &mut self.timeline else { return false };

        let confirmations = self.peers.values().filter_map(PeerClock::confirms_at);
        let mut confirmations: Vec<Time> = confirmations.chain([now]).collect();
        confirmations.sort_unstable();
        let confirmed_at = confirmations.into_iter().nth_back(majority - 1);
        if let Some(at) = confirmed_at.filter(|_| confirmed_at > self.confirmed_at) {
            self.confirmed_at = confirmed_at;
            timeline.confirm(at);
        }

        let id = timeline.id();
        let times = self.peers.values().filter_map(|peer| peer.time_on(id, now));
        let has_lagged = timeline.follow_peers(times, majority, now);
        if has_lagged {
            self.peers.values_mut().for_each(|peer| peer.forget_measurements(now));
        }
        has_lagged
    }

    /// Updates the wall time of a node without a timeline.
    fn follow_votes(&mut self, standing: Standing, votes: &Votes, now: Time) {
        if self.certainty == Certainty::Settled {
            self.wall_ahead_ms = votes.correct(self.wall_ahead_ms);
            return;
        }

        self.wall_ahead_ms = votes.first_guess(ahead_of(self.recorded_ms, now));
        if votes.are_complete() || votes.are_decisive() || self.has_waited(standing, now) {
            self.certainty = Certainty::Settled;
        } else if votes.have_majority() {
            self.certainty = Certainty::Provisional;
        }
    }

    /// Starts a timeline if no node is left that could have one. A node that cannot reach all its
    /// peers waits until it has to serve.
    fn start_timeline_if_due(&mut self, standing: Standing, votes: &Votes, now: Time) -> bool {
        let is_needed = standing.is_leader && self.has_waited(standing, now);
        let is_due = votes.are_complete() || is_needed;
        if is_due {
            let id = TimelineId {
                started_ms: self.wall_ms(now).max(self.recorded_ms).max(self.reached_ms),
                nonce: xxh3_64_with_seed(&standing.node.as_u128().to_le_bytes(), now.as_nanos()),
            };
            self.timeline = Some(Timeline::start(id, self.wall_ahead_ms, now));
        }
        is_due
    }

    /// Returns whether the peers that are still missing must be down or cut off.
    fn has_waited(&self, standing: Standing, now: Time) -> bool {
        let has_lasted = |since: Option<Time>, time| since.is_some_and(|it| now.since(it) >= time);
        let alone_for = if standing.is_replicated { ALONE_TIMEOUT } else { ROUND };
        has_lasted(self.in_contact_since, ROUND) || has_lasted(self.leading_since, alone_for)
    }

    fn hears_of_timeline(&self, now: Time) -> bool {
        self.peers.values().any(|peer| peer.has_timeline(now))
    }

    fn peer_walls(&self, now: Time) -> impl Iterator<Item = i128> {
        self.peers.values().filter_map(move |peer| peer.wall_ahead_ms(now))
    }

    fn note_shift(&mut self) {
        let timeline = self.timeline.as_ref().map(|it| (it.id(), it.ahead_ms()));
        let (wall_before_ms, timeline_before) = self.shifted_to;
        let has_timeline_shifted = match (timeline, timeline_before) {
            (Some(it), Some(before)) => {
                it.0 != before.0 || it.1.abs_diff(before.1) > SHIFT_MS.into()
            }
            (it, before) => it != before,
        };
        if has_timeline_shifted || self.wall_ahead_ms.abs_diff(wall_before_ms) > SHIFT_MS.into() {
            self.shifted_to = (self.wall_ahead_ms, timeline);
            self.shifts += 1;
        }
    }

    /// Returns how many times the cluster's time has moved against the local monotonic clock.
    pub fn shifts(&self) -> u64 {
        self.shifts
    }

    /// Returns the local wall clock, as it counts in a vote. A timeline holds back forward steps itself.
    pub fn own_ms(&self, now: Time) -> u64 {
        if self.timeline.is_some() { self.own.raw_unix_ms(now) } else { self.own.unix_ms(now) }
    }

    /// Returns the cluster's wall time, which is a guess until [`Clocks::is_settled`].
    pub fn wall_ms(&self, now: Time) -> u64 {
        reading_at(self.wall_ahead_ms, now)
    }

    pub fn is_settled(&self) -> bool {
        self.certainty == Certainty::Settled
    }

    /// Returns the cluster's time, for a partition that has last followed the timeline `followed`.
    pub fn cluster_time(&self, followed: Option<TimelineId>, now: Time) -> Option<ClusterTime> {
        let timeline = self.timeline.as_ref().filter(|_| self.is_settled())?;
        let followed_ahead_ms = followed.and_then(|id| self.other_timelines.get(&id));
        Some(ClusterTime {
            timeline: timeline.id(),
            timeline_ms: reading_at(timeline.ahead_ms(), now),
            wall_ms: reading_at(timeline.wall_ahead_ms(), now),
            followed_ms: followed_ahead_ms.map(|ahead_ms| reading_at(*ahead_ms, now)),
            stopped_after: self.checkpoint.filter(|it| Some(it.timeline) == followed),
            is_wall_trusted: self.is_wall_trusted,
        })
    }

    /// Returns whether a majority of all nodes has shown that this node did not lag, at a time after `at`.
    pub fn is_confirmed_after(&self, at: Time) -> bool {
        self.confirmed_at > Some(at)
    }

    /// Returns the source of an entry that arrives now.
    pub fn peer_source(&self, node: NodeId, now: Time) -> Option<TimeSource> {
        let timeline = self.timeline.as_ref()?;
        let arrived_ms = reading_at(timeline.ahead_ms(), now);
        Some(TimeSource::Peer { node, timeline: timeline.id(), arrived_ms })
    }

    /// Returns by how much a reading of the current timeline has lagged, if its node may have been paused.
    /// This node has first seen the reading at `seen_at`.
    pub fn lag_ms(&self, reading_ms: u64, source: TimeSource, seen_at: Time) -> Option<u64> {
        let own = self.timeline.as_ref()?;
        match source {
            TimeSource::Local => {
                let lag_ms = reading_at(own.ahead_ms(), seen_at).saturating_sub(reading_ms);
                (lag_ms > SHIFT_MS && own.may_have_lagged(reading_ms)).then_some(lag_ms)
            }
            TimeSource::Peer { node, timeline, arrived_ms } => {
                // This includes the entry's way here, so it gets a larger tolerance.
                let lag_ms = arrived_ms.saturating_sub(reading_ms);
                let is_late = lag_ms > JITTER_MS && timeline == own.id();
                (is_late && self.peers.get(&node)?.may_have_lagged(timeline, reading_ms))
                    .then_some(lag_ms)
            }
        }
    }

    /// Returns the time to store for the node's next process.
    pub fn checkpoint(&self, now: Time) -> Option<TimeCheckpoint> {
        let timeline = self.timeline.as_ref().filter(|_| self.is_settled())?;
        Some(timeline.checkpoint(now))
    }

    /// Returns the last time that the node's previous process stored.
    pub fn previous_checkpoint(&self) -> Option<TimeCheckpoint> {
        self.checkpoint
    }

    pub fn timeline_id(&self) -> Option<TimelineId> {
        self.timeline.as_ref().map(Timeline::id)
    }

    /// Returns the time on the timeline, unless that is new and may still give way to a peer's.
    fn agreed_time(&self, now: Time) -> Option<TimelineTime> {
        let ClusterTime { timeline, timeline_ms, .. } = self.cluster_time(None, now)?;
        let is_new = timeline_ms.abs_diff(timeline.started_ms) < millis(ROUND);
        let mut live = self.peers.values().filter(|peer| peer.wall_ahead_ms(now).is_some());
        let is_agreed = !is_new || live.all(|peer| peer.time_on(timeline, now).is_some());
        is_agreed
            .then(|| TimelineTime { timeline: TimelineTag::of(timeline), time_ms: timeline_ms })
    }

    fn own_skew_ms(&self, now: Time) -> i64 {
        let own_ms = ahead_of(self.own.raw_unix_ms(now), now);
        let skew_ms = votes::skew_ms(own_ms, self.peer_walls(now));
        i64::try_from(skew_ms).unwrap_or(i64::MAX)
    }

    /// Returns the last step of the local wall clock, if it was recent.
    pub fn last_step(&self, now: Time) -> Option<ClockStep> {
        self.own.last_step(now)
    }

    /// Returns the live peer with the longest round trip.
    pub fn slowest_link(&self, now: Time) -> Option<(NodeId, Duration)> {
        self.round_trips(now).max_by_key(|(_, round_trip)| *round_trip)
    }

    /// Returns the current round trip to each live peer.
    pub fn round_trips(&self, now: Time) -> impl Iterator<Item = (NodeId, Duration)> {
        self.peers.iter().filter_map(move |(node, peer)| Some((*node, peer.round_trip(now)?)))
    }
}

/// Returns how far a clock that shows `reading_ms` is ahead of the monotonic clock.
fn ahead_of(reading_ms: u64, now: Time) -> i128 {
    i128::from(reading_ms) - i128::from(now.as_nanos() / 1_000_000)
}

/// The inverse of [`ahead_of`].
fn reading_at(ahead_ms: i128, now: Time) -> u64 {
    let reading_ms = ahead_ms + i128::from(now.as_nanos() / 1_000_000);
    u64::try_from(reading_ms.max(0)).unwrap_or(u64::MAX)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
