//! Latency over the course of a run, in time slots of equal width.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::plan::Kind;

/// Latencies are recorded from one microsecond to one minute. Each slot has its own histogram, so
/// only two significant digits are kept.
const LATENCY_MAX_MICROS: u64 = 60_000_000;

/// The latencies of a run, grouped by each operation's scheduled start time.
#[derive(Clone, Debug)]
pub struct Timeline {
    started: Instant,
    width: Duration,
    /// Indexed by time slot, then by `Kind`.
    slots: Vec<[Slot; 2]>,
}

#[derive(Clone, Debug)]
struct Slot {
    latencies: Histogram<u32>,
    failures: u64,
}

/// Statistics of the operations scheduled in one time slot, or in a range of slots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SlotSummary {
    /// Start of the slot, in seconds since the start of the run.
    pub second: f64,
    /// Operations that succeeded.
    pub operations: u64,
    /// Operations that failed.
    pub failures: u64,
    /// Median latency in microseconds.
    pub p50: f64,
    /// 99th percentile latency in microseconds.
    pub p99: f64,
    /// Maximum latency in microseconds.
    pub max: f64,
}

impl Timeline {
    pub(super) fn new(started: Instant, width: Duration) -> Self {
        Self { started, width, slots: Vec::new() }
    }

    /// Records an operation that has just completed, in the slot of its scheduled start (`latency`
    /// ago).
    pub(super) fn record(&mut self, kind: Kind, latency: Duration, succeeded: bool) {
        self.record_at(kind, self.started.elapsed().saturating_sub(latency), latency, succeeded);
    }

    fn record_at(&mut self, kind: Kind, due: Duration, latency: Duration, succeeded: bool) {
        let slot = (due.as_nanos() / self.width.as_nanos().max(1)) as usize;
        self.grow_to(slot + 1);
        let slot = &mut self.slots[slot][kind as usize];
        match succeeded {
            true => slot.latencies.saturating_record(latency.as_micros() as u64),
            false => slot.failures += 1,
        }
    }

    /// Adds another thread's operations.
    pub(super) fn merge(&mut self, other: &Self) {
        self.grow_to(other.slots.len());
        let pairs = self.slots.iter_mut().flatten().zip(other.slots.iter().flatten());
        pairs.for_each(|(merged, added)| merged.merge(added));
    }

    /// Returns a summary of each slot in time order, with gets and puts combined.
    pub fn summaries(&self) -> Vec<SlotSummary> {
        let summarize =
            |(number, slots): (usize, &[Slot; 2])| Slot::sum(slots).summarize(number, self.width);
        self.slots.iter().enumerate().map(summarize).collect()
    }

    /// Summarizes the operations of one kind in the slots that lie entirely between `from` and
    /// `to`.
    pub fn between(&self, kind: Kind, from: Duration, to: Duration) -> SlotSummary {
        let number = |time: Duration| time.as_secs_f64() / self.width.as_secs_f64();
        let (first, end) = (number(from).ceil() as usize, number(to).floor() as usize);
        let slots = self.slots.iter().take(end).skip(first);
        Slot::sum(slots.map(|slots| &slots[kind as usize])).summarize(first, self.width)
    }

    fn grow_to(&mut self, count: usize) {
        self.slots.resize_with(self.slots.len().max(count), || [Slot::new(), Slot::new()]);
    }
}

impl Slot {
    fn new() -> Self {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MAX_MICROS, 2);
        Self { latencies: latencies.expect("the bounds are valid"), failures: 0 }
    }

    fn sum<'a>(slots: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::new();
        slots.into_iter().for_each(|slot| sum.merge(slot));
        sum
    }

    fn merge(&mut self, other: &Self) {
        self.latencies.add(&other.latencies).expect("all histograms have the same bounds");
        self.failures += other.failures;
    }

    fn summarize(&self, number: usize, width: Duration) -> SlotSummary {
        SlotSummary {
            second: number as f64 * width.as_secs_f64(),
            operations: self.latencies.len(),
            failures: self.failures,
            p50: self.latencies.value_at_quantile(0.5) as f64,
            p99: self.latencies.value_at_quantile(0.99) as f64,
            max: self.latencies.max() as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_belong_to_the_slot_in_which_they_were_due() {
        let millis = Duration::from_millis;
        let timeline = || Timeline::new(Instant::now(), millis(500));
        let (mut one, mut two) = (timeline(), timeline());
        one.record_at(Kind::Get, millis(1050), millis(50), true);
        one.record_at(Kind::Put, millis(300), millis(800), true);
        two.record_at(Kind::Get, millis(0), millis(1100), false);
        one.merge(&two);
        let summaries = one.summaries();
        let counts: Vec<_> = summaries.iter().map(|it| (it.operations, it.failures)).collect();
        assert_eq!(counts, [(1, 1), (0, 0), (1, 0)]);
        assert_eq!(summaries[2].second, 1.0);
        assert!((790_000.0..810_000.0).contains(&summaries[0].p99), "{summaries:?}");
        let later = one.between(Kind::Get, millis(400), millis(1500));
        assert_eq!((later.second, later.operations, later.failures), (0.5, 1, 0));
        assert_eq!(one.between(Kind::Put, millis(400), millis(1500)).operations, 0);
    }
}
