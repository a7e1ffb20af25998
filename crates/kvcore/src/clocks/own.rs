//! The local wall clock, and its steps.
//!
//! Until it has a timeline, a node holds back the forward steps of its own clock, unless they correct it to
//! the cluster's time.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{FORWARD_STEP_DELAY, millis};
use crate::time::Time;

/// A clock that jumps by more than this between two readings has stepped.
const STEP_MS: u64 = 2000;
/// How long a step stays in the node's report.
const STEP_REPORTED_FOR: Duration = Duration::from_secs(3600);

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

#[derive(Clone, Debug)]
pub(super) struct OwnClock {
    /// The last accepted reading, and its monotonic time.
    reading: (u64, Time),
    /// The last step, and when it was first seen.
    step: Option<(ClockStep, Time)>,
}

impl OwnClock {
    pub fn new(unix_ms: u64, now: Time) -> Self {
        Self { reading: (unix_ms, now), step: None }
    }

    /// Records a reading. `is_correction` means that it agrees with the cluster's time.
    pub fn record(&mut self, unix_ms: u64, is_correction: bool, now: Time) {
        let by_ms = unix_ms.checked_signed_diff(self.unix_ms(now)).unwrap_or(i64::MAX);
        let is_step = by_ms.unsigned_abs() > STEP_MS;
        let near = |other_ms: i64| other_ms.abs_diff(by_ms) <= STEP_MS;

        let (outcome, since) = match self.step {
            Some((step, since)) if step.outcome == StepOutcome::Pending && !is_step => {
                self.step = Some((ClockStep { outcome: StepOutcome::Ignored, ..step }, since));
                (StepOutcome::Accepted, now)
            }
            _ if !is_step || by_ms < 0 || is_correction => (StepOutcome::Accepted, now),
            Some((step, since)) if step.outcome == StepOutcome::Pending && near(step.by_ms) => {
                if now.since(since) < FORWARD_STEP_DELAY {
                    // Only the step is held back. The monotonic clock alone would drift.
                    let drift_ms = by_ms - step.by_ms;
                    self.reading = (self.unix_ms(now).saturating_add_signed(drift_ms), now);
                    return;
                }
                (StepOutcome::Accepted, since)
            }
            // The clock is undoing a brief backward step.
            Some((step, since))
                if near(step.by_ms.saturating_neg()) && now.since(since) < FORWARD_STEP_DELAY =>
            {
                (StepOutcome::Accepted, now)
            }
            _ => (StepOutcome::Pending, now),
        };

        if is_step {
            self.step = Some((ClockStep { by_ms, outcome }, since));
        }
        if outcome == StepOutcome::Accepted {
            self.reading = (unix_ms, now);
        }
    }

    /// Returns the time, excluding any step that is still pending.
    pub fn unix_ms(&self, now: Time) -> u64 {
        let (unix_ms, read) = self.reading;
        unix_ms.saturating_add(millis(now.since(read)))
    }

    /// Returns the time that the machine shows.
    pub fn raw_unix_ms(&self, now: Time) -> u64 {
        let pending = self.step.filter(|(step, _)| step.outcome == StepOutcome::Pending);
        self.unix_ms(now).saturating_add_signed(pending.map_or(0, |(step, _)| step.by_ms))
    }

    /// Returns the last step, if it was recent.
    pub fn last_step(&self, now: Time) -> Option<ClockStep> {
        self.step.filter(|(_, since)| now.since(*since) < STEP_REPORTED_FOR).map(|(step, _)| step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOON: u64 = 1_800_000_000_000;

    /// Runs a clock through phases of `(error in milliseconds, duration in seconds)`. Returns the
    /// final error of the node's time, and the outcome of the last step.
    fn error_after(errors: &[(i64, u64)]) -> (i64, Option<StepOutcome>) {
        let mut clock = OwnClock::new(NOON, Time::ZERO);
        let mut now = Time::ZERO;
        let true_ms = |now: Time| NOON + millis(now.since(Time::ZERO));
        for &(error_ms, seconds) in errors {
            for _ in 0..seconds {
                now = now + Duration::from_secs(1);
                clock.record(true_ms(now).saturating_add_signed(error_ms), false, now);
            }
        }
        let error = clock.unix_ms(now).checked_signed_diff(true_ms(now)).unwrap();
        (error, clock.last_step(now).map(|step| step.outcome))
    }

    #[test]
    fn a_forward_step_is_accepted_only_after_a_minute() {
        use StepOutcome::{Accepted, Ignored, Pending};
        let day = 24 * HOUR_MS as i64;
        assert_eq!(error_after(&[(1500, 1)]), (1500, None));
        assert_eq!(error_after(&[(-day, 1)]), (-day, Some(Accepted)));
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
        let mut clock = OwnClock::new(NOON, Time::ZERO);
        clock.record(NOON + HOUR_MS, false, Time::ZERO);

        for second in 1..50 {
            // The monotonic clock runs 5% fast.
            let now = Time::ZERO + Duration::from_millis(1050 * second);
            clock.record(NOON + HOUR_MS + 1000 * second, false, now);
            assert_eq!(clock.unix_ms(now), NOON + 1000 * second);
            assert_eq!(clock.raw_unix_ms(now), NOON + HOUR_MS + 1000 * second);
        }
    }
}
