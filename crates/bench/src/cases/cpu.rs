//! The part `cpu`: what its cases share, and how shards divide the CPU time.
//!
//! The clusters run side by side and take turns in each round. A flush happens in one round but is
//! caused by all rounds, so CPU times are aggregated over all rounds.

use anyhow::{Context, Result};
use loadgen::Latency;

use super::{Run, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::machine::thread_times;
use crate::results::{Part, Sample};
use crate::session::Load;
use crate::temp_dir::TempDir;

const CLIENTS: usize = 128;
/// Shard count of the sharded cluster. The case also multiplies the clients by this factor, so that
/// each shard gets batches of the same size.
const SHARDS: usize = 8;
/// Targets.
const BUSIEST_RATIO_MAX: f64 = 0.25;
const SHARDED_RATIO_MAX: f64 = 1.3;

/// Measures a load on two clusters in turn, for all rounds.
pub fn alternate(run: &mut Run, clusters: [&Cluster; 2], load: &Load) -> Result<[Vec<Sample>; 2]> {
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..run.rounds() {
        for (cluster, samples) in clusters.into_iter().zip(&mut samples) {
            samples.push(measure(run, cluster, load)?);
        }
    }
    Ok(samples)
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
