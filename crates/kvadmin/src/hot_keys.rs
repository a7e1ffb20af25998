//! The hottest keys that each node reports, and their rates in the whole cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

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
}
