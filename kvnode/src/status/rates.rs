//! Computes the request rates of this node's replicas from samples of their counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use placement::PartitionId;

/// Number of request count samples from which rates are computed. Housekeeping takes one per
/// second.
const SAMPLES_MAX: usize = 10;
/// Rates for plans come from samples this far apart, which cover about a minute.
const MINUTE_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const MINUTE_SAMPLES_MAX: usize = 12;

#[derive(Debug, Default)]
pub(super) struct RequestSamples {
    recent: VecDeque<Sample>,
    minute: VecDeque<Sample>,
}

/// The numbers of reads and writes that each replica had served at one instant.
#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    counts: Vec<(PartitionId, u64, u64)>,
}

impl RequestSamples {
    pub fn add(&mut self, at: Instant, counts: Vec<(PartitionId, u64, u64)>) {
        let sample = Sample { at, counts };
        if self
            .minute
            .back()
            .is_none_or(|last| at.duration_since(last.at) >= MINUTE_SAMPLE_INTERVAL)
        {
            self.minute.push_back(sample.clone());
        }
        self.recent.push_back(sample);
        for (samples, count_max) in
            [(&mut self.recent, SAMPLES_MAX), (&mut self.minute, MINUTE_SAMPLES_MAX)]
        {
            samples.drain(..samples.len().saturating_sub(count_max));
        }
    }

    /// Returns each partition's reads and writes per second, in thousandths.
    pub fn recent_rates(&self) -> BTreeMap<PartitionId, (u64, u64)> {
        self.rates_since(self.recent.front())
    }

    /// Returns the requests per second of each busy partition, in thousandths.
    pub fn minute_rates(&self) -> BTreeMap<PartitionId, u64> {
        let rates = self.rates_since(self.minute.front()).into_iter();
        rates
            .map(|(it, (reads, writes))| (it, reads.saturating_add(writes)))
            .filter(|(_, rate)| *rate > 0)
            .collect()
    }

    fn rates_since(&self, first: Option<&Sample>) -> BTreeMap<PartitionId, (u64, u64)> {
        first
            .zip(self.recent.back())
            .map(|(first, last)| rates_between(first, last))
            .unwrap_or_default()
    }
}

fn rates_between(first: &Sample, last: &Sample) -> BTreeMap<PartitionId, (u64, u64)> {
    let millis = u64::try_from(last.at.duration_since(first.at).as_millis()).unwrap_or(u64::MAX);
    if millis == 0 {
        return BTreeMap::new();
    }
    let before: BTreeMap<_, _> = first
        .counts
        .iter()
        .map(|(partition, reads, writes)| (*partition, (*reads, *writes)))
        .collect();
    // A recreated replica counts from 0 again.
    let rate = |now: u64, then: u64| now.saturating_sub(then).saturating_mul(1_000_000) / millis;
    let of = |(partition, reads, writes): &(PartitionId, u64, u64)| {
        let then = before.get(partition).copied().unwrap_or_default();
        (*partition, (rate(*reads, then.0), rate(*writes, then.1)))
    };
    last.counts.iter().map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_computed_between_samples_and_never_negative() {
        let start = Instant::now();
        let partition = PartitionId::new;
        let sample = |seconds, counts| Sample { at: start + Duration::from_secs(seconds), counts };
        let first = sample(0, vec![(partition(1), 100, 10), (partition(2), 500, 50)]);
        let last =
            sample(4, vec![(partition(1), 300, 11), (partition(2), 4, 0), (partition(3), 8, 4)]);
        let rates = rates_between(&first, &last);
        assert_eq!(rates[&partition(1)], (50_000, 250));
        assert_eq!(rates[&partition(2)], (0, 0), "the replica was recreated between the samples");
        assert_eq!(rates[&partition(3)], (2000, 1000));
        assert!(rates_between(&first, &first).is_empty());
    }

    #[test]
    fn a_burst_counts_for_a_minute() {
        let (start, partition, mut samples) =
            (Instant::now(), PartitionId::new(1), RequestSamples::default());
        for second in 0..=65 {
            samples.add(
                start + Duration::from_secs(second),
                vec![(partition, second.min(1) * 500, 0)],
            );
            if second == 50 {
                assert_eq!(
                    (samples.minute_rates()[&partition], samples.recent_rates()[&partition]),
                    (10_000, (0, 0))
                );
            }
        }
        assert!(samples.minute_rates().is_empty());
    }
}
