//! Tracks the most read and written keys. Each node counts the requests that it executes, and the
//! counts are aggregated for the cluster.

mod sketch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::partition::Command;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use sketch::Sketch;

/// Length of a counting window. Results include the previous window, so they cover one to two
/// windows.
const WINDOW: Duration = Duration::from_secs(30);
/// Number of counted operations between two reads of the clock.
const CLOCK_CHECK_INTERVAL: u32 = 64;
/// Maximum number of keys that a node reports per ranking.
const REPORTED_KEYS_MAX: usize = 128;

/// Counts how often each key is read and written on this node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HotKeys {
    windows: Arc<Mutex<Windows>>,
}

#[derive(Debug)]
struct Windows {
    current: Window,
    previous: Window,
    /// Operations left until the clock is read again.
    until_clock_check: u32,
}

#[derive(Debug)]
struct Window {
    since: Instant,
    reads: Sketch,
    writes: Sketch,
    bytes: Sketch,
}

/// The hottest keys of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HottestKeys {
    /// Length of the counting period, in milliseconds.
    pub span_ms: u64,
    pub reads: Ranking,
    pub writes: Ranking,
    /// By bytes read and written.
    pub bytes: Ranking,
}

/// The heaviest keys by one measure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranking {
    /// Keys with a lower bound on their weight, heaviest first.
    pub keys: Vec<(Bytes, u64)>,
    /// Maximum amount by which these weights are underestimated.
    pub error: u64,
    /// Upper bound on the weight of any key that is not listed.
    pub others: u64,
}

/// Bounds on a key's cluster-wide usage per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    pub min: f64,
    pub max: f64,
}

impl Default for HotKeys {
    fn default() -> Self {
        let windows =
            Windows { current: Window::new(), previous: Window::new(), until_clock_check: 0 };
        Self { windows: Arc::new(Mutex::new(windows)) }
    }
}

impl Window {
    fn new() -> Self {
        let (reads, writes, bytes) = Default::default();
        Self { since: Instant::now(), reads, writes, bytes }
    }
}

impl Windows {
    /// Starts a new window if the current window has ended.
    fn rotate(&mut self) {
        let age = self.current.since.elapsed();
        if age >= WINDOW {
            self.previous = std::mem::replace(&mut self.current, Window::new());
        }
        if age >= 2 * WINDOW {
            self.previous = Window::new();
        }
    }
}

impl HotKeys {
    /// Counts a read.
    pub fn note_read(&self, key: &[u8], bytes: usize) {
        self.with(|window| {
            window.reads.add(key, 1);
            window.bytes.add(key, (key.len() + bytes) as u64);
        });
    }

    /// Counts the writes of a command.
    pub fn note_command(&self, command: &Command) {
        self.with(|window| {
            let mut note = |key: &[u8], bytes: usize| {
                window.writes.add(key, 1);
                window.bytes.add(key, bytes as u64);
            };
            match command {
                Command::Batch(_) | Command::Series(_) | Command::Transaction(_) => {
                    command.writes().iter().for_each(|write| note(&write.key, write.size()));
                }
                other => other.key().into_iter().for_each(|key| note(key, other.size())),
            }
        });
    }

    /// Returns the hottest keys of the last 30 to 60 seconds.
    #[must_use]
    pub fn hottest(&self) -> HottestKeys {
        let mut windows = self.windows.lock();
        windows.rotate();
        let Windows { current, previous, .. } = &*windows;
        let ranking = |of: fn(&Window) -> &Sketch| {
            let mut all = of(current).clone();
            all.merge(of(previous));
            let mut keys = all.heaviest(REPORTED_KEYS_MAX + 1);
            let first_unreported = keys.get(REPORTED_KEYS_MAX).map_or(0, |(_, weight)| *weight);
            keys.truncate(REPORTED_KEYS_MAX);
            Ranking { keys, error: all.error(), others: all.error() + first_unreported }
        };
        let span = current.since.min(previous.since).elapsed();
        HottestKeys {
            span_ms: u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1),
            reads: ranking(|window| &window.reads),
            writes: ranking(|window| &window.writes),
            bytes: ranking(|window| &window.bytes),
        }
    }

    fn with(&self, count: impl FnOnce(&mut Window)) {
        let mut windows = self.windows.lock();
        match windows.until_clock_check.checked_sub(1) {
            Some(left) => windows.until_clock_check = left,
            None => {
                windows.rotate();
                windows.until_clock_check = CLOCK_CHECK_INTERVAL;
            }
        }
        count(&mut windows.current);
    }
}

impl HottestKeys {
    /// Approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let rankings = [&self.reads, &self.writes, &self.bytes];
        rankings.iter().flat_map(|it| &it.keys).map(|(key, _)| 16 + key.len()).sum()
    }
}

/// A key with fewer requests is not hot, even if it is the most used.
const PER_SECOND_MIN: f64 = 1.0;

/// Merges one ranking of several nodes and returns the `count` hottest keys.
pub fn aggregate<'a>(
    nodes: impl IntoIterator<Item = &'a HottestKeys>,
    ranking: fn(&HottestKeys) -> &Ranking,
    count: usize,
) -> Vec<(Bytes, Rate)> {
    let mut keys: BTreeMap<&Bytes, Rate> = BTreeMap::new();
    // Upper bound on the total rate of a key that no node reports.
    let mut unreported = 0.0;
    for node in nodes {
        let per_second = 1000.0 / node.span_ms.max(1) as f64;
        let Ranking { keys: reported, error, others } = ranking(node);
        unreported += *others as f64 * per_second;
        for (key, weight) in reported {
            let rate = keys.entry(key).or_default();
            rate.min += *weight as f64 * per_second;
            rate.max +=
                weight.saturating_add(*error) as f64 * per_second - *others as f64 * per_second;
        }
    }
    let mut keys: Vec<_> = keys.into_iter().map(|(key, rate)| (key.clone(), rate)).collect();
    keys.retain(|(_, rate)| rate.min >= PER_SECOND_MIN);
    keys.iter_mut().for_each(|(_, rate)| rate.max += unreported);
    keys.sort_by(|one, other| other.1.min.total_cmp(&one.1.min));
    keys.truncate(count);
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_of_several_nodes_add_up_within_their_bounds() {
        let node = |span_ms, keys: &[(&'static str, u64)], error, others| HottestKeys {
            span_ms,
            reads: Ranking {
                keys: keys.iter().map(|(key, weight)| (Bytes::from(*key), *weight)).collect(),
                error,
                others,
            },
            ..HottestKeys::default()
        };
        let nodes = [
            node(10_000, &[("a", 1000), ("b", 500)], 10, 100),
            node(20_000, &[("b", 4000), ("c", 3000)], 0, 200),
        ];
        let found = aggregate(&nodes, |node| &node.reads, 2);
        let rate = |min, max| Rate { min, max };
        assert_eq!(found, [("b".into(), rate(250.0, 251.0)), ("c".into(), rate(150.0, 160.0))]);
        let extreme = node(0, &[("a", u64::MAX)], u64::MAX, u64::MAX);
        assert_eq!(aggregate([&extreme], |node| &node.reads, 1).len(), 1);
    }

    #[test]
    fn the_hottest_keys_of_a_skewed_load_are_found() {
        let keys = HotKeys::default();
        for round in 0..20_000u32 {
            // One key has half of the reads, the next one a quarter, and so on.
            let hot = round.trailing_ones();
            keys.note_read(format!("hot{hot}").as_bytes(), 100);
            keys.note_read(format!("cold{round}").as_bytes(), 100);
        }
        let found = keys.hottest();
        let names: Vec<_> = found.reads.keys.iter().take(6).map(|(key, _)| key.clone()).collect();
        assert_eq!(names, ["hot0", "hot1", "hot2", "hot3", "hot4", "hot5"]);
        assert!(found.reads.error <= 40_000 * 3 / 512, "{}", found.reads.error);
    }
}
