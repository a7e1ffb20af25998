//! Divides a backup or restore among several processes, and sizes the concurrency of each.

use std::fmt;
use std::num::NonZero;
use std::ops::Range;
use std::str::FromStr;

/// Maximum number of parts.
pub(crate) const COUNT_MAX: usize = 1024;
/// One transfer keeps a node busy while the previous one is being sorted and stored.
const TRANSFERS_PER_NODE: usize = 2;
/// Transfers mostly wait for nodes, so there are several for each local core.
const TRANSFERS_PER_CORE: usize = 8;
/// Each transfer takes up to about 64 MiB of memory.
const TRANSFERS_MAX: usize = 64;
/// Covers the latency of the target in a small cluster.
const TRANSFERS_MIN: usize = 4;

/// One of several equal shares of a backup or restore, written as `3/16`.
///
/// Part 0 is another name for the last part, so parts can be numbered from 0 or from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Zero-based.
    pub(crate) index: usize,
    pub(crate) count: usize,
}

impl Part {
    /// The only part of an undivided operation.
    pub const WHOLE: Self = Self { index: 0, count: 1 };

    /// The number of the part, from 1.
    #[must_use]
    pub fn number(self) -> usize {
        self.index + 1
    }

    /// Returns this part's share of `total` items.
    pub(crate) fn of(self, total: usize) -> Range<usize> {
        total * self.index / self.count..total * (self.index + 1) / self.count
    }

    /// Returns how many transfers this part runs at a time, so that all parts together keep the
    /// nodes busy.
    pub(crate) fn concurrency(self, nodes: usize) -> usize {
        self.concurrency_on(nodes, std::thread::available_parallelism().map_or(1, NonZero::get))
    }

    fn concurrency_on(self, nodes: usize, cores: usize) -> usize {
        let for_cluster = (nodes * TRANSFERS_PER_NODE).max(TRANSFERS_MIN);
        for_cluster.div_ceil(self.count).min(cores * TRANSFERS_PER_CORE).min(TRANSFERS_MAX)
    }
}

impl FromStr for Part {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text.split_once('/').and_then(|(number, count)| {
            Some((number.parse::<usize>().ok()?, count.parse::<usize>().ok()?))
        });
        match numbers {
            Some((number, count @ 1..=COUNT_MAX)) if number <= count => {
                Ok(Self { index: (number + count - 1) % count, count })
            }
            _ => {
                Err(format!("expected NUMBER/COUNT, such as 3/16, with at most {COUNT_MAX} parts"))
            }
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number(), self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(text: &str) -> Part {
        text.parse().unwrap()
    }

    #[test]
    fn parts_numbered_from_zero_or_one_cover_each_item_once() {
        for (first, total) in [(0, 2), (1, 2), (0, 256), (1, 256)] {
            let parts = (first..first + 7).map(|number| part(&format!("{number}/7")));
            let mut items: Vec<_> = parts.flat_map(|part| part.of(total)).collect();
            items.sort_unstable();
            assert_eq!(items, Vec::from_iter(0..total));
        }
        for text in ["", "3", "5/4", "0/0", "-1/4", "1/1025", "1/2/3"] {
            assert!(text.parse::<Part>().is_err(), "{text}");
        }
    }

    #[test]
    fn concurrency_follows_the_nodes_and_the_cores() {
        let whole = |nodes, cores| Part::WHOLE.concurrency_on(nodes, cores);
        assert_eq!([whole(1, 8), whole(12, 8), whole(12, 2), whole(120, 96)], [4, 24, 16, 64]);
        assert_eq!(part("1/16").concurrency_on(120, 8), 15);
        assert_eq!(part("1/16").concurrency_on(3, 8), 1);
    }
}
