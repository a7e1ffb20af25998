//! Decides which recovery points get an instant cut.

use std::time::Duration;

/// The holds of points may take the time divided by this, which is 0.5%.
const SHARE_DIVISOR: u32 = 200;
/// The unused share of this many intervals is saved, so that one slow hold does not weaken the next points.
const SAVED_INTERVALS: u32 = 10;
/// Nodes report holds in whole milliseconds.
const HOLD_MIN: Duration = Duration::from_millis(1);

/// Keeps the holds of an archiver's instant cuts within their share. All times count from its start.
#[derive(Clone, Copy, Debug)]
pub struct HoldShare {
    interval: Duration,
    /// When the holds so far are within the share.
    paid_at: Duration,
}

impl HoldShare {
    pub fn new(interval: Duration) -> Self {
        Self { interval, paid_at: Duration::ZERO }
    }

    /// The share of the next interval may be used in advance, because a point that follows a base is early.
    pub fn allows_hold(self, now: Duration) -> bool {
        self.paid_at < now + self.interval
    }

    pub fn add_hold(&mut self, hold: Duration, now: Duration) {
        let start = self.paid_at.max(now.saturating_sub(self.interval * SAVED_INTERVALS));
        self.paid_at = start.saturating_add(hold.max(HOLD_MIN).saturating_mul(SHARE_DIVISOR));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    /// Returns how many of 1,000 points are instant.
    fn instant_points(hold_ms: impl Fn(u32) -> u64) -> usize {
        let mut share = HoldShare::new(INTERVAL);
        let mut count = 0;
        for number in 0..1000 {
            let now = INTERVAL * number;
            if share.allows_hold(now) {
                share.add_hold(Duration::from_millis(hold_ms(number)), now);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn points_are_instant_as_far_as_their_holds_fit_the_share() {
        let counts = [0, 150, 300, 1500].map(|hold_ms| instant_points(|_| hold_ms));
        assert_eq!(counts, [1000, 1000, 500, 100]);
    }

    #[test]
    fn one_slow_hold_weakens_no_point_but_a_quiet_day_buys_no_long_series() {
        assert_eq!(instant_points(|number| if number == 500 { 1000 } else { 20 }), 1000);
        assert_eq!(instant_points(|number| if number < 500 { 20 } else { 1500 }), 551);
    }
}
