//! Cluster time: the median of several nodes' wall clocks, so that one wrong clock has no effect.
//!
//! Offsets are measured as in NTP. Each node heartbeat echoes the send time of the receiver's last
//! heartbeat, with the time that the sender held it. From these the receiver computes the round
//! trip, and the sender's wall clock to within half of the round trip.
//!
//! All clocks can be wrong together, and an expired key cannot be brought back. A forward step is
//! therefore accepted only after it has lasted a minute.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::message::ClockSample;
use crate::time::Time;

/// A sample whose round trip exceeds the link's by more than this was delayed by a pause. It is
/// ignored, unless it is the peer's first.
const DELAY_MAX: Duration = Duration::from_millis(200);
/// A link's round trip is the minimum of this many samples.
const ROUND_TRIPS: usize = 8;
/// A clock that jumps by more than this between two readings has stepped.
const STEP_MS: u64 = 2000;
/// How long a forward step must last before it is accepted.
const STEP_ACCEPTED_AFTER: Duration = Duration::from_secs(60);
/// How long a step stays in the node's report.
const STEP_REPORTED_FOR: Duration = Duration::from_secs(3600);

/// A clock has shifted when its offset has changed by more than this since its last shift.
const SHIFT_MS: u128 = 250;

/// The time within which every live node sends a clock sample.
const ROUND: Duration = Duration::from_secs(2);
/// After this much silence, a peer's clock no longer outvotes those of live nodes.
const STALE_AFTER: Duration = Duration::from_secs(10);
/// The maximum difference between correct clocks.
const BEHIND_MS: i128 = 1000;

/// The cluster time: the median wall clock of group 0's voters. The core writes it, and any thread
/// can read it.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// The offset from the node's monotonic clock.
    ahead_ms: AtomicU64,
}

impl ClusterClock {
    /// Returns the cluster time, in unix milliseconds.
    #[must_use]
    pub fn unix_ms(&self, now: Time) -> u64 {
        self.ahead_ms.load(Ordering::Relaxed).saturating_add(now.as_nanos() / 1_000_000)
    }

    pub(crate) fn set(&self, unix_ms: u64, now: Time) {
        let ahead_ms = unix_ms.saturating_sub(now.as_nanos() / 1_000_000);
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }
}

/// A sudden jump of a wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStep {
    /// The size of the step; negative if the clock went backward.
    pub by_ms: i64,
    pub outcome: StepOutcome,
}

/// How the node handled a [`ClockStep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepOutcome {
    /// The step has not lasted long enough to be accepted.
    Pending,
    /// The clock returned before the step was accepted.
    Ignored,
    /// The node uses the new time.
    Accepted,
}

/// The wall clocks of a cluster, as one node sees them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clocks {
    /// The last accepted reading of the local wall clock, and its monotonic time.
    own: (u64, Time),
    /// The last step of the local wall clock, and when it was first seen.
    step: Option<(ClockStep, Time)>,
    others: BTreeMap<NodeId, PeerClock>,
    /// When the first sample was received or, until then, when the first sample was sent.
    sampling_since: Option<Time>,
    /// The local wall clock's offset from the monotonic clock at its last shift.
    shifted_to_ms: Option<i128>,
    shifts: u64,
}

#[derive(Clone, Debug, Default)]
struct PeerClock {
    /// The peer's last heartbeat: its send time on the peer's clock, and its arrival time on the
    /// local clock.
    last: Option<(Time, Time)>,
    /// The offset of the peer's wall clock from the local monotonic clock.
    ahead_ms: Option<i128>,
    shifted_to_ms: Option<i128>,
    round_trips: VecDeque<Duration>,
    has_departed: bool,
}

impl PeerClock {
    /// Returns the peer's wall clock, extrapolated from its last sample.
    fn wall_ms(&self, now: Time) -> Option<i128> {
        self.ahead_ms.map(|ahead_ms| ahead_ms + monotonic_ms(now))
    }

    /// Returns whether the peer is a member whose clock is known and whose heartbeats arrive.
    fn is_live(&self, now: Time) -> bool {
        let is_recent = self.last.is_some_and(|(_, received)| now.since(received) < STALE_AFTER);
        is_recent && self.ahead_ms.is_some() && !self.has_departed
    }
}

impl Clocks {
    pub fn new(unix_ms: u64, now: Time) -> Self {
        Self { own: (unix_ms, now), ..Self::default() }
    }

    /// Records a reading of the local wall clock. Returns whether a step was accepted.
    pub fn record_wall_clock(&mut self, unix_ms: u64, now: Time) -> bool {
        let by_ms = unix_ms.checked_signed_diff(self.own_ms(now)).unwrap_or(i64::MAX);
        let is_step = by_ms.unsigned_abs() > STEP_MS;
        let near = |other_ms: i64| other_ms.abs_diff(by_ms) <= STEP_MS;

        let (outcome, since) = match self.step {
            Some((step, since)) if step.outcome == StepOutcome::Pending && !is_step => {
                self.step = Some((ClockStep { outcome: StepOutcome::Ignored, ..step }, since));
                (StepOutcome::Accepted, now)
            }
            _ if !is_step || by_ms < 0 => (StepOutcome::Accepted, now),
            Some((step, since)) if step.outcome == StepOutcome::Pending && near(step.by_ms) => {
                if now.since(since) < STEP_ACCEPTED_AFTER {
                    // Only the step is held back. The monotonic clock alone would drift.
                    let drift_ms = by_ms - step.by_ms;
                    self.set_own(self.own_ms(now).saturating_add_signed(drift_ms), now);
                    return false;
                }
                (StepOutcome::Accepted, since)
            }
            // The clock is undoing a brief backward step.
            Some((step, since))
                if near(step.by_ms.saturating_neg()) && now.since(since) < STEP_ACCEPTED_AFTER =>
            {
                (StepOutcome::Accepted, now)
            }
            _ => (StepOutcome::Pending, now),
        };

        if is_step {
            self.step = Some((ClockStep { by_ms, outcome }, since));
        }
        if outcome == StepOutcome::Accepted {
            self.set_own(unix_ms, now);
        }
        is_step && outcome == StepOutcome::Accepted
    }

    fn set_own(&mut self, unix_ms: u64, now: Time) {
        self.own = (unix_ms, now);
        let ahead_ms = i128::from(unix_ms) - monotonic_ms(now);
        self.shifts += u64::from(note_shift(&mut self.shifted_to_ms, ahead_ms));
    }

    /// Returns how many times any clock has been set, has drifted or was sampled for the first
    /// time.
    pub fn shifts(&self) -> u64 {
        self.shifts
    }

    /// Returns the last step of the local wall clock, if it was recent.
    pub fn last_step(&self, now: Time) -> Option<ClockStep> {
        self.step.filter(|(_, since)| now.since(*since) < STEP_REPORTED_FOR).map(|(step, _)| step)
    }

    /// Returns the live peer with the longest round trip.
    pub fn slowest_link(&self, now: Time) -> Option<(NodeId, Duration)> {
        self.round_trips(now).max_by_key(|(_, round_trip)| *round_trip)
    }

    /// Returns the current round trip to each live peer.
    pub fn round_trips(&self, now: Time) -> impl Iterator<Item = (NodeId, Duration)> {
        let measured = self.others.iter().filter(move |(_, other)| {
            other.round_trips.len() == ROUND_TRIPS
                && other.last.is_some_and(|(_, received)| now.since(received) < ROUND)
        });
        measured.filter_map(|(node, it)| Some((*node, *it.round_trips.iter().min()?)))
    }

    /// Returns the local wall clock, excluding any step that is still pending.
    pub fn own_ms(&self, now: Time) -> u64 {
        let (unix_ms, read) = self.own;
        unix_ms.saturating_add(millis(now.since(read)))
    }

    /// Builds the clock sample for a heartbeat to `to`.
    pub fn sample_for(&mut self, to: NodeId, now: Time) -> ClockSample {
        self.sampling_since.get_or_insert(now);
        let last = self.others.get(&to).and_then(|other| other.last);
        let (echoed, received) = last.unwrap_or((Time::ZERO, now));
        let held_ns = u64::try_from(now.since(received).as_nanos()).unwrap_or(u64::MAX);
        ClockSample { unix_ms: self.own_ms(now), sent: now, echoed, held_ns }
    }

    /// Records the clock sample in a peer's heartbeat.
    pub fn record_sample(&mut self, from: NodeId, sample: &ClockSample, now: Time) {
        if sample.sent == Time::ZERO {
            return;
        }
        if self.others.is_empty() {
            self.sampling_since = Some(now);
        }

        let own_ms = self.own_ms(now);
        let other = self.others.entry(from).or_default();
        other.last = Some((sample.sent, now));
        // An echoed time in the future was sent by an earlier process of this node.
        if sample.echoed == Time::ZERO || sample.echoed > now {
            return;
        }

        let round_trip =
            now.since(sample.echoed).saturating_sub(Duration::from_nanos(sample.held_ns));
        other.round_trips.truncate(ROUND_TRIPS - 1);
        let usual = other.round_trips.iter().min().copied().unwrap_or_default();
        other.round_trips.push_front(round_trip);

        if round_trip <= usual + DELAY_MAX || other.ahead_ms.is_none() {
            let arrival_ms = time_at_arrival(sample.unix_ms, round_trip, own_ms);
            let ahead_ms = arrival_ms - monotonic_ms(now);
            self.shifts += u64::from(note_shift(&mut other.shifted_to_ms, ahead_ms));
            let is_first = other.ahead_ms.replace(ahead_ms).is_none();
            if is_first {
                self.check_start_against_peers(now);
            }
        }
    }

    /// Records which peers have left the cluster.
    pub fn mark_departed(&mut self, has_departed: impl Fn(NodeId) -> bool) {
        for (node, other) in &mut self.others {
            other.has_departed = has_departed(*node);
        }
    }

    /// Detects that this node started while its clock was stepped forward. If the first two peers
    /// are both behind the local clock, the difference becomes a pending step, which is accepted
    /// only after a minute.
    fn check_start_against_peers(&mut self, now: Time) {
        let peers: Vec<i128> = self.others.values().filter_map(|other| other.ahead_ms).collect();
        let [one, other] = peers[..] else { return };
        let Ok(latest_ms) = u64::try_from(one.max(other) + monotonic_ms(now)) else { return };
        let by_ms = self.own_ms(now).saturating_sub(latest_ms);
        if by_ms > STEP_MS && self.step.is_none() {
            let by_ms = i64::try_from(by_ms).unwrap_or(i64::MAX);
            self.step = Some((ClockStep { by_ms, outcome: StepOutcome::Pending }, now));
            self.set_own(latest_ms, now);
        }
    }

    /// Returns the median wall clock of `nodes`, or `None` if too few clocks are known for a
    /// majority of them.
    ///
    /// If one of `nodes` was never sampled, or if there are fewer than three, the median is taken
    /// over all known clocks, once the peers have had time to respond.
    ///
    /// With an even number of clocks, the earlier of the two middle values is used, unless it is
    /// more than `BEHIND_MS` behind `before_ms`, the previously known time.
    pub fn median_ms(
        &self,
        local: NodeId,
        nodes: impl IntoIterator<Item = NodeId>,
        before_ms: u64,
        now: Time,
    ) -> Option<u64> {
        let own = i128::from(self.own_ms(now));
        let clock = |node: NodeId| match node == local {
            true => Some(own),
            false => self.vote_ms(self.others.get(&node)?, now),
        };

        let mut all = 0;
        let nodes = nodes.into_iter().inspect(|_| all += 1);
        let mut known: Vec<i128> = nodes.filter_map(clock).collect();
        // With only one or two clocks, a wrong clock cannot be outvoted.
        if known.len() < all || all < 3 {
            if self.sampling_since.is_some_and(|sampling_since| now.since(sampling_since) < ROUND) {
                return None;
            }

            let votes = self.others.values().filter_map(|other| self.vote_ms(other, now));
            known = votes.chain([own]).collect();
        }

        if known.len() <= all / 2 {
            return None;
        }

        known.sort_unstable();
        let earlier = known[(known.len() - 1) / 2];
        let later = known[known.len() / 2];
        let is_behind = earlier + BEHIND_MS < i128::from(before_ms);
        let median = if is_behind { later } else { earlier };
        Some(u64::try_from(median.max(0)).unwrap_or(u64::MAX))
    }

    /// Returns the time that a peer contributes to a median.
    ///
    /// An extrapolated clock drifts, so a departed or long-silent peer only supports the nearest live
    /// clock. A node without live peers has to rely on the silent ones.
    fn vote_ms(&self, peer: &PeerClock, now: Time) -> Option<i128> {
        let peer_ms = peer.wall_ms(now)?;
        if peer.is_live(now) {
            return Some(peer_ms);
        }

        let is_alone = !self.others.values().any(|other| other.is_live(now));
        let is_trusted =
            |other: &&PeerClock| other.is_live(now) || (is_alone && !other.has_departed);
        let trusted =
            self.others.values().filter(is_trusted).filter_map(|other| other.wall_ms(now));

        let own_ms = i128::from(self.own_ms(now));
        trusted.chain([own_ms]).min_by_key(|trusted_ms| trusted_ms.abs_diff(peer_ms))
    }

    /// Returns the latest time on any known clock, including the local clock.
    pub fn latest_ms(&self, now: Time) -> u64 {
        let others = self.others.values().filter_map(|other| other.ahead_ms).max();
        let latest = others.and_then(|ahead| u64::try_from(ahead + monotonic_ms(now)).ok());
        self.own_ms(now).max(latest.unwrap_or(0))
    }
}

/// Estimates what a peer's wall clock shows when its sample arrives.
///
/// A long round trip is usually a delay in one direction, so its midpoint would make a correct clock
/// look wrong. Such a sample counts against the local clock only if no delay can explain it.
fn time_at_arrival(sent_ms: u64, round_trip: Duration, own_ms: u64) -> i128 {
    let own_ms = i128::from(own_ms);
    let earliest_ms = i128::from(sent_ms);
    let latest_ms = earliest_ms + i128::from(millis(round_trip));
    let nearest_ms = own_ms.clamp(earliest_ms, latest_ms);

    let is_imprecise = latest_ms - earliest_ms > BEHIND_MS;
    let may_agree = (own_ms - nearest_ms).abs() <= BEHIND_MS;
    if is_imprecise && may_agree { nearest_ms } else { earliest_ms.midpoint(latest_ms) }
}

fn note_shift(shifted_to_ms: &mut Option<i128>, ahead_ms: i128) -> bool {
    let has_shifted = shifted_to_ms.is_none_or(|before| before.abs_diff(ahead_ms) > SHIFT_MS);
    if has_shifted {
        *shifted_to_ms = Some(ahead_ms);
    }
    has_shifted
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn monotonic_ms(now: Time) -> i128 {
    i128::from(now.as_nanos() / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOON: u64 = 1_800_000_000_000;

    fn node(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    /// Builds nodes with the given wall clock errors and unrelated monotonic clocks, and exchanges
    /// a few heartbeats that take 3 ms each way.
    fn cluster(errors_ms: &[i64]) -> (Vec<Clocks>, impl Fn(usize, u64) -> Time) {
        let at = |index: usize, millis: u64| {
            Time::from_nanos((1_000_000 * (index as u64 + 1) + millis) * 1_000_000)
        };
        let wall =
            |index: usize, millis: u64| (NOON + millis).saturating_add_signed(errors_ms[index]);
        let mut clocks: Vec<Clocks> =
            (0..errors_ms.len()).map(|it| Clocks::new(wall(it, 0), at(it, 0))).collect();
        for beat in 1..4 {
            for from in 0..clocks.len() {
                for to in (0..clocks.len()).filter(|to| *to != from) {
                    let sent = beat * 500 + from as u64 * 100;
                    let sample = clocks[from].sample_for(node(to as u128), at(from, sent));
                    clocks[to].record_sample(node(from as u128), &sample, at(to, sent + 3));
                }
            }
        }
        (clocks, at)
    }

    fn median(clocks: &[Clocks], local: usize, of: &[u128], now: Time) -> u64 {
        let of = of.iter().copied().map(node);
        clocks[local].median_ms(node(local as u128), of, 0, now).expect("most are known")
    }

    #[test]
    fn one_wrong_clock_has_no_effect_on_any_node() {
        for (errors, wrong) in [([HOUR_MS as i64, 0, 0], 0), ([0, 0, -(HOUR_MS as i64)], 2)] {
            let (clocks, at) = cluster(&errors);
            for local in 0..3 {
                let cluster_ms = median(&clocks, local, &[0, 1, 2], at(local, 2000));
                assert!(
                    cluster_ms.abs_diff(NOON + 2000) <= 1,
                    "{local}, {wrong} is wrong: {cluster_ms}"
                );
            }
        }
    }

    #[test]
    fn a_delayed_first_heartbeat_does_not_help_a_wrong_clock() {
        let at = |millis: u64| Time::from_nanos(1 + millis * 1_000_000);
        let sample = |unix_ms, echoed| ClockSample { unix_ms, sent: at(0), echoed, held_ns: 0 };
        let now = at(6000);

        // The delay is on the way from the peer, or on the way to it.
        for (sent_ms, wrong_ms) in [(NOON, NOON - HOUR_MS), (NOON + 6000, NOON + HOUR_MS)] {
            let mut clocks = Clocks::new(NOON, at(0));
            clocks.record_sample(node(1), &sample(sent_ms, at(0)), now);
            clocks.record_sample(node(2), &sample(wrong_ms, now), now);

            assert_eq!(clocks.last_step(now), None);
            assert_eq!(median(&[clocks], 0, &[0, 1, 2], now), NOON + 6000);
        }
    }

    #[test]
    fn silent_nodes_do_not_outvote_two_live_nodes() {
        let (mut clocks, at) = cluster(&[0, 0, 1700, 1700, 1700]);
        let later = at(0, 30_000);
        clocks[0].others.get_mut(&node(1)).unwrap().last = Some((later, later));
        assert!(median(&clocks, 0, &[0, 1], later).abs_diff(NOON + 30_000) <= 1);
    }

    #[test]
    fn a_drifted_clock_between_a_wrong_and_a_correct_one_is_not_the_median() {
        let (mut clocks, at) = cluster(&[0, -(HOUR_MS as i64), -1700]);
        let later = at(0, 30_000);
        clocks[0].others.get_mut(&node(1)).unwrap().last = Some((later, later));

        for voters in [&[0, 1, 2][..], &[0, 1]] {
            assert_eq!(median(&clocks, 0, voters, later), NOON + 30_000, "{voters:?}");
        }
    }

    #[test]
    fn departed_nodes_only_break_ties() {
        for errors in [[0, 0, 1700, 1700, 1700], [0, -1700, 0, 0, 0]] {
            let (mut clocks, at) = cluster(&errors);
            clocks[0].mark_departed(|it| it > node(1));
            assert!(median(&clocks, 0, &[0, 1], at(0, 5000)).abs_diff(NOON + 5000) <= 1);
        }
    }

    #[test]
    fn the_earlier_of_two_clocks_wins_and_a_silent_clock_is_extrapolated() {
        let (clocks, at) = cluster(&[60_000, 0]);
        for local in 0..2 {
            let cluster_ms = median(&clocks, local, &[0, 1], at(local, 90_000));
            assert!(cluster_ms.abs_diff(NOON + 90_000) <= 1, "{local}: {cluster_ms}");
        }
    }

    #[test]
    fn the_time_is_unknown_without_a_majority_of_clocks() {
        let now = Time::from_nanos(5);
        let mut alone = Clocks::new(NOON, now);
        let cluster_ms = |clocks: &Clocks, of: &[u128], now| {
            clocks.median_ms(node(0), of.iter().copied().map(node), 0, now)
        };
        assert_eq!(cluster_ms(&alone, &[0], now), Some(NOON));
        assert_eq!(cluster_ms(&alone, &[0, 1], now), None);
        assert_eq!(cluster_ms(&alone, &[0, 1, 2], now), None);
        let _ = alone.sample_for(node(3), now);
        assert_eq!(cluster_ms(&alone, &[0], now), None, "the peer has not responded yet");
        assert_eq!(cluster_ms(&alone, &[0], now + ROUND), Some(NOON + 2000));
    }

    #[test]
    fn other_nodes_replace_a_voter_that_was_never_sampled() {
        let (clocks, at) = cluster(&[-(HOUR_MS as i64), 0, 0]);
        for local in 0..2 {
            let cluster_ms = median(&clocks, local, &[0, 1, 7], at(local, 3000));
            assert!(cluster_ms.abs_diff(NOON + 3000) <= 1, "{cluster_ms}");
        }
    }

    #[test]
    fn a_clock_behind_the_known_time_does_not_hold_it_back() {
        let (clocks, at) = cluster(&[-(HOUR_MS as i64), 0]);
        for (local, own) in clocks.iter().enumerate() {
            let of = [0, 1, 2].map(node);
            let cluster_ms =
                |millis| own.median_ms(node(local as u128), of, NOON + 1500, at(local, millis));
            assert_eq!(cluster_ms(1500), None, "the third node may still respond");
            let cluster_ms = cluster_ms(3000).expect("two of three are known");
            assert!(cluster_ms.abs_diff(NOON + 3000) <= 1, "{cluster_ms}");
        }
    }

    #[test]
    fn a_backward_step_is_accepted_immediately() {
        let mut clocks = Clocks::new(NOON + HOUR_MS, Time::from_nanos(1));
        clocks.record_wall_clock(NOON, Time::from_nanos(2));
        assert_eq!(clocks.own_ms(Time::from_nanos(2_000_002)), NOON + 2);
    }

    /// Runs a clock through phases of `(error in milliseconds, duration in seconds)`. Returns the
    /// final error of the node's time, and the outcome of the last step.
    fn error_after(errors: &[(i64, u64)]) -> (i64, Option<StepOutcome>) {
        let mut clocks = Clocks::new(NOON, Time::ZERO);
        let mut now = Time::ZERO;
        let true_ms = |now: Time| NOON + millis(now.since(Time::ZERO));
        for &(error_ms, seconds) in errors {
            for _ in 0..seconds {
                now = now + Duration::from_secs(1);
                clocks.record_wall_clock(true_ms(now).saturating_add_signed(error_ms), now);
            }
        }
        let error = clocks.own_ms(now).checked_signed_diff(true_ms(now)).unwrap();
        (error, clocks.last_step(now).map(|step| step.outcome))
    }

    #[test]
    fn a_forward_step_is_accepted_only_after_a_minute() {
        use StepOutcome::{Accepted, Ignored, Pending};
        let day = 24 * HOUR_MS as i64;
        assert_eq!(error_after(&[(1500, 1)]), (1500, None));
        assert_eq!(error_after(&[(day, 60)]), (0, Some(Pending)));
        assert_eq!(error_after(&[(day, 61)]), (day, Some(Accepted)));
        assert_eq!(error_after(&[(day, 5), (0, 1)]), (0, Some(Ignored)));
        assert_eq!(error_after(&[(day, 40), (0, 1), (day, 40)]), (0, Some(Pending)));
        assert_eq!(error_after(&[(9000, 58), (day, 5)]), (0, Some(Pending)));
        assert_eq!(error_after(&[(-day, 5), (0, 1)]), (0, Some(Accepted)));
        assert_eq!(error_after(&[(-day, 90), (0, 1)]), (-day, Some(Pending)));
        assert_eq!(error_after(&[(day, 5), (0, 3600)]), (0, None));
    }

    #[test]
    fn the_time_does_not_drift_while_a_step_is_pending() {
        let mut clocks = Clocks::new(NOON, Time::ZERO);
        clocks.record_wall_clock(NOON + HOUR_MS, Time::ZERO);

        for second in 1..50 {
            // The monotonic clock runs 5% fast.
            let now = Time::ZERO + Duration::from_millis(1050 * second);
            clocks.record_wall_clock(NOON + HOUR_MS + 1000 * second, now);
            assert_eq!(clocks.own_ms(now), NOON + 1000 * second);
        }
    }

    #[test]
    fn a_node_that_starts_ahead_of_its_peers_uses_their_time_for_a_minute() {
        let (mut clocks, at) = cluster(&[HOUR_MS as i64, 0, 0]);
        for (millis, ahead_ms) in [(2000, 0), (70_000, HOUR_MS)] {
            clocks[0].record_wall_clock(NOON + HOUR_MS + millis, at(0, millis));
            assert!(clocks[0].own_ms(at(0, millis)).abs_diff(NOON + ahead_ms + millis) < 10);
        }
    }

    #[test]
    fn a_delayed_sample_is_ignored() {
        let (mut clocks, at) = cluster(&[0, 0]);
        let sample = clocks[1].sample_for(node(0), at(1, 3000));
        clocks[0].record_sample(node(1), &sample, at(0, 9000));
        let cluster_ms = median(&clocks, 0, &[1], at(0, 9000));
        assert!(cluster_ms.abs_diff(NOON + 9000) <= 1, "{cluster_ms}");
    }
}
