//! Waits for the cluster's time after a start, and raises the alarms about clocks.

use std::time::{Duration, Instant};

use kvapi::words::span;
use kvcore::ClusterClock;
use kvcore::group::GroupSummary;

/// How long a starting node waits for its peers' time. Without peers, it cannot serve anyway.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(1);
const COMPARISON_POLL: Duration = Duration::from_millis(10);
/// A starting node may briefly know only a wrong clock besides its own.
const SKEW_REPORTED_AFTER: Duration = Duration::from_secs(3);
const GAP_REPORTED_MS: u64 = 3_600_000;

/// Waits until the node has learned the cluster's time. Until then, tokens, idempotency windows and
/// `PTTL` would depend on the local clock.
pub(super) async fn wait_for_comparison(clock: &ClusterClock) {
    let deadline = Instant::now() + COMPARISON_TIMEOUT;
    while !clock.is_compared() && Instant::now() < deadline {
        tokio::time::sleep(COMPARISON_POLL).await;
    }
}

/// Tracks for how long the local wall clock has disagreed with the others.
#[derive(Debug, Default)]
pub(super) struct SkewAlarm {
    since: Option<Instant>,
}

impl SkewAlarm {
    /// Returns the alarm's detail, if it is active.
    pub fn update(&mut self, skew_ms: Option<i64>, now: Instant) -> Option<String> {
        let Some(skew_ms) = skew_ms else {
            self.since = None;
            return None;
        };
        if now.duration_since(*self.since.get_or_insert(now)) < SKEW_REPORTED_AFTER {
            return None;
        }

        let skew = span(skew_ms.unsigned_abs().saturating_add(500) / 1000 * 1000);
        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        Some(format!("the clock is {skew} {direction} other nodes' clocks"))
    }
}

/// Returns the detail of the alarm for partitions that could not tell how long a stop or a pause has lasted.
pub(super) fn gap_alarm(summaries: &[GroupSummary], now_ms: u64) -> Option<String> {
    let has_longer_ttls = |summary: &GroupSummary| {
        let state = &summary.state;
        let skipped_at_ms = state.time_base.and_then(|base| base.skipped_gap_at_ms);
        let age_ms = skipped_at_ms.map(|at_ms| now_ms.saturating_sub(state.offset.to_wall(at_ms)));
        state.expiring > 0 && age_ms.is_some_and(|age_ms| age_ms < GAP_REPORTED_MS)
    };

    let text = "all nodes restarted with clocks in doubt, or a leader was paused with its clocks, so \
                that stop did not count: earlier TTLs are longer by about its duration";
    summaries.iter().any(has_longer_ttls).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_skew_raises_the_alarm() {
        let start = Instant::now();
        let mut alarm = SkewAlarm::default();
        let mut at = |seconds, skew_ms| alarm.update(skew_ms, start + Duration::from_secs(seconds));

        assert_eq!([at(0, Some(9000)), at(1, None), at(4, Some(-19_990))], [None, None, None]);
        let detail = at(7, Some(-19_990)).unwrap();
        assert_eq!(detail, format!("the clock is {} behind other nodes' clocks", span(20_000)));
    }
}
