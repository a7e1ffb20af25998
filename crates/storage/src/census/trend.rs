//! Decides for how long a count stays valid, by the writes that have followed it.

use super::sketch::KeySketch;
use super::tally::Tally;
use super::writes::Writes;

/// A size may be wrong by one part in this many, or by a few rows.
const TOLERANCE: u64 = 20;
const ROWS_TOLERATED: u64 = 16;
const BYTES_TOLERATED: u64 = 16 << 10;
/// A confirmed trend holds for this many times the writes over which it was observed.
const TREND_REACH: u64 = 3;

/// A replica's last count, and how earlier writes have changed its size.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    tally: Tally,
    /// The partition's writes that the count has seen.
    writes: Writes,
    trend: Trend,
}

#[derive(Clone, Copy, Debug, Default)]
struct Trend {
    writes: Writes,
    growth: Tally,
    /// Whether the last count has found the predicted size.
    is_confirmed: bool,
}

impl Measurement {
    /// Returns the measurement after another count, which has seen `writes`.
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
        let growth = self.predict_growth(new);
        let grown = self.tally.plus(growth);

        // A put adds a key only if the key is new, or was deleted.
        let overwrites = growth.keys.saturating_sub(new.first_puts + writes.deletes);
        if overwrites <= KeySketch::error_max(growth.keys, grown.keys) {
            return grown;
        }

        let overwritten = grown.scaled(overwrites, grown.keys);
        self.tally.plus(growth.minus(overwritten))
    }

    /// Returns what these writes add if they are like the earlier writes.
    fn predict_growth(self, new: Writes) -> Tally {
        if self.tally.keys == 0 {
            return Tally { keys: new.puts, bytes: new.bytes, stored: new.bytes, in_blobs: 0 };
        }

        // A replica grows by no more than is written to it.
        let Trend { writes: observed, growth, .. } = self.trend;
        let growth = growth.scaled(new.bytes, observed.bytes.max(growth.bytes));
        Tally { keys: growth.keys.min(new.puts), ..growth }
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
        Writes { puts: count, first_puts: count, deletes: 0, bytes: 100 * count }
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

    /// Returns the measurement after a load of 100,000 keys, with a confirmed trend.
    fn loaded() -> Measurement {
        let recount = |last: Measurement, keys| last.updated(rows(keys), puts(keys));
        [0, 50_000, 100_000].into_iter().fold(Measurement::default(), recount)
    }

    #[test]
    fn overwrites_after_a_load_are_not_taken_for_more_of_the_load() {
        let overwritten = Writes { first_puts: 100_000, ..puts(200_000) };
        let estimate = loaded().estimate(overwritten);

        assert_eq!((estimate.keys, estimate.bytes), (100_000, rows(100_000).bytes));
    }

    #[test]
    fn deleted_keys_that_are_written_again_count_as_growth() {
        let deleted = Writes { deletes: 100_000, ..puts(100_000) };
        let emptied = loaded().updated(rows(0), deleted);
        let reloaded = Writes { puts: 200_000, bytes: 2 * deleted.bytes, ..deleted };

        assert_eq!(emptied.estimate(reloaded).keys, 100_000);
    }
}
