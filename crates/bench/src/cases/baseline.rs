//! The case `baseline`: this build against an earlier release, one row at a time.
//!
//! Both clusters run side by side, and take turns in each round.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvapi::RouteTable;
use kvapi::client::RING_PATH;
use loadgen::{Distribution, Schedule};

use super::applications::idempotent;
use super::cpu::{alternate, cpu, record_latency, record_ratio, start};
use super::resilience::beside;
use super::zipfian::{Delay, Setup};
use super::{Run, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::http;
use crate::results::Sample;
use crate::session::{Driver, Load, SentTo};

const CALLS_IN_FLIGHT: usize = 128;
/// Targets for the CPU time, as multiples of the earlier release's.
const PUT_RATIO_MAX: f64 = 0.7;
const GET_RATIO_MAX: f64 = 0.9;
const TRANSACTION_RATIO_MAX: f64 = 0.8;
/// The target for a put with an idempotency key, as a multiple of a plain put.
const IDEMPOTENT_RATIO_MAX: f64 = 1.3;
/// Limits the data of the row with large values.
const DATA_BYTES_MAX: u64 = 64 << 20;
/// Two of six nodes, in different zones.
const STOPPED_NODES: [&str; 2] = ["n5", "n6"];

/// Measures one row, given the directory with the earlier release's binaries.
type Row = fn(&mut Run, &Path) -> Result<()>;

const ROWS: [(&str, Row); 13] = [
    ("interfaces", interfaces),
    ("idempotent", idempotent_puts),
    ("zipf", |run, old| vary(run, old, &[], |it| it.distribution = Distribution::Zipf)),
    ("20-bytes", |run, old| vary(run, old, &[], |it| it.value_bytes = 20)),
    ("16-kib", |run, old| vary(run, old, &[], |it| it.value_bytes = 16 << 10)),
    ("16-calls", |run, old| vary(run, old, &[], |it| it.clients = 16)),
    ("1024-calls", |run, old| vary(run, old, &[], |it| it.clients = 1024)),
    ("tls", |run, old| vary(run, old, &["--secure"], |_| {})),
    ("six-nodes", |run, old| vary(run, old, &["--nodes", "6"], |_| {})),
    ("latency", latency),
    ("far-zones", |run, old| delayed(run, old, Delay::FarZones)),
    ("slow-syncs", |run, old| delayed(run, old, Delay::Syncs)),
    ("no-majority", beside_lost_majority),
];

pub fn row_names() -> impl Iterator<Item = &'static str> {
    ROWS.into_iter().map(|(name, _)| name)
}

pub fn run(run: &mut Run, binaries: Option<&Path>, rows: &[String]) -> Result<()> {
    let binaries = binaries.context("pass --baseline with the binaries of an earlier release")?;

    for (name, row) in super::chosen_rows(ROWS, rows)? {
        run.row = Some(name);
        row(run, binaries)?;
    }
    Ok(())
}

fn interfaces(run: &mut Run, binaries: &Path) -> Result<()> {
    let [library_put, http_put, http_get] = main_loads(run);
    let redis = |name, load: &Load| Load { name, driver: Driver::Redis, ..load.clone() };
    let pairs = (0..library_put.keys / 2).map(|key| vec![2 * key, 2 * key + 1]).collect();
    let transaction = Load {
        name: "transaction of two puts",
        driver: Driver::Raw,
        key_sets: Some(pairs),
        ..library_put.clone()
    };

    let set = redis("Redis SET", &http_put);
    let get = redis("Redis GET", &http_get);
    // A transaction's clean-up follows seconds later, and must not count for another load.
    let loads = [library_put, http_put, set, http_get, get, transaction];
    compare_cpu(run, &start_both(run, binaries, &["--redis"])?, &loads)
}

fn vary(run: &mut Run, binaries: &Path, arguments: &[&str], change: fn(&mut Load)) -> Result<()> {
    let mut loads = main_loads(run);
    for load in &mut loads {
        change(load);
        load.keys = load.keys.min(DATA_BYTES_MAX / load.value_bytes as u64);
    }
    compare_cpu(run, &start_both(run, binaries, arguments)?, &loads)
}

/// The first load must write the keys of the others.
fn compare_cpu(run: &mut Run, clusters: &[Cluster; 2], loads: &[Load]) -> Result<()> {
    clusters.iter().try_for_each(|cluster| run.session.preload(cluster, &loads[0]))?;

    for load in loads {
        let [now, before] = alternate(run, clusters.each_ref(), load)?;
        let ratio_max = if load.key_sets.is_some() {
            TRANSACTION_RATIO_MAX
        } else if load.read_share > 0.0 {
            GET_RATIO_MAX
        } else {
            PUT_RATIO_MAX
        };
        record_ratio(run, &format!("{}: CPU", load.name), (cpu(&now), cpu(&before)), ratio_max);
        run.record(&format!("{}: rate", load.name), compare_rates(&now, &before).1);
    }
    Ok(())
}

fn idempotent_puts(run: &mut Run, binaries: &Path) -> Result<()> {
    let clusters = start_both(run, binaries, &[])?;

    // One cluster's records expire during the other's turn.
    let mut ratios = [Vec::new(), Vec::new()];
    for _ in 0..run.rounds() {
        for (cluster, ratios) in clusters.iter().zip(&mut ratios) {
            let (plain, keyed) = idempotent::measure(run, cluster, CALLS_IN_FLIGHT)?;
            ratios.push(keyed / plain);
        }
    }

    let [(ratio, now), (_, before)] = ratios.map(|ratios| median(ratios, 2, "times a plain put"));
    let target = format!("<= {IDEMPOTENT_RATIO_MAX} times");
    let text = format!("{now} against {before}");
    run.record_with_target("put, Rust client: CPU", text, &target, ratio <= IDEMPOTENT_RATIO_MAX);
    Ok(())
}

fn latency(run: &mut Run, binaries: &Path) -> Result<()> {
    let clusters = start_both(run, binaries, &[])?;
    let [put, ..] = main_loads(run);
    clusters.iter().try_for_each(|cluster| run.session.preload(cluster, &put))?;

    for (name, read_share) in [("put alone", 0.0), ("get alone", 1.0)] {
        let load = Load::small(name, read_share, 1, put.keys);
        let [now, before] = alternate(run, clusters.each_ref(), &load)?;
        record_latency(run, &load, &now, &before);
    }

    let effort = run.session.results.effort;
    let peak = run.session.load(&clusters[1], &put, effort.schedule())?.per_second;
    let half_load = Schedule::Open(peak / 2.0, effort.duration);

    let mut tails = [Vec::new(), Vec::new()];
    for _ in 0..run.rounds() {
        for (cluster, tails) in clusters.iter().zip(&mut tails) {
            let report = run.session.load(cluster, &put, half_load)?;
            tails.push(report.puts.context("no put has succeeded")?.latency_us.p99);
            run.session.settle(cluster)?;
        }
    }

    let [now, before] = tails.map(|tails| median(tails, 0, "µs").0);
    record_ratio(run, "put at half of the baseline's peak: p99", (now, before), 1.0);
    Ok(())
}

fn delayed(run: &mut Run, binaries: &Path, delay: Delay) -> Result<()> {
    let setups = [Setup::start(run, 0, delay, &[])?, Setup::of(run, binaries, 1, delay, &[])?];
    let [put, ..] = main_loads(run);

    compare_put_rates(run, setups.each_ref().map(|setup| &setup.cluster), &put)
}

/// Measures the partitions that keep their majority, while other clients write to the rest.
fn beside_lost_majority(run: &mut Run, binaries: &Path) -> Result<()> {
    let clusters = start_both(run, binaries, &["--nodes", "6"])?;
    let [put, ..] = main_loads(run);

    // The two rings may differ.
    let [now, before] = [lost_keys(&clusters[0], &put)?, lost_keys(&clusters[1], &put)?];
    let with_keys = |is_wanted: fn(bool, bool) -> bool| {
        let keys = (0..).zip(now.iter().zip(&before)).filter(|(_, it)| is_wanted(*it.0, *it.1));
        let sets: Vec<Vec<u64>> = keys.map(|(key, _)| vec![key]).collect();
        ensure!(!sets.is_empty(), "stopping {STOPPED_NODES:?} does not divide the keys");
        Ok(Load { key_sets: Some(sets.into()), ..put.clone() })
    };
    let healthy = with_keys(|now, before| !now && !before)?;
    let lost = with_keys(|now, before| now && before)?;

    for cluster in &clusters {
        for node in STOPPED_NODES {
            cluster.kvctl(&["dev", "stop", node])?;
        }
    }

    // An open loop keeps sending new writes, however long the earlier writes wait.
    let schedule = Schedule::Open(100.0, Duration::from_secs(1));
    let options = run.session.run_options(CALLS_IN_FLIGHT);
    let write_lost = |cluster: &Cluster| drop(cluster.load(&lost, 0, schedule, &options));
    let measure = || compare_put_rates(run, clusters.each_ref(), &healthy);
    beside(|| write_lost(&clusters[0]), || beside(|| write_lost(&clusters[1]), measure))
}

/// Returns for each key of a load whether all of [`STOPPED_NODES`] own it.
fn lost_keys(cluster: &Cluster, load: &Load) -> Result<Vec<bool>> {
    let document = http::get(&cluster.addresses()[0], RING_PATH)?;
    let table = RouteTable::new(serde_json::from_str(&document)?);
    let plan = load.plan(0);

    let mut key = Vec::new();
    let is_lost = |number| {
        plan.write_key(number, &mut key);
        let partition = table.ring().partition_of(&key);
        let owns = |name| table.owners(partition).any(|it| Some(it) == table.node_by_name(name));
        STOPPED_NODES.into_iter().all(owns)
    };
    Ok((0..load.keys).map(is_lost).collect())
}

fn compare_put_rates(run: &mut Run, clusters: [&Cluster; 2], load: &Load) -> Result<()> {
    // The partitions wake up, and elect their leaders.
    for cluster in clusters {
        run.session.load(cluster, load, Schedule::Closed(Duration::from_secs(2)))?;
    }

    let [now, before] = alternate(run, clusters, load)?;
    let (ratio, text) = compare_rates(&now, &before);
    run.record_with_target(&format!("{}: rate", load.name), text, ">= 1 times", ratio >= 1.0);
    Ok(())
}

/// Returns the median ratio of the rounds' rates, and a description.
fn compare_rates(now: &[Sample], before: &[Sample]) -> (f64, String) {
    let ratios = now.iter().zip(before).map(|(now, before)| now.per_second / before.per_second);
    let (ratio, text) = median(ratios, 2, "times");

    let (rate, _) = median(now.iter().map(|it| it.per_second), 0, "");
    let failures: u64 = now.iter().map(|it| it.failures).sum();
    (ratio, format!("{text}, {rate:.0} per second, {failures} failures"))
}

/// Returns a put with the Rust client, and a put and a get over HTTP/1.1 to any node.
fn main_loads(run: &Run) -> [Load; 3] {
    let keys = run.session.results.effort.keys;
    let small = |name, read_share| Load::small(name, read_share, CALLS_IN_FLIGHT, keys);
    [
        Load { driver: Driver::Multiplexed, ..small("put, Rust client", 0.0) },
        Load { sent_to: SentTo::AnyNode, ..small("put, HTTP/1.1", 0.0) },
        Load { sent_to: SentTo::AnyNode, ..small("get, HTTP/1.1", 1.0) },
    ]
}

/// Starts this build and the earlier release.
fn start_both(run: &Run, binaries: &Path, arguments: &[&str]) -> Result<[Cluster; 2]> {
    let config = &run.session.config;
    let earlier =
        ClusterConfig { binaries: binaries.to_owned(), port: config.port + 200, ..config.clone() };
    Ok([start(config, "now", arguments)?, start(&earlier, "baseline", arguments)?])
}
