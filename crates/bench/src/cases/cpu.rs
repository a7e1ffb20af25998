//! The part `cpu`: CPU time per request compared with an earlier release and etcd, and how shards
//! divide that time.
//!
//! The clusters run side by side and take turns in each round. A flush happens in one round but is
//! caused by all rounds, so CPU times are aggregated over all rounds.

use std::path::Path;

use anyhow::{Context, Result};
use loadgen::Latency;

use super::{Run, median};
use crate::cluster::{Cluster, ClusterConfig, System};
use crate::machine::thread_times;
use crate::results::{Part, Sample};
use crate::session::{Load, SentTo};
use crate::temp_dir::TempDir;

const CLIENTS: usize = 128;
/// Shard count of the sharded cluster. The case also multiplies the clients by this factor, so that
/// each shard gets batches of the same size.
const SHARDS: usize = 8;
/// Targets.
const PUT_RATIO_MAX: f64 = 0.7;
const GET_RATIO_MAX: f64 = 0.8;
const BUSIEST_RATIO_MAX: f64 = 0.25;
const SHARDED_RATIO_MAX: f64 = 1.3;

/// Runs the case `baseline`.
pub fn baseline(run: &mut Run, binaries: Option<&Path>) -> Result<()> {
    let binaries = binaries.context("pass --baseline with the programs of an earlier release")?;
    let keys = run.session.results.effort.keys;
    let small = |name, read_share, clients| Load::small(name, read_share, clients, keys);
    let any = |load| Load { sent_to: SentTo::AnyNode, ..load };
    let loads = [
        small("put", 0.0, CLIENTS),
        any(small("put, any node", 0.0, CLIENTS)),
        small("get", 1.0, CLIENTS),
        any(small("get, any node", 1.0, CLIENTS)),
        small("put alone", 0.0, 1),
        small("get alone", 1.0, 1),
    ];
    let config = run.session.config.clone();
    let baseline_config =
        ClusterConfig { binaries: binaries.to_owned(), port: config.port + 200, ..config.clone() };
    let mut clusters = vec![start(&config, "now", &[])?, start(&baseline_config, "baseline", &[])?];
    if run.has_system(System::Etcd) {
        clusters.push(Cluster::start(System::Etcd, &config)?);
    }
    clusters.iter().try_for_each(|cluster| run.session.preload(cluster, &loads[0]))?;
    let mut samples = vec![vec![Vec::new(); clusters.len()]; loads.len()];
    for _ in 0..run.rounds() {
        for (load, samples) in loads.iter().zip(&mut samples) {
            for (cluster, samples) in clusters.iter().zip(samples) {
                samples.push(measure(run, cluster, load)?);
            }
        }
    }
    for (load, samples) in loads.iter().zip(&samples) {
        match load.clients {
            1 => record_latency(run, load, &samples[0], &samples[1]),
            _ => record_cost(run, load, samples),
        }
    }
    Ok(())
}

fn record_cost(run: &mut Run, load: &Load, samples: &[Vec<Sample>]) {
    let (name, now) = (load.name, &samples[0]);
    let ratio_max = if load.read_share > 0.0 { GET_RATIO_MAX } else { PUT_RATIO_MAX };
    record_ratio(run, &format!("{name}: CPU"), (cpu(now), cpu(&samples[1])), ratio_max);
    run.record(
        &format!("{name}: rate"),
        median(now.iter().map(|it| it.per_second), 0, "per second").1,
    );
    for (other, samples) in ["the baseline", "etcd"].into_iter().zip(&samples[1..]) {
        let ratios = now.iter().zip(samples).map(|(now, other)| now.per_second / other.per_second);
        run.record(&format!("{name}: rate against {other}"), median(ratios, 2, "times").1);
    }
}

pub fn record_latency(run: &mut Run, load: &Load, now: &[Sample], baseline: &[Sample]) {
    let p50: fn(&Latency) -> f64 = |it| it.p50;
    for (name, percentile) in [("p50", p50), ("p99", |it| it.p99)] {
        let micros = |samples: &[Sample]| {
            let of =
                |it: &Sample| it.puts.as_ref().or(it.gets.as_ref()).map_or(f64::NAN, percentile);
            median(samples.iter().map(of), 0, "µs").0
        };
        record_ratio(run, &format!("{}: {name}", load.name), (micros(now), micros(baseline)), 1.0);
    }
}

/// Runs the case `shards`.
pub fn shards(run: &mut Run) -> Result<()> {
    let config = run.session.config.clone();
    let single_config = ClusterConfig { port: config.port + 100, ..config.clone() };
    let clusters = [
        start(&config, "sharded", &["--", "--shards", &SHARDS.to_string()])?,
        start(&single_config, "single", &["--", "--shards", "1"])?,
    ];
    for clients in [CLIENTS, SHARDS * CLIENTS] {
        let load = Load::small("put", 0.0, clients, run.session.results.effort.keys);
        clusters.iter().try_for_each(|cluster| run.session.preload(cluster, &load))?;
        let (mut samples, mut busiest) = ([Vec::new(), Vec::new()], [0.0; 2]);
        for _ in 0..run.rounds() {
            for (number, cluster) in clusters.iter().enumerate() {
                let cores = || cluster.servers().iter().map(|server| thread_times(*server, "core"));
                let before: Vec<_> = cores().collect();
                samples[number].push(measure(run, cluster, &load)?);
                for (now, before) in cores().zip(before) {
                    let used = now.iter().map(|(thread, time)| *time - before[thread]).max();
                    busiest[number] += used.unwrap_or_default().as_secs_f64() * 1e6;
                }
            }
        }
        // Each node stores each write.
        let seconds =
            run.session.results.effort.duration.as_secs_f64() * clusters[0].servers().len() as f64;
        let per_write = |number: usize| busiest[number] / (total_rate(&samples[number]) * seconds);
        let name = format!("{clients} clients: a node's busiest thread per put");
        record_ratio(run, &name, (per_write(0), per_write(1)), BUSIEST_RATIO_MAX);
        let name = format!("{clients} clients: CPU per put");
        record_ratio(run, &name, (cpu(&samples[0]), cpu(&samples[1])), SHARDED_RATIO_MAX);
    }
    Ok(())
}

pub fn start(config: &ClusterConfig, name: &str, arguments: &[&str]) -> Result<Cluster> {
    Cluster::ringkv_in(TempDir::create(config.dir.join(name))?, config, arguments)
}

pub fn measure(run: &mut Run, cluster: &Cluster, load: &Load) -> Result<Sample> {
    run.session.measure(Part::Cpu, cluster, load, load.clients as f64)?;
    run.session.results.samples.last().cloned().context("no sample was kept")
}

fn total_rate(samples: &[Sample]) -> f64 {
    samples.iter().map(|it| it.per_second).sum()
}

/// Returns the CPU time of all servers per operation in microseconds, aggregated over all rounds.
pub fn cpu(samples: &[Sample]) -> f64 {
    samples.iter().map(|it| it.cost.server_micros * it.per_second).sum::<f64>()
        / total_rate(samples)
}

pub fn record_ratio(run: &mut Run, name: &str, (micros, other): (f64, f64), ratio_max: f64) {
    let text = format!("{:.2} times ({micros:.1} against {other:.1} µs)", micros / other);
    run.record_with_target(
        name,
        text,
        &format!("<= {ratio_max} times"),
        micros / other <= ratio_max,
    );
}
