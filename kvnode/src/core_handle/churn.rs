//! Detects a Raft group whose leader keeps changing.

use std::time::{Duration, Instant};

use placement::NodeId;

/// A group that has kept its leader for this long is stable.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// A rolling restart causes fewer changes than this.
const CHANGES_MIN: u32 = 12;

/// A group's current series of leader changes.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderChurn(Option<Series>);

#[derive(Clone, Copy, Debug)]
struct Series {
    first: Instant,
    last: Instant,
    changes: u32,
    leader: NodeId,
}

impl LeaderChurn {
    pub fn note_leader(&mut self, leader: NodeId, now: Instant) {
        // A replica that was cut off finds the same leader again.
        if self.0.is_some_and(|series| series.leader == leader) {
            return;
        }

        let series =
            self.current(now).unwrap_or(Series { first: now, last: now, changes: 0, leader });
        self.0 =
            Some(Series { last: now, changes: series.changes.saturating_add(1), leader, ..series });
    }

    /// Returns whether the leader has changed many times, and not only in one burst.
    #[must_use]
    pub fn is_steady(&self, now: Instant) -> bool {
        self.current(now).is_some_and(|series| {
            series.changes >= CHANGES_MIN && series.last - series.first >= STABLE_AFTER
        })
    }

    fn current(&self, now: Instant) -> Option<Series> {
        self.0.filter(|series| now - series.last < STABLE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_and_lasting_changes_are_churn() {
        let cases = [
            (100, 1000, true),
            (12, 4000, true),
            (100, 10, false),
            (6, 10_000, false),
            (100, 40_000, false),
        ];

        for (changes, interval_ms, expected) in cases {
            let mut churn = LeaderChurn::default();
            let mut now = Instant::now();
            for change in 0..changes {
                now += Duration::from_millis(interval_ms);
                let leader = NodeId::from_u128(change % 2 + 1);
                churn.note_leader(leader, now);
                churn.note_leader(leader, now);
            }

            assert_eq!(churn.is_steady(now), expected, "{changes} changes every {interval_ms} ms");
            assert!(!churn.is_steady(now + STABLE_AFTER));
        }
    }
}
