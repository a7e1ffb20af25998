//! Tests the closed forms of [`super::super::theory`] against their stated values, and rings
//! against the closed forms.

use super::rules;
use crate::simulate::theory::{
    fair_movement, fair_share, modulo_moved, new_node_share, share_variation,
    share_variation_floor, share_variation_partitioned,
};
use crate::simulate::{FleetSpec, Load, PartitionLoads, Spread, loads_of};
use crate::{NodeState, PartitionBits, ReplicationFactor, TokenPolicy};

const TIB: f64 = (1_u64 << 40) as f64;
const GIB: f64 = (1_u64 << 30) as f64;

fn assert_near(value: f64, stated: f64, tolerance: f64) {
    assert!((value - stated).abs() <= tolerance, "{value}, stated {stated}");
}

#[test]
fn the_closed_forms_give_the_stated_values() {
    // The tolerance is half a unit of the last stated digit.
    for (nodes, tokens, stated, digit) in [
        (9, 128, 0.0833, 5e-5),
        (9, 256, 0.0589, 5e-5),
        (1000, 1, 0.99900, 5e-6),
        (1000, 10, 0.31605, 5e-6),
        (1000, 100, 0.09995, 5e-6),
        (1000, 1000, 0.03161, 5e-6),
    ] {
        assert_near(share_variation(nodes, tokens), stated, digit);
    }
    let (mean, deviation) = new_node_share(30, 256);
    assert_near(mean, 0.0323, 5e-5);
    assert_near(deviation, 0.0020, 5e-5);
    assert_near(modulo_moved(120, 121), 0.9917, 5e-5);
    assert_near(modulo_moved(10, 11), 0.909, 5e-4);
    assert_near(modulo_moved(4, 5), 0.8, 1e-12);
    assert_near(modulo_moved(5, 4), 0.8, 1e-12);
    assert_eq!(modulo_moved(7, 7), 0.0);
}

#[test]
fn of_24_tebibytes_modulo_moves_nearly_all_and_the_ring_203_gibibytes() {
    assert_near(modulo_moved(120, 121) * 24.0, 23.8, 0.05);
    let (share, _) = new_node_share(120, 100);
    assert_near(share * 24.0 * TIB / GIB, 203.0, 0.5);
    // The same in replicas: a node joins three zones of 40 nodes, each of which holds every key
    // once.
    let mut spec = FleetSpec::equal(120, 3, 1);
    let before = spec.topology().unwrap();
    spec.nodes = 121;
    let after = spec.topology().unwrap();
    let replicas = fair_movement(before.nodes(), after.nodes(), ReplicationFactor::DEFAULT);
    assert_near(replicas, 1.0 / 41.0, 1e-12);
}

/// Returns the nodes' shares, relative to the mean, on a ring without partitions: the arcs between
/// sorted hashes.
fn unpartitioned_shares(nodes: u32, tokens: u32, draw: u32) -> Vec<f64> {
    let mut positions: Vec<(u64, u32)> = (0..nodes * tokens)
        .map(|token| {
            let seed = [draw.to_be_bytes(), token.to_be_bytes()].concat();
            (xxhash_rust::xxh3::xxh3_64(&seed), token % nodes)
        })
        .collect();
    positions.sort_unstable();
    let mut shares = vec![0.0; nodes as usize];
    let mut previous = positions[positions.len() - 1].0;
    for (position, node) in positions {
        let arc = position.wrapping_sub(previous) as f64;
        shares[node as usize] += arc / 2_f64.powi(64) * f64::from(nodes);
        previous = position;
    }
    shares
}

/// Returns the probability density of a share relative to its mean, with T tokens. This is the
/// density of Gamma(T, T), which the scaled Beta(T, (S-1) T) approaches for many nodes.
fn density(tokens: u32, at: f64) -> f64 {
    let t = f64::from(tokens);
    let ln_gamma: f64 = (1..tokens).map(|k| f64::from(k).ln()).sum();
    (t * t.ln() + (t - 1.0) * at.ln() - t * at - ln_gamma).exp()
}

/// Reproduces the table for rings of 1000 buckets in the jump hash paper.
#[test]
fn the_spread_of_a_thousand_buckets_matches_the_jump_paper() {
    const DRAWS: u32 = 4;
    let samples = 1000.0 * f64::from(DRAWS);
    for (points, deviation, low, high) in [
        (1, 0.9979060, 0.005, 5.25),
        (10, 0.3151810, 0.37, 1.98),
        (100, 0.0996996, 0.76, 1.28),
        (1000, 0.0315723, 0.92, 1.09),
    ] {
        let mut shares: Vec<f64> =
            (0..DRAWS).flat_map(|draw| unpartitioned_shares(1000, points, draw)).collect();
        shares.sort_by(f64::total_cmp);
        let variation = Spread::of_weighted(shares.iter().map(|share| (*share, 1.0))).variation;
        // A standard deviation estimated from n samples has a relative error of sqrt((k - 1) / 4n),
        // where k = 3 + 6/T is the kurtosis of a Gamma variable. Both figures are such estimates.
        let kurtosis = 3.0 + 6.0 / f64::from(points);
        let tolerance = 3.0 * (2.0 * (kurtosis - 1.0) / (4.0 * samples)).sqrt();
        assert_near(variation / deviation, 1.0, tolerance);
        assert_near(variation / share_variation(1000, points), 1.0, tolerance);
        // The standard error of a quantile is sqrt(p (1 - p) / n) divided by the density at that
        // point. Add half a digit for rounding.
        let edge = (0.005 * samples) as usize;
        for (found, stated) in [(shares[edge], low), (shares[shares.len() - edge], high)] {
            let deviation = (2.0 * 0.005 * 0.995 / samples).sqrt() / density(points, stated);
            assert_near(found, stated, 3.0 * deviation + 0.005);
        }
    }
}

/// Returns the bucket sizes, relative to their mean, of a jump hash that draws `bits` random bits
/// per jump. From bucket b, the next bucket is at least k for floor((b + 1) 2^bits / k) of the
/// draws, so no sampling is needed.
fn jump_sizes(bits: u32) -> Vec<f64> {
    const BUCKETS: u64 = 1000;
    let reaches = |from: u64, to: u64| (((from + 1) << bits) / to) as f64 / (1_u64 << bits) as f64;
    let mut visits = vec![0.0; BUCKETS as usize];
    visits[0] = 1.0;
    for bucket in 0..BUCKETS {
        for next in bucket + 1..BUCKETS {
            let lands = reaches(bucket, next) - reaches(bucket, next + 1);
            visits[next as usize] += visits[bucket as usize] * lands;
        }
    }
    (0..BUCKETS)
        .map(|bucket| visits[bucket as usize] * reaches(bucket, BUCKETS) * BUCKETS as f64)
        .collect()
}

/// The paper's table gives jump hash a deviation of 0.00000000764. The paper's published code,
/// which this crate uses, draws 31 bits and has a deviation of 0.000000244, still too small to show
/// in any load. The paper's figure lies between the deviations for 36 and 37 bits.
#[test]
fn the_deviation_of_jump_follows_from_the_bits_that_it_draws() {
    let variation =
        |bits| Spread::of_weighted(jump_sizes(bits).iter().map(|size| (*size, 1.0))).variation;
    assert_near(variation(31), 0.000_000_244, 0.000_000_000_5);
    assert!(variation(37) < 0.000_000_007_64 && 0.000_000_007_64 < variation(36));
    let mut sizes = jump_sizes(37);
    sizes.sort_by(f64::total_cmp);
    assert_near(sizes[5], 0.999_999_98, 5e-9);
    assert_near(sizes[994], 1.000_000_02, 5e-9);
}

/// Returns equal partition loads, so that the spread comes from the ring alone.
fn one_key_each(bits: PartitionBits) -> PartitionLoads {
    let mut loads = PartitionLoads::new(bits);
    for partition in bits.partitions() {
        loads.add_to(partition, Load { keys: 1, bytes: 1, millirequests: 1 });
    }
    loads
}

#[test]
fn partitioning_adds_the_variation_that_the_closed_form_predicts() {
    for (nodes, tokens) in [(9, 128), (30, 1), (1000, 10)] {
        let partitioned = share_variation_partitioned(nodes, tokens, 1 << 22);
        assert_near(partitioned / share_variation(nodes, tokens), 1.0, 0.01);
        let many_tokens = share_variation_partitioned(nodes, 100_000, 256);
        assert_near(many_tokens / share_variation_floor(nodes, 256), 1.0, 0.01);
    }
    assert_eq!(share_variation_partitioned(1, 1, 16), 0.0);
    for (nodes, tokens, bits) in
        [(40, 4, 8), (40, 32, 8), (40, 256, 8), (120, 64, 12), (120, 512, 12)]
    {
        const DRAWS: u32 = 24;
        let rules = rules(bits, 1, TokenPolicy::Random, tokens);
        let loads = one_key_each(rules.partition_bits);
        let squares: f64 = (0..u64::from(DRAWS))
            .map(|seed| {
                let ring = rules.ring(FleetSpec::equal(nodes, 1, seed).topology().unwrap(), None);
                let ring = ring.unwrap();
                let sums = loads_of(&ring, &loads).primaries;
                let spread = Spread::of(ring.nodes(), &sums, crate::simulate::Measure::Keys);
                spread.variation.powi(2)
            })
            .sum();
        let measured = (squares / f64::from(DRAWS)).sqrt();
        let expected = share_variation_partitioned(nodes, tokens, 1 << bits);
        // There are about `DRAWS` x S samples, with at most the kurtosis of four tokens.
        let tolerance = 3.0 * (3.5_f64 / (4.0 * f64::from(DRAWS * nodes))).sqrt();
        assert_near(measured / expected, 1.0, tolerance);
    }
}

#[test]
fn fair_shares_follow_weights_inside_zones_or_over_all() {
    let spec = FleetSpec { nodes: 9, zones: 3, weights: vec![1, 2, 4], seed: 1 };
    let mut nodes = spec.topology().unwrap().nodes().to_vec();
    let three = ReplicationFactor::DEFAULT;
    let one = ReplicationFactor::new(1).unwrap();
    for node in &nodes {
        let weight = f64::from(node.weight.get());
        assert_near(fair_share(&nodes, three, node), weight / 7.0, 1e-12);
        assert_near(fair_share(&nodes, one, node), weight / 21.0, 1e-12);
    }
    nodes[0].state = NodeState::Draining;
    assert_eq!(fair_share(&nodes, three, &nodes[0]), 0.0);
    let two = FleetSpec::equal(2, 1, 1).topology().unwrap();
    assert_near(fair_share(two.nodes(), three, &two.nodes()[0]), 1.0, 0.0);
}
