//! Plans that use measured sizes and request rates.

use std::collections::BTreeMap;

use super::factor::factor;
use super::*;
use crate::{
    Amounts, Balance, BalanceBy, Measurements, NodeId, PlanRejection, Rebalance, Skew, Weighting,
    plan_weighted,
};

struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 += 1 << 32;
        xxhash_rust::xxh3::xxh3_64(&self.0.to_be_bytes())
    }

    fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    fn uniform(&mut self) -> f64 {
        self.next() as f64 / u64::MAX as f64
    }

    /// Sigma is 2.
    fn log_normal(&mut self) -> u64 {
        let normal =
            (-2.0 * self.uniform().ln()).sqrt() * (std::f64::consts::TAU * self.uniform()).cos();
        (1e5 * (2.0 * normal).exp()) as u64
    }
}

#[derive(Clone)]
struct Cluster {
    ring: Ring,
    weighting: Weighting,
}

impl Cluster {
    fn new(ring: Ring, tenants: usize, random: &mut Random) -> Self {
        let mut loads = vec![(0, 0); ring.partition_bits().count() as usize];
        for _ in 0..tenants {
            let partition = random.below(loads.len());
            loads[partition].0 += random.log_normal();
            loads[partition].1 += random.log_normal();
        }
        let (bytes, requests) = (
            loads.iter().map(|it| Some(it.0)).collect(),
            loads.iter().map(|it| Some(it.1)).collect(),
        );
        Self {
            ring,
            weighting: Weighting {
                balanced_by: BalanceBy::COUNT,
                measurements: Measurements { bytes, requests },
            },
        }
    }

    fn apply(&mut self, change: Change) -> Result<RingPlan, PlanRejection> {
        let by = change.rebalance().unwrap_or_default().by;
        let plan = plan_weighted(self.ring.snapshot(), &[change], &BALANCED, &self.weighting)?;
        self.ring = Ring::clone(&plan.target);
        self.weighting.balanced_by = self.weighting.balanced_by.union(by);
        Ok(plan)
    }

    fn sizes(&self) -> &Amounts {
        &self.weighting.measurements.bytes
    }

    fn bytes_moved(&self, plan: &RingPlan) -> u64 {
        plan.diff
            .partitions
            .iter()
            .map(|it| {
                it.gained.len() as u64 * self.sizes().get(it.partition.get() as usize).unwrap()
            })
            .sum()
    }

    fn bytes_above_mean(&self) -> f64 {
        let mut held = BTreeMap::<NodeId, f64>::new();
        for (partition, size) in self.ring.partition_bits().partitions().zip(self.sizes().known()) {
            self.ring
                .owner_ids(partition)
                .for_each(|it| *held.entry(it).or_default() += size as f64);
        }
        let mean = held.values().sum::<f64>() / self.weights(|_| true).0;
        self.ring
            .nodes()
            .iter()
            .map(|it| (held[&it.id] - mean * f64::from(it.weight.get())).max(0.0))
            .sum()
    }

    /// Returns the sum and the maximum.
    fn weights(&self, filter: impl Fn(&NodeSpec) -> bool) -> (f64, f64) {
        let weights =
            self.ring.nodes().iter().filter(|it| filter(it)).map(|it| f64::from(it.weight.get()));
        weights.fold((0.0, 0.0), |(sum, max), it| (sum + it, it.max(max)))
    }

    /// Returns the skew of bytes and of requests, relative to what the largest partition and three zones allow.
    fn skews(&self) -> (f64, f64) {
        let Measurements { bytes, requests } = &self.weighting.measurements;
        let largest =
            |it: &Amounts| it.known().max().unwrap() as f64 / it.known().sum::<u64>() as f64;
        let all = self.weights(|_| true);
        let bound =
            |amounts, (sum, max): (f64, f64)| all.0 * (1.0 / sum).max(largest(amounts) / max);
        let zones = self.ring.nodes().iter().map(|node| self.weights(|it| it.zone == node.zone));
        (
            Skew::of_replicas(&self.ring, bytes).unwrap().max_over_mean
                / zones.map(|it| bound(bytes, it) / 3.0).fold(0.0, f64::max),
            Skew::of_primaries(&self.ring, requests).unwrap().max_over_mean / bound(requests, all),
        )
    }

    fn with_noise(&self, random: &mut Random) -> Self {
        let mut noisy = self.clone();
        let Measurements { bytes, requests } = &mut noisy.weighting.measurements;
        for amounts in [bytes, requests] {
            *amounts = amounts
                .known()
                .map(|it| Some((it as f64 * (0.95 + 0.1 * random.uniform())) as u64))
                .collect();
        }
        noisy
    }

    fn assert_counts_are_bounded(&self, context: &str) {
        let factor = self.ring.snapshot().replication_factor().get();
        let even =
            Balance::of(&initial_ring(self.ring.partition_bits().get(), factor, self.ring.nodes()));
        for node in Balance::of(&self.ring).nodes {
            let even = even.nodes.iter().find(|it| it.id == node.id).map_or(0, |it| it.copies);
            assert!(
                node.copies <= (3 * (even + 1)).div_ceil(2),
                "{context}: {node:?} instead of {even}"
            );
        }
    }
}

fn rebalance(by: BalanceBy, bytes_max: Option<u64>) -> Change {
    Change::Rebalance(Rebalance { by, bytes_max })
}

fn check_tenants(count: u32, bits: u8) {
    for (weights, seed) in
        [[1, 1, 1], [1, 2, 4]].into_iter().flat_map(|it| (0..10).map(move |seed| (it, seed)))
    {
        let (context, mut random) =
            (format!("{count} nodes, weights {weights:?}, seed {seed}"), Random(seed));
        let nodes: Vec<_> =
            (0..count).map(|it| node(it, it as usize % 3, weights[it as usize / 3 % 3])).collect();
        let mut cluster = Cluster::new(initial_ring(bits, 3, &nodes), 50_000, &mut random);
        let above_mean = cluster.bytes_above_mean();
        let plan = cluster.apply(rebalance(BalanceBy::BOTH, None));
        let (moved, (bytes, requests)) = (
            plan.as_ref().map_or(0, |it| cluster.bytes_moved(it)) as f64 / above_mean,
            cluster.skews(),
        );
        println!("{context}: rebalance: bytes {bytes:.3} requests {requests:.3} moved {moved:.2}");
        assert!(bytes <= 1.05 && requests <= 1.10 && moved <= 1.5, "{context}");
        if plan.is_err() {
            continue;
        }
        let again = cluster.with_noise(&mut random).apply(rebalance(BalanceBy::BOTH, None));
        assert_eq!(again.err(), Some(PlanRejection::NothingToDo), "{context}");

        let new = node(count, 0, weights[random.below(3)]);
        let join = cluster.apply(Change::Join(new.clone())).unwrap();
        assert!(join.flows.iter().all(|it| it.target == new.id), "{context}");
        let mut skews = vec![cluster.skews()];
        for change in [Change::Drain, Change::Remove] {
            // The holder of the largest partition is the hardest node to do without.
            let (_, largest) = cluster
                .sizes()
                .known()
                .zip(cluster.ring.partition_bits().partitions())
                .max()
                .unwrap();
            let leaving = cluster.ring.owner_ids(largest).nth(random.below(3)).unwrap();
            cluster.apply(change(leaving)).unwrap();
            skews.push(cluster.skews());
        }
        println!("{context}: join, drain, repair: {skews:.3?}");
        assert!(skews.iter().all(|it| it.0 <= 1.10), "{context}");
        cluster.assert_counts_are_bounded(&context);
    }
}

#[test]
fn tenants_are_balanced_on_9_nodes_and_stay_so() {
    check_tenants(9, 8);
}

#[test]
fn tenants_are_balanced_on_30_nodes_and_stay_so() {
    check_tenants(30, 10);
}

#[test]
fn tenants_are_balanced_on_120_nodes_and_stay_so() {
    check_tenants(120, 12);
}

fn skewed() -> Cluster {
    Cluster::new(initial_ring(8, 3, &equal_nodes(12, 3)), 2000, &mut Random(1))
}

#[test]
fn a_rebalance_by_requests_moves_no_data_and_a_join_keeps_its_gain() {
    let mut cluster = skewed();
    assert!(cluster.skews().1 > 1.2);
    assert_eq!(cluster.apply(rebalance(BalanceBy::REQUESTS, None)).unwrap().diff.copies_moved, 0);
    assert!(cluster.skews().1 < 1.05);
    cluster.apply(Change::Join(node(12, 0, 1))).unwrap();
    assert!(cluster.skews().1 < 1.05);
}

#[test]
fn a_limit_on_the_data_is_kept_and_is_spent_on_the_fullest_nodes() {
    let needed = skewed().bytes_moved(&skewed().apply(rebalance(BalanceBy::BYTES, None)).unwrap());
    let mut previous = skewed().skews().0;
    for limit in [needed / 8, needed / 2, needed] {
        let mut cluster = skewed();
        let plan = cluster.apply(rebalance(BalanceBy::BYTES, Some(limit))).unwrap();
        assert!(cluster.bytes_moved(&plan) <= limit && cluster.skews().0 < previous);
        previous = cluster.skews().0;
    }
    assert_eq!(
        skewed().apply(rebalance(BalanceBy::BYTES, Some(0))).err(),
        Some(PlanRejection::NothingToDo)
    );
}

#[test]
fn a_drain_of_small_replicas_moves_nothing_between_the_nodes_that_stay() {
    let mut cluster = skewed();
    let heavy = cluster.ring.nodes()[0].clone();
    let size = |it| Some(if cluster.ring.role(it, heavy.id).is_some() { 3000 } else { 1000 });
    cluster.weighting.measurements.bytes =
        cluster.ring.partition_bits().partitions().map(size).collect();
    let plan = cluster.apply(rebalance(BalanceBy::BYTES, None)).unwrap();
    assert!(
        plan.balance_after.copies_max_over_mean > 1.1 && plan.warnings.is_empty(),
        "{:?}",
        plan.warnings
    );
    for leaving in cluster.ring.nodes() {
        let plan = cluster.clone().apply(Change::Drain(leaving.id)).unwrap();
        assert!(plan.nodes.iter().all(|it| it.copies_lost == 0 || it.node == leaving.id));
    }
}

#[test]
fn a_repair_does_not_turn_into_a_rebalance() {
    let mut cluster = skewed();
    cluster.weighting.balanced_by = BalanceBy::BYTES;
    for dead in cluster.ring.nodes() {
        let plan = cluster.clone().apply(Change::Remove(dead.id)).unwrap();
        let lost = plan.diff.partitions.iter().filter(|it| it.lost.contains(&dead.id));
        let lost: u64 =
            lost.filter_map(|it| cluster.sizes().get(it.partition.get() as usize)).sum();
        assert!(cluster.bytes_moved(&plan) < lost * 3 / 2);
    }
}

#[test]
fn a_node_with_the_most_replicas_allowed_swaps_small_ones_for_large_ones() {
    let mut cluster = Cluster::new(initial_ring(6, 3, &equal_nodes(6, 3)), 1, &mut Random(1));
    let heavy = cluster.ring.nodes()[0].id;
    for round in 0..3 {
        let size = |it| Some(if cluster.ring.role(it, heavy).is_some() { 1 << 20 } else { 0 });
        cluster.weighting.measurements.bytes =
            cluster.ring.partition_bits().partitions().map(size).collect();
        cluster.apply(rebalance(BalanceBy::BYTES, None)).unwrap();
        assert!(cluster.skews().0 < 1.05, "round {round}");
        cluster.assert_counts_are_bounded("after swaps");
    }
}

#[test]
fn no_plan_helps_with_one_partition_or_with_an_even_load() {
    for amount in [|it| if it == 7 { 1 << 30 } else { 100 }, |_| 100, |_| 0] {
        let (mut cluster, amounts) = (skewed(), Amounts::from_iter((0..256).map(amount).map(Some)));
        cluster.weighting.measurements = Measurements { bytes: amounts.clone(), requests: amounts };
        assert_eq!(
            cluster.apply(rebalance(BalanceBy::BOTH, None)).err(),
            Some(PlanRejection::NothingToDo)
        );
    }
}

#[test]
fn the_random_policy_cannot_be_rebalanced() {
    let ring = RingSpec::random(8, 3, 16).ring(&equal_nodes(6, 3), None);
    assert_eq!(
        plan(ring.snapshot(), &[rebalance(BalanceBy::BOTH, None)], &RANDOM).err(),
        Some(PlanRejection::RandomPolicy)
    );
}

#[test]
fn any_history_of_changes_keeps_the_zone_rules() {
    for seed in 0..200 {
        let mut random = Random(seed);
        let zones = 1 + random.below(5);
        let new =
            |number, random: &mut Random| node(number, random.below(zones), 1 << random.below(3));
        let nodes: Vec<_> =
            (0..1 + random.below(12) as u32).map(|it| new(it, &mut random)).collect();
        let ring = initial_ring(2 + random.below(5) as u8, 1 + random.below(5) as u8, &nodes);
        let mut cluster = Cluster::new(ring, 1 << random.below(10), &mut random);
        cluster.weighting.balanced_by = BalanceBy::BOTH;
        for step in 0..8 {
            let member = cluster.ring.nodes()[random.below(cluster.ring.nodes().len())].clone();
            let change = match random.below(6) {
                0 => Change::Join(new(100 + step, &mut random)),
                1 => Change::Drain(member.id),
                2 => reweight(&member, 1 << random.below(3)),
                3 => factor(1 + random.below(5) as u8, true),
                _ => rebalance(BalanceBy::BOTH, None),
            };
            let context = format!("seed {seed}, step {step}: {change:?}");
            let by_count = plan(cluster.ring.snapshot(), std::slice::from_ref(&change), &BALANCED)
                .map(|it| it.redundancy_after);
            let Ok(plan) = cluster.apply(change.clone()) else {
                assert!(by_count.is_err() || change.rebalance().is_some(), "{context}");
                continue;
            };
            // The ring rule skips tokens that violate the zone rules.
            let owners =
                plan.target.partition_bits().partitions().flat_map(|it| plan.target.owner_ids(it));
            assert!(owners.eq(plan.target.snapshot().tokens().map(|it| it.node)), "{context}");
            if change.rebalance().is_some() {
                let repeated = cluster.clone().apply(change).err();
                assert_eq!(repeated, Some(PlanRejection::NothingToDo), "{context}");
            }
        }
    }
}

#[test]
fn raising_and_lowering_the_factor_keeps_the_gain() {
    for seed in 0..40 {
        let mut random = Random(seed);
        let mut cluster = Cluster::new(initial_ring(5, 3, &equal_nodes(6, 3)), 0, &mut random);
        cluster.weighting.measurements.bytes = (0..32)
            .map(|_| {
                Some(if random.below(5) == 0 { (2 + random.next() % 6) << 20 } else { 1 << 17 })
            })
            .collect();
        cluster.weighting.measurements.requests = (0..32).map(|_| Some(1)).collect();
        cluster.weighting.balanced_by = BalanceBy::BYTES;
        let _ = cluster.apply(rebalance(BalanceBy::BYTES, None));
        let balanced = cluster.skews().0;
        cluster.apply(factor(5, false)).unwrap();
        assert_eq!(cluster.apply(factor(3, true)).unwrap().diff.copies_moved, 0);
        let skew = cluster.skews().0;
        assert!(skew < 1.1 * balanced, "seed {seed}: {balanced} -> {skew}");
    }
}

#[test]
fn primaries_stay_within_their_band() {
    let mut cluster = Cluster::new(initial_ring(5, 3, &equal_nodes(3, 3)), 0, &mut Random(1));
    let busy = cluster.ring.nodes()[0].id;
    let partitions = || cluster.ring.partition_bits().partitions();
    let hot: Vec<_> = partitions()
        .filter(|partition| cluster.ring.primary(*partition) == Some(busy))
        .take(2)
        .collect();
    cluster.weighting.measurements.requests = partitions()
        .map(|partition| Some(if hot.contains(&partition) { 10_000 } else { 150 }))
        .collect();

    let plan = cluster.apply(rebalance(BalanceBy::REQUESTS, None)).unwrap();
    assert!(plan.balance_after.primaries_max_over_mean < 1.6, "{:?}", plan.balance_after);
}

#[test]
fn a_rebalance_by_bytes_does_not_make_the_busiest_node_busier() {
    for seed in 0..40 {
        let mut cluster =
            Cluster::new(initial_ring(6, 3, &equal_nodes(6, 3)), 500, &mut Random(seed));
        let _ = cluster.apply(rebalance(BalanceBy::REQUESTS, None));
        cluster.weighting.balanced_by = BalanceBy::COUNT;
        let (_, before) = cluster.skews();

        let _ = cluster.apply(rebalance(BalanceBy::BYTES, None));
        let (_, after) = cluster.skews();
        assert!(after <= 1.05 * before, "seed {seed}: {before} -> {after}");
    }
}
