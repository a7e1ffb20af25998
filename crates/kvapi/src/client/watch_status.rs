//! Tracks the freshness of a watch, from the `progress` events that its reader has consumed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::watch::Freshness;
use crate::words;

/// A node's clock may run slower than the client's by one part in this many.
const DRIFT_DIVISOR: u32 = 1000;
/// An event that is delayed by this much or more gets no allowance for drift.
const DRIFT_DELAY_MAX: Duration = Duration::from_secs(1);
/// A disconnected watch is not reported as a problem until it is this stale.
const RECONNECT_AGE_MAX: Duration = Duration::from_secs(3);
/// Maximum number of partitions listed in a message.
const LISTED_PARTITIONS_MAX: usize = 8;

/// The state of a [`Watch`](super::Watch). Cheap to clone. It advances only while the watch is
/// polled.
#[derive(Clone, Debug)]
pub struct WatchStatus(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    is_connected: bool,
    /// When the last connection ended, or the watch was created.
    disconnected_at: Instant,
    /// Every write that was acknowledged before this time has been yielded.
    complete_at: Option<Instant>,
    /// The lagging partitions in the last `progress` event.
    behind: Vec<u32>,
    unavailable: Vec<u32>,
}

impl WatchStatus {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(State {
            is_connected: false,
            disconnected_at: Instant::now(),
            complete_at: None,
            behind: Vec::new(),
            unavailable: Vec::new(),
        })))
    }

    /// A bound on staleness: the watch has yielded every write that was acknowledged longer ago
    /// than this. It is about two seconds at most on a healthy cluster, and grows during an outage.
    ///
    /// `None` means that there is no bound: before the first confirmation, and while keys are listed
    /// after [`Watched::Restarted`](super::Watched::Restarted).
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.state().complete_at.map(|at| at.elapsed())
    }

    /// Whether the watch has a stream from a node. A connected watch can still be stale, so check
    /// the [age](Self::age).
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.state().is_connected
    }

    /// The partitions whose recent events may be missing, as the node last reported them.
    #[must_use]
    pub fn behind(&self) -> Vec<u32> {
        self.state().behind.clone()
    }

    /// Describes why the watch misses recent events; `None` if nothing is known to be wrong.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let state = self.state();
        if !state.is_connected {
            let since = state.complete_at.unwrap_or(state.disconnected_at);
            return (since.elapsed() >= RECONNECT_AGE_MAX)
                .then(|| "no node that can serve the watch is reachable".to_owned());
        }
        match (&state.unavailable[..], &state.behind[..]) {
            ([], []) => None,
            ([], behind) => Some(format!("events are delayed in {}", partitions(behind))),
            (unavailable, _) => {
                Some(format!("no leader is reachable for {}", partitions(unavailable)))
            }
        }
    }

    pub(super) fn set_connected(&self, is_connected: bool) {
        let mut state = self.state();
        if std::mem::replace(&mut state.is_connected, is_connected) && !is_connected {
            state.disconnected_at = Instant::now();
        }
    }

    /// Drops the staleness bound after events were lost. The reader's state is incomplete until it
    /// has listed all keys.
    pub(super) fn restart(&self) {
        let mut state = self.state();
        state.complete_at = None;
        state.disconnected_at = Instant::now();
    }

    /// Records that a node has returned a page of keys, so that the missing stream is not reported
    /// as an outage.
    pub(super) fn note_listing(&self) {
        self.state().disconnected_at = Instant::now();
    }

    /// Records a `progress` event and the time at which the node sent it.
    pub(super) fn update(&self, sent_at: Instant, freshness: Freshness) {
        let Freshness { age_ms, behind, unavailable, .. } = freshness;
        let mut state = self.state();
        let complete_at = age_ms.and_then(|age| sent_at.checked_sub(Duration::from_millis(age)));
        state.complete_at = state.complete_at.max(complete_at);
        state.behind = behind;
        state.unavailable = unavailable;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn partitions(numbers: &[u32]) -> String {
    let named: Vec<String> =
        numbers.iter().take(LISTED_PARTITIONS_MAX).map(u32::to_string).collect();
    let named = named.join(", ");
    match numbers.len() {
        1 => format!("partition {named}"),
        ..=LISTED_PARTITIONS_MAX => format!("partitions {named}"),
        count => format!("{} ({named}, ...)", words::count(count as u64, "partition")),
    }
}

/// Translates a stream's `elapsed_ms` to the client's clock. An event's arrival time does not show
/// its age, because the event may have waited in buffers for a slow reader.
#[derive(Debug)]
pub(super) struct StreamClock {
    /// The last `elapsed_ms`, and the local time that corresponds to it.
    last: (u64, Instant),
}

impl StreamClock {
    pub fn new(requested_at: Instant) -> Self {
        Self { last: (0, requested_at) }
    }

    /// Returns when the node sent an event that is read at `now`.
    pub fn sent_at(&mut self, elapsed_ms: u64, now: Instant) -> Instant {
        let passed = Duration::from_millis(elapsed_ms.saturating_sub(self.last.0));
        // Allow for drift only if the delay is small. Otherwise the allowance would gradually hide
        // the lag of a slow reader.
        let delay = now.saturating_duration_since(self.last.1).saturating_sub(passed);
        let drift = if delay < DRIFT_DELAY_MAX { passed / DRIFT_DIVISOR } else { Duration::ZERO };
        let latest = self.last.1.checked_add(passed.saturating_add(drift));
        self.last = (elapsed_ms, latest.map_or(now, |latest| latest.min(now)));
        self.last.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn a_buffered_event_is_not_mistaken_for_a_fresh_event() {
        let start = Instant::now();
        let mut clock = StreamClock::new(start);
        let sent_at = clock.sent_at(1000, start + seconds(60));
        assert!(sent_at - start < Duration::from_millis(1010));
    }

    #[test]
    fn the_drift_allowance_does_not_hide_the_lag_of_a_slow_reader() {
        let start = Instant::now();
        let mut clock = StreamClock::new(start);
        for step in 1..100_000 {
            assert_eq!(
                clock.sent_at(1000 * step, start + seconds(step + 10)),
                start + seconds(step)
            );
        }
    }

    #[test]
    fn clock_drift_does_not_accumulate() {
        for elapsed_per_second in [9_999, 10_001] {
            let start = Instant::now();
            let mut clock = StreamClock::new(start);
            for step in 1..100_000 {
                let now = start + seconds(10 * step);
                assert_eq!(clock.sent_at(elapsed_per_second * step, now), now);
            }
        }
    }

    #[test]
    fn an_unknown_age_keeps_the_last_bound_and_a_restart_drops_it() {
        let status = WatchStatus::new();
        let report = |age_ms| Freshness { age_ms, behind: vec![3], ..Freshness::default() };
        status.set_connected(true);
        status.update(Instant::now(), report(Some(700)));
        status.update(Instant::now(), report(None));
        assert!(status.age() >= Some(Duration::from_millis(700)));
        assert_eq!(status.problem().as_deref(), Some("events are delayed in partition 3"));
        status.restart();
        assert_eq!(status.age(), None);
    }
}
