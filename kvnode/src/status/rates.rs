//! Computes the request rates of this node's replicas from samples of their counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use placement::PartitionId;

use crate::core_handle::groups::Requests;

/// The periods of the rates that are displayed, and of those that plans use.
pub(super) const RECENT: Duration = Duration::from_secs(9);
pub(super) const MINUTE: Duration = Duration::from_secs(60);
/// Intervals that are not recent anymore are merged up to this length, to save memory.
const MERGED_LENGTH: Duration = Duration::from_secs(5);

type ByPartition = BTreeMap<PartitionId, Requests>;

#[derive(Debug, Default)]
pub(super) struct RequestSamples {
    /// The time and the counters of the last sample.
    last: Option<(Instant, ByPartition)>,
    /// Newest first. A replica's requests stay here after the replica has been removed.
    intervals: VecDeque<Interval>,
}

#[derive(Debug)]
struct Interval {
    length: Duration,
    requests: ByPartition,
}

impl RequestSamples {
    pub fn add(&mut self, at: Instant, counters: ByPartition) {
        if let Some((last_at, last)) = &self.last {
            // A recreated replica counts from 0 again.
            let increase = |(partition, now): (&PartitionId, &Requests)| {
                let before = last.get(partition).copied().unwrap_or_default();
                (*now != before).then(|| (*partition, combine(*now, before, u64::saturating_sub)))
            };
            let requests = counters.iter().filter_map(increase).collect();
            self.intervals.push_front(Interval { length: at - *last_at, requests });
        }
        self.last = Some((at, counters));

        let recent = self.within(RECENT).count();
        if self.intervals.get(recent + 1).is_some_and(|older| older.length < MERGED_LENGTH)
            && let Some(newer) = self.intervals.remove(recent)
        {
            self.intervals[recent].add(&newer);
        }
        self.intervals.truncate(self.within(MINUTE).count());
    }

    /// Returns whether the samples reach back this far.
    pub fn covers(&self, period: Duration) -> bool {
        self.intervals.iter().map(|interval| interval.length).sum::<Duration>() >= period
    }

    /// Returns the requests per 1,000 seconds of each busy partition, averaged over about `period`.
    pub fn rates(&self, period: Duration) -> ByPartition {
        let mut all = Interval { length: Duration::ZERO, requests: ByPartition::new() };
        self.within(period).for_each(|interval| all.add(interval));

        let millis = kvadmin::status::millis(all.length).max(1);
        for requests in all.requests.values_mut() {
            *requests =
                combine(*requests, *requests, |count, _| count.saturating_mul(1_000_000) / millis);
        }
        all.requests
    }

    fn within(&self, period: Duration) -> impl Iterator<Item = &Interval> {
        let mut covered = Duration::ZERO;
        self.intervals.iter().take_while(move |interval| {
            let is_needed = covered < period;
            covered += interval.length;
            is_needed
        })
    }
}

impl Interval {
    fn add(&mut self, other: &Self) {
        self.length += other.length;
        for (partition, requests) in &other.requests {
            let sum = self.requests.entry(*partition).or_default();
            *sum = combine(*sum, *requests, u64::saturating_add);
        }
    }
}

fn combine(one: Requests, other: Requests, combine: impl Fn(u64, u64) -> u64) -> Requests {
    Requests {
        leader_reads: combine(one.leader_reads, other.leader_reads),
        follower_reads: combine(one.follower_reads, other.follower_reads),
        stale_reads: combine(one.stale_reads, other.stale_reads),
        writes: combine(one.writes, other.writes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId::new(1);

    /// Takes one sample per second of a replica's write counter, if the replica exists.
    fn sampled(seconds: u64, writes_at: impl Fn(u64) -> Option<u64>) -> RequestSamples {
        let start = Instant::now();
        let mut samples = RequestSamples::default();

        for second in 0..=seconds {
            let counters = writes_at(second)
                .map(|writes| (PARTITION, Requests { writes, ..Requests::default() }));
            samples.add(start + Duration::from_secs(second), counters.into_iter().collect());
        }
        samples
    }

    #[test]
    fn a_recreated_replica_has_no_negative_rate() {
        let samples = sampled(4, |second| Some([500, 504, 0, 2, 4][second as usize]));
        assert_eq!(samples.rates(RECENT)[&PARTITION].writes, 2000);
    }

    #[test]
    fn a_burst_counts_for_a_minute_even_if_its_replica_is_removed() {
        let burst = |second| (second < 2).then_some(second * 500);

        let early = sampled(50, burst);
        assert_eq!(early.rates(MINUTE)[&PARTITION].writes, 10_000);
        assert!(early.rates(RECENT).is_empty() && !early.covers(MINUTE));

        let late = sampled(66, burst);
        assert!(late.rates(MINUTE).is_empty() && late.covers(MINUTE));
    }
}
