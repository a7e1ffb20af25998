//! Decides when a partition must be read between two points, so that it neither outruns its events nor stops recording them.

use std::time::{Duration, Instant};

/// The write rate may triple between two reads.
const HEADROOM: f64 = 3.0;
const PERIOD_MIN: Duration = Duration::from_millis(100);
/// The first period, before the rate is known.
const PERIOD_FIRST: Duration = Duration::from_secs(1);
/// Each read also renews the retention of events.
const PERIOD_MAX: Duration = Duration::from_secs(300);

/// The last read of a partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastRead {
    at: Instant,
    version: u64,
    period: Duration,
}

impl LastRead {
    /// The period grows only gradually, because a hot partition's writers may merely have paused.
    pub fn after(previous: Option<Self>, at: Instant, version: u64, versions_max: u32) -> Self {
        let period = previous.map_or(PERIOD_FIRST, |previous| {
            let elapsed = at - previous.at;
            let versions = version.saturating_sub(previous.version).max(1);
            elapsed
                .mul_f64(f64::from(versions_max) / HEADROOM / versions as f64)
                .min(previous.period + elapsed)
                .clamp(PERIOD_MIN, PERIOD_MAX)
        });
        Self { at, version, period }
    }

    pub fn due(self) -> Instant {
        self.at + self.period
    }

    /// Returns whether the partition should join the read of another partition.
    pub fn is_nearly_due(self, now: Instant) -> bool {
        self.at + self.period / 2 <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_writer_never_outruns_the_reads_and_an_idle_partition_is_rarely_read() {
        for rate in [0.0, 3000.0, 60_000.0] {
            let mut last = LastRead::after(None, Instant::now(), 0, 65_536);
            for _ in 0..20 {
                let versions = (rate * last.period.as_secs_f64()) as u64;
                assert!(versions < 65_536, "{rate}");
                last = LastRead::after(Some(last), last.due(), last.version + versions, 65_536);
            }
            assert_eq!(last.period == PERIOD_MAX, rate == 0.0);
        }
    }
}
