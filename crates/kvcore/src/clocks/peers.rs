//! Reads a peer's clocks from its heartbeats, as NTP does.
//!
//! Each heartbeat echoes the send time of the receiver's last heartbeat, with the time that the sender
//! held it. From these the receiver computes the round trip, which bounds the age of the sample.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::pauses::PauseRecord;
use super::timeline::{TimelineId, TimelineSample};
use super::{JITTER_MS, ROUND, SHIFT_MS, ahead_of, millis};
use crate::codec::Since;
use crate::time::Time;

/// A sample whose round trip exceeds the link's by more than this was delayed by a pause.
const DELAY_MAX: Duration = Duration::from_millis(200);
/// A link's round trip is the minimum of this many samples.
const ROUND_TRIPS: usize = 8;
/// After this much silence, a peer's wall clock no longer counts.
const STALE_AFTER: Duration = Duration::from_secs(10);
/// Covers rounding, and the slewing between two samples.
const ROUNDING_MS: i128 = 5;

/// The clock readings in a node heartbeat, from which the receiver computes the round trip and the
/// clock offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockSample {
    /// The sender's wall clock, in unix milliseconds.
    pub unix_ms: u64,
    /// When the heartbeat was sent, on the sender's monotonic clock.
    pub sent: Time,
    /// When the receiver's last heartbeat was sent, on the receiver's monotonic clock; zero if none
    /// has arrived.
    pub echoed: Time,
    /// The time from the arrival of that heartbeat until `sent`.
    pub held_ns: u64,
    /// The sender's timeline, unless it has just started.
    #[serde(with = "Since::<18>")]
    pub timeline: Option<TimelineSample>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct PeerClock {
    last: Option<LastSample>,
    round_trips: VecDeque<Duration>,
    /// The peer's wall clock, and when it last confirmed that it hears this node.
    wall: Option<(i128, Time)>,
    /// The peer's timeline, and the bounds of its time there.
    timeline: Option<(TimelineId, RangeInclusive<i128>)>,
    /// Echoes of earlier heartbeats give no round trip, because the local clock may have stopped since.
    measured_from: Time,
    /// The last local time at which the peer is known not to have been ahead of this node.
    confirms_at: Option<Time>,
    /// The timeline that both nodes follow, and how far it is ahead of the peer's monotonic clock.
    shared: Option<(TimelineId, i128)>,
    pauses: PauseRecord,
}

#[derive(Clone, Copy, Debug)]
struct LastSample {
    /// On the peer's monotonic clock.
    sent: Time,
    received: Time,
    has_echo: bool,
    has_timeline: bool,
}

impl PeerClock {
    /// Returns the send time of the peer's last heartbeat, and how long ago that arrived.
    pub fn echo(&self, now: Time) -> (Time, Duration) {
        self.last.map(|last| (last.sent, now.since(last.received))).unwrap_or_default()
    }

    /// Returns whether this is the first sample of a process that has not heard from this node.
    pub fn has_started(&self, sample: &ClockSample, now: Time) -> bool {
        sample.echoed == Time::ZERO && self.recent(ROUND, now).is_none_or(|last| last.has_echo)
    }

    /// Records a sample. Returns its round trip, unless that is unknown or too long to set the time by.
    pub fn record(&mut self, sample: &ClockSample, own_ms: u64, now: Time) -> Option<Duration> {
        self.last = Some(LastSample {
            sent: sample.sent,
            received: now,
            has_echo: sample.echoed != Time::ZERO,
            has_timeline: sample.timeline.is_some(),
        });

        // However long a sample has waited, the peer's time is not earlier.
        self.timeline = sample
            .timeline
            .map(|theirs| (theirs.id, ahead_of(theirs.timeline_ms, now) - ROUNDING_MS..=i128::MAX));
        if sample.echoed == Time::ZERO {
            // The machine may have rebooted with another time.
            self.wall = None;
            return None;
        }

        // An impossible echo refers to this machine's clock before a reboot or a pause.
        let held = Duration::from_nanos(sample.held_ns);
        if !(self.measured_from..=now).contains(&sample.echoed)
            || held > now.since(sample.echoed) + ROUND
        {
            return None;
        }

        let round_trip = now.since(sample.echoed).saturating_sub(held);
        self.round_trips.truncate(ROUND_TRIPS - 1);
        let usual = self.round_trips.iter().min().copied().unwrap_or_default();
        self.round_trips.push_front(round_trip);
        let is_prompt = round_trip <= usual + DELAY_MAX;

        let measured_ms = wall_at_arrival(sample.unix_ms, round_trip, own_ms, now);
        let kept_ms = self.wall_ahead_ms(now).filter(|_| !is_prompt);
        self.wall = Some((kept_ms.unwrap_or(measured_ms), now));

        self.timeline = sample.timeline.map(|theirs| {
            let sent_ms = ahead_of(theirs.timeline_ms, now);
            let latest_ms = sent_ms + i128::from(millis(round_trip));
            (theirs.id, sent_ms - ROUNDING_MS..=latest_ms + ROUNDING_MS)
        });
        (is_prompt && millis(round_trip) <= JITTER_MS).then_some(round_trip)
    }

    /// Records whether either node lags, after a sample of the timeline that both follow. `own_ms` is this
    /// node's reading, and `is_precise` tells whether the sample has a short round trip.
    pub fn compare(&mut self, sample: &ClockSample, own_ms: u64, is_precise: bool) {
        let Some(TimelineSample { id, timeline_ms, .. }) = sample.timeline else { return };
        let ahead_ms = ahead_of(timeline_ms, sample.sent);
        match self.shared.replace((id, ahead_ms)).filter(|(before, _)| *before == id) {
            None => self.pauses = PauseRecord::default(),
            Some((_, before_ms)) if ahead_ms > before_ms + i128::from(SHIFT_MS) => {
                self.pauses.note_catch_up(timeline_ms);
            }
            Some(_) => {}
        }

        if timeline_ms.saturating_add(SHIFT_MS) >= own_ms {
            self.pauses.confirm(timeline_ms);
        }
        if is_precise && own_ms.saturating_add(SHIFT_MS) >= timeline_ms {
            self.confirms_at = self.confirms_at.max(Some(sample.echoed));
        }
    }

    pub fn confirms_at(&self) -> Option<Time> {
        self.confirms_at
    }

    /// Returns whether the peer may have lagged when it took this reading of a timeline.
    pub fn may_have_lagged(&self, id: TimelineId, reading_ms: u64) -> bool {
        self.shared.is_some_and(|(shared, _)| shared == id)
            && (self.pauses.precedes_catch_up(reading_ms) || self.pauses.is_unconfirmed(reading_ms))
    }

    /// Forgets what was measured with the local monotonic clock, after that has turned out to have stopped.
    pub fn forget_measurements(&mut self, now: Time) {
        self.wall = None;
        self.timeline = None;
        self.measured_from = now;
    }

    /// Returns the peer's wall clock, if the peer is live.
    pub fn wall_ahead_ms(&self, now: Time) -> Option<i128> {
        let (ahead_ms, confirmed) = self.wall?;
        (now.since(confirmed) < STALE_AFTER).then_some(ahead_ms)
    }

    /// Returns the bounds of the peer's time, if it is live and follows this timeline.
    pub fn time_on(&self, id: TimelineId, now: Time) -> Option<RangeInclusive<i128>> {
        self.recent(ROUND, now)?;
        self.timeline.clone().filter(|(theirs, _)| *theirs == id).map(|(_, bounds)| bounds)
    }

    pub fn has_timeline(&self, now: Time) -> bool {
        self.recent(ROUND, now).is_some_and(|last| last.has_timeline)
    }

    /// Returns the link's round trip, if it is well measured and the peer is live.
    pub fn round_trip(&self, now: Time) -> Option<Duration> {
        self.recent(ROUND, now).filter(|_| self.round_trips.len() == ROUND_TRIPS)?;
        self.round_trips.iter().min().copied()
    }

    fn recent(&self, age_max: Duration, now: Time) -> Option<LastSample> {
        self.last.filter(|last| now.since(last.received) < age_max)
    }
}

/// Estimates what a peer's wall clock shows when its sample arrives.
///
/// A long round trip is usually a delay in one direction, so its midpoint would make a correct clock
/// look wrong. Such a sample counts against the local clock only if no delay can explain it.
fn wall_at_arrival(sent_ms: u64, round_trip: Duration, own_ms: u64, now: Time) -> i128 {
    let own_ms = ahead_of(own_ms, now);
    let earliest_ms = ahead_of(sent_ms, now);
    let latest_ms = earliest_ms + i128::from(millis(round_trip));
    let nearest_ms = own_ms.clamp(earliest_ms, latest_ms);

    let is_imprecise = millis(round_trip) > JITTER_MS;
    let may_agree = own_ms.abs_diff(nearest_ms) <= u128::from(JITTER_MS);
    if is_imprecise && may_agree { nearest_ms } else { earliest_ms.midpoint(latest_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000_000;

    fn at(millis: u64) -> Time {
        Time::from_nanos((1 + millis) * 1_000_000)
    }

    /// Records a response to a heartbeat from time `sent_ms`. Returns the error of the peer's wall clock.
    fn record(peer: &mut PeerClock, sent_ms: u64, arrived_ms: u64, own_error_ms: u64) -> i128 {
        let unix_ms = NOON + sent_ms;
        let sample =
            ClockSample { unix_ms, sent: at(0), echoed: at(sent_ms), ..Default::default() };
        let now = at(arrived_ms);
        peer.record(&sample, NOON + arrived_ms + own_error_ms, now);
        peer.wall_ahead_ms(now).unwrap() - ahead_of(NOON + arrived_ms, now)
    }

    #[test]
    fn a_delayed_sample_is_ignored() {
        let mut peer = PeerClock::default();
        assert_eq!(record(&mut peer, 0, 0, 3_600_000), 0);
        assert_eq!(record(&mut peer, 500, 6500, 3_600_000), 0);
    }

    #[test]
    fn a_delayed_first_sample_does_not_contradict_the_local_clock() {
        assert_eq!(record(&mut PeerClock::default(), 0, 6000, 0), 0);
    }
}
