//! Stamps writes with the time of their first attempt, so that an abandoned attempt cannot take effect
//! late. No wall clock affects a stamp.
//!
//! The client's reading of the cluster's time may be wrong, for example after a restart of all nodes. The cluster then
//! rejects the stamp and reports its time, and the client replaces the stamp if that is safe.

use std::time::Duration;

use http::HeaderMap;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::IdempotencyKey;
use crate::moment::now_ms;
use crate::problem::{Problem, Retry};
use crate::stamp::{KV_STAMP, KV_TIMELINE, STAMP_UNKNOWN, Stamp, TimelineTime};

/// Clocks drift apart, so an older reading is not used.
const READING_AGE_MAX: Duration = Duration::from_secs(300);
/// Nor is a reading used after the wall clock has gained this much on the monotonic clock.
const SUSPEND_MIN: Duration = Duration::from_secs(1);
/// Most responses are not parsed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// A client's last reading of the cluster's timeline.
#[derive(Debug, Default)]
pub(super) struct Timeline(RwLock<Option<Reading>>);

/// The cluster's time was at least `time` at `received_at`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    time: TimelineTime,
    received_at: Instant,
    /// The wall clock at `received_at`. It only detects a suspend, which `Instant` may not count.
    received_ms: u64,
}

/// The stamp and the idempotency key that all attempts of a write share. A batch keeps them for several
/// calls.
#[derive(Debug)]
pub(super) struct WriteIdentity(Mutex<Identity>);

#[derive(Debug)]
struct Identity {
    /// Without a key, a write is repeated only if it was not applied, or if that does no harm.
    key: Option<IdempotencyKey>,
    /// The deadline of the write's first call.
    deadline: Duration,
    first_attempt: Option<Instant>,
    /// `None` while the client does not know the time.
    stamp: Option<Stamp>,
    may_have_taken_effect: bool,
}

impl Timeline {
    /// Translates a local time. Returns `None` without a recent reading.
    pub fn time_at(&self, at: Instant) -> Option<TimelineTime> {
        let Reading { time, received_at, received_ms } = (*self.0.read())?;
        let age = received_at.elapsed();
        let wall_age = Duration::from_millis(now_ms().saturating_sub(received_ms));
        if age >= READING_AGE_MAX || wall_age >= age + SUSPEND_MIN {
            return None;
        }

        let later = at.saturating_duration_since(received_at);
        let earlier = received_at.saturating_duration_since(at);

        let time_ms = time.time_ms.saturating_add(millis(later).into());
        let time_ms = time_ms.saturating_sub(millis(earlier).into());
        Some(TimelineTime { time_ms, ..time })
    }

    /// Takes the time from a response, unless the current reading is new.
    pub fn record(&self, headers: &HeaderMap) {
        let is_new = |reading: Reading| reading.received_at.elapsed() < REFRESH_INTERVAL;
        let reading = *self.0.read();
        if !reading.is_some_and(is_new) && headers.contains_key(KV_TIMELINE) {
            self.replace(TimelineTime::of_response(headers));
        }
    }

    fn replace(&self, time: Option<TimelineTime>) {
        let reading = |time| Reading { time, received_at: Instant::now(), received_ms: now_ms() };
        *self.0.write() = time.map(reading);
    }
}

impl WriteIdentity {
    /// A write without a key expires at its deadline.
    pub fn new(key: Option<IdempotencyKey>, deadline: Duration) -> Self {
        // A key with a stamp continues the write of an earlier call.
        let stamp = key.as_ref().and_then(IdempotencyKey::stamp);
        let may_have_taken_effect = stamp.is_some();
        let identity =
            Identity { key, deadline, first_attempt: None, stamp, may_have_taken_effect };
        Self(Mutex::new(identity))
    }

    /// Sets the headers of an attempt that begins now. The first attempt stamps the write.
    pub fn add_to(&self, headers: &mut HeaderMap, timeline: &Timeline, now: Instant) {
        let mut identity = self.0.lock();
        if identity.first_attempt.is_none() {
            identity.first_attempt = Some(now);
            if identity.stamp.is_none() {
                identity.set_stamp(timeline, now);
            }
        }

        if let Some(key) = &identity.key {
            key.add_to(headers, identity.deadline);
        }
        headers.insert(KV_STAMP, identity.stamp.map_or(STAMP_UNKNOWN, Stamp::header));
    }

    /// Records that an attempt has been applied, or may be.
    pub fn note_effect(&self) {
        self.0.lock().may_have_taken_effect = true;
    }

    pub fn has_stamp(&self) -> bool {
        self.0.lock().stamp.is_some()
    }

    /// Replaces the stamp that a response has rejected with `problem`. Returns the problem as a
    /// temporary one, or `None` if another attempt could apply the write twice.
    pub fn renew(
        &self,
        problem: &Problem,
        headers: &HeaderMap,
        timeline: &Timeline,
    ) -> Option<Problem> {
        let mut identity = self.0.lock();
        let time = TimelineTime::of_response(headers);
        if time.is_some() || identity.stamp.is_some() {
            timeline.replace(time);
        }
        if identity.may_have_taken_effect && problem.retry == Retry::ReadFirst {
            return None;
        }

        let first_attempt = identity.first_attempt.unwrap_or_else(Instant::now);
        identity.set_stamp(timeline, first_attempt);

        let detail = "the nodes have not agreed on the cluster's time yet".to_owned();
        Some(Problem { detail, epoch: problem.epoch, ..Problem::stamp_expired() })
    }
}

impl Identity {
    fn set_stamp(&mut self, timeline: &Timeline, first_attempt: Instant) {
        let lifetime = self.key.as_ref().map_or(self.deadline, |key| key.lifetime(self.deadline));
        let stamp = |first_attempt| Stamp { first_attempt, lifetime_ms: millis(lifetime) };
        self.stamp = timeline.time_at(first_attempt).map(stamp);
    }
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}
