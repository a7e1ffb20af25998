//! Decides for how long a count stays valid, by the writes that have followed it.

use kvcore::storage::WriteOp;
use placement::PartitionId;

use super::tally::Tally;

/// A size may be wrong by one part in this many, or by a few rows.
const TOLERANCE: u64 = 20;
const ROWS_TOLERATED: u64 = 16;
const BYTES_TOLERATED: u64 = 16 << 10;
/// A confirmed trend holds for this many times the writes over which it was observed.
const TREND_REACH: u64 = 3;

/// The writes to each partition's user keys since the store was opened.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteCounters(Vec<Writes>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Writes {
    pub puts: u64,
    pub deletes: u64,
    /// The keys and records of the puts.
    pub bytes: u64,
}

/// A replica's last count, and how earlier writes have changed its size.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    tally: Tally,
    /// The partition's counters when the count began.
    pub writes: Writes,
    trend: Trend,
}

#[derive(Clone, Copy, Debug, Default)]
struct Trend {
    writes: Writes,
    growth: Tally,
    /// Whether the last count has found the predicted size.
    is_confirmed: bool,
}

impl WriteCounters {
    pub fn record(&mut self, op: &WriteOp) {
        let (WriteOp::PutRecord { partition, generation, .. }
        | WriteOp::DeleteRecord { partition, generation, .. }) = op
        else {
            return;
        };
        if *generation != generation.without_system() {
            return;
        }

        let index = partition.as_usize();
        if index >= self.0.len() {
            self.0.resize(index + 1, Writes::default());
        }

        let writes = &mut self.0[index];
        if let WriteOp::PutRecord { key, record, .. } = op {
            writes.puts += 1;
            writes.bytes += (key.len() + record.len()) as u64;
        } else {
            writes.deletes += 1;
        }
    }

    pub(super) fn of(&self, partition: PartitionId) -> Writes {
        self.0.get(partition.as_usize()).copied().unwrap_or_default()
    }
}

impl Writes {
    fn since(self, earlier: Self) -> Self {
        Self {
            puts: self.puts - earlier.puts,
            deletes: self.deletes - earlier.deletes,
            bytes: self.bytes - earlier.bytes,
        }
    }
}

impl Measurement {
    /// Returns the measurement after another count, which began at `writes`.
    pub fn updated(self, tally: Tally, writes: Writes) -> Self {
        let error = self.estimate(writes).stored.abs_diff(tally.stored);
        let is_confirmed = error <= tally.stored / TOLERANCE + BYTES_TOLERATED;
        let latest = Trend {
            writes: writes.since(self.writes),
            growth: tally.minus(self.tally),
            is_confirmed,
        };

        // A trend over more writes has less noise.
        let keeps_trend = is_confirmed
            && self.trend.is_confirmed
            && latest.writes.bytes < self.trend.writes.bytes;
        Self { tally, writes, trend: if keeps_trend { self.trend } else { latest } }
    }

    /// Returns the likely size when the partition's counters have reached `writes`.
    pub fn estimate(self, writes: Writes) -> Tally {
        let new = writes.since(self.writes);
        if self.tally.keys == 0 {
            return Tally { keys: new.puts, bytes: new.bytes, stored: new.bytes, in_blobs: 0 };
        }

        // A replica grows by no more than is written to it.
        let Trend { writes: observed, growth, .. } = self.trend;
        let growth = growth.scaled(new.bytes, observed.bytes.max(growth.bytes));
        self.tally.plus(Tally { keys: growth.keys.min(new.puts), ..growth })
    }

    /// Returns whether [`Measurement::estimate`] is still reliable.
    pub fn is_valid(self, writes: Writes) -> bool {
        let new = writes.since(self.writes);
        let observed = if self.trend.is_confirmed { self.trend.writes } else { Writes::default() };
        let rows_max = self.tally.keys / TOLERANCE + ROWS_TOLERATED;
        let bytes_max = self.tally.bytes / TOLERANCE + BYTES_TOLERATED;

        new.puts <= rows_max.max(TREND_REACH * observed.puts)
            && new.deletes <= rows_max.max(TREND_REACH * observed.deletes)
            && new.bytes <= bytes_max.max(TREND_REACH * observed.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(count: u64) -> Tally {
        Tally { keys: count, bytes: 100 * count, stored: 50 * count, in_blobs: 0 }
    }

    fn puts(count: u64) -> Writes {
        Writes { puts: count, deletes: 0, bytes: 100 * count }
    }

    #[test]
    fn one_count_is_valid_only_for_a_few_more_writes() {
        let counted = Measurement::default().updated(rows(100_000), puts(0));

        assert!(counted.is_valid(puts(4000)));
        assert!(!counted.is_valid(puts(10_000)));
        assert!(!counted.is_valid(Writes { bytes: 1 << 20, ..puts(1) }), "one large value");
    }

    #[test]
    fn steady_overwrites_and_steady_growth_keep_a_size_known() {
        for new_rows in [0, 500_000] {
            let recount = |last: Measurement, round| {
                last.updated(rows(100_000 + round * new_rows), puts(round * 500_000))
            };
            let counted = (0..3).fold(Measurement::default(), recount);

            assert!(counted.is_valid(puts(2_000_000)));
            assert_eq!(
                counted.estimate(puts(2_000_000)).stored,
                rows(100_000 + 4 * new_rows).stored
            );
            assert!(
                !counted.is_valid(Writes { deletes: 90_000, ..puts(1_000_000) }),
                "deletes are new"
            );
        }
    }
}
