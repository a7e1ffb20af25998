//! The cases `plain` and `beside-transactions`: what transactions cost the requests that do not use
//! them. The case `uniform` compares the transactions themselves with an earlier release.
//!
//! These costs are smaller than the drift of a shared machine between two runs. So each case loads
//! two clusters at the same time, and compares their CPU time per request.

use std::path::Path;

use anyhow::Result;
use loadgen::{Report, Schedule};

use super::keys::{self, Key};
use super::{
    Measurement, concurrently, gets, measure, puts, record_load, run_load, start, transactions,
    warm_up,
};
use crate::cases::{Run, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::session::Load;

/// Targets.
const BASELINE_RATIO_MAX: f64 = 1.03;
const UNIFORM_RATIO_MAX: f64 = 1.10;
const BESIDE_RATIO_MAX: f64 = 1.15;

/// The partitions of `beside-transactions`: that of the plain requests, another participant, and
/// the home.
const PLAIN: u32 = 0;
const ELSEWHERE: u32 = 1;
const HOME: u32 = 2;

/// Runs the case `plain`.
pub fn alone(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let now = start(run, &run.session.config, "now")?;
    let loads = [puts(run), gets(run)];
    compare(run, &now, baseline, &loads, BASELINE_RATIO_MAX)
}

/// Runs the case `uniform`.
pub fn uniform(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let now = start(run, &run.session.config, "now")?;
    let keys = keys::of_puts(run, &now)?;
    let load = |(name, partitions, read_share)| {
        let sets = keys::numbers(&keys::spanning(&keys, partitions));
        Load { name, read_share, ..transactions(run, sets) }
    };
    // Reads come first, so that they do not pay for removing the decisions of writes.
    let loads =
        [("two gets", 2, 1.0), ("ten gets", 10, 1.0), ("two puts", 2, 0.0), ("ten puts", 10, 0.0)]
            .map(load);
    compare(run, &now, baseline, &loads, UNIFORM_RATIO_MAX)
}

fn compare(
    run: &mut Run,
    now: &Cluster,
    baseline: Option<&Path>,
    loads: &[Load],
    ratio_max: f64,
) -> Result<()> {
    let earlier = baseline.map(|binaries| start_second(run, binaries)).transpose()?;
    for load in loads {
        let Some(earlier) = &earlier else {
            let rounds = (0..run.rounds()).map(|_| measure(run, now, load));
            let rounds = rounds.collect::<Result<Vec<_>>>()?;
            record_load(run, load.name, &rounds);
            continue;
        };
        let (mut own, mut others) = (Vec::new(), Vec::new());
        for _ in 0..run.rounds() {
            let [first, second] = measure_both(run, [now, earlier], |cluster, _| {
                run_load(run, cluster, load, run.session.results.effort.schedule())
            })?;
            own.push(first);
            others.push(second);
        }
        record_load(run, load.name, &own);
        record_load(run, &format!("{}, baseline", load.name), &others);
        let ratios = own.iter().zip(&others).map(|(own, other)| micros(own) / micros(other));
        record_ratios(run, &format!("{}: CPU", load.name), ratios, ratio_max);
    }
    Ok(())
}

/// Runs the case `beside-transactions`, with `rate` transactions per second.
///
/// Both clusters run the same transactions and plain requests, but only one has the locks in the
/// partition of the plain requests. The other cluster shows the transactions' own CPU time.
pub fn beside(run: &mut Run, rate: u32) -> Result<()> {
    let config = run.session.config.clone();
    let clusters = [start(run, &config, "ringkv")?, start_second(run, &config.binaries)?];
    let effort = run.session.results.effort;
    let other_keys = keys::locate(run, &clusters[0], effort.keys..2 * effort.keys)?;
    let steady = [PLAIN, ELSEWHERE].map(|participant| {
        let pairs = within(&other_keys, participant).zip(within(&other_keys, HOME));
        transactions(
            run,
            keys::numbers(&pairs.map(|(first, second)| vec![first, second]).collect::<Vec<_>>()),
        )
    });
    let plain_keys = keys::of_puts(run, &clusters[0])?;
    let plain_keys: Vec<_> = within(&plain_keys, PLAIN).map(|key| vec![key]).collect();
    for load in [puts(run), gets(run)] {
        let load = Load { key_sets: Some(keys::numbers(&plain_keys)), ..load };
        let run_plain = |cluster: &Cluster| run_load(run, cluster, &load, effort.schedule());
        let (mut alone, mut beside, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..run.rounds() {
            let clusters = [&clusters[round % 2], &clusters[1 - round % 2]];
            let [plain, _] = measure_both(run, clusters, |cluster, _| run_plain(cluster))?;
            let [shared, apart] = measure_both(run, clusters, |cluster, index| {
                let schedule = Schedule::Open(f64::from(rate), effort.duration);
                let run_steady = || run_load(run, cluster, &steady[index], schedule);
                Ok(concurrently(run_steady, || run_plain(cluster))?.1)
            })?;
            let transaction_micros =
                apart.cpu_micros - micros(&plain) * apart.report.operations as f64;
            let own = (shared.cpu_micros - transaction_micros) / shared.report.operations as f64;
            ratios.push(own / micros(&plain));
            alone.push(plain);
            beside.push(shared);
        }
        record_load(run, &format!("{} alone", load.name), &alone);
        record_load(run, &format!("{} beside transactions, with their CPU", load.name), &beside);
        let name = format!("{}: CPU beside locks", load.name);
        record_ratios(run, &name, ratios.into_iter(), BESIDE_RATIO_MAX);
    }
    Ok(())
}

fn start_second(run: &Run, binaries: &Path) -> Result<Cluster> {
    let first = run.session.config.clone();
    let config = ClusterConfig { binaries: binaries.to_owned(), port: first.port + 200, ..first };
    start(run, &config, "baseline")
}

fn within(keys: &[Key], partition: u32) -> impl Iterator<Item = Key> {
    keys.iter().copied().filter(move |key| key.partition == partition)
}

/// Runs `load` on both clusters at the same time. It also gets the cluster's index.
fn measure_both(
    run: &Run,
    clusters: [&Cluster; 2],
    load: impl Fn(&Cluster, usize) -> Result<Report> + Sync,
) -> Result<[Measurement; 2]> {
    concurrently(|| warm_up(run, clusters[0]), || warm_up(run, clusters[1]))?;
    let measure = |index: usize| {
        let before = clusters[index].usage().cpu_time;
        let report = load(clusters[index], index)?;
        let cpu_time = clusters[index].usage().cpu_time.saturating_sub(before);
        Ok(Measurement { report, cpu_micros: cpu_time.as_secs_f64() * 1e6 })
    };
    Ok(concurrently(|| measure(0), || measure(1))?.into())
}

/// Returns the CPU time per operation.
fn micros(measurement: &Measurement) -> f64 {
    measurement.cpu_micros / measurement.report.operations as f64
}

fn record_ratios(run: &mut Run, name: &str, ratios: impl Iterator<Item = f64>, ratio_max: f64) {
    let (ratio, text) = median(ratios, 3, "times");
    run.record_with_target(name, text, &format!("<= {ratio_max} times"), ratio <= ratio_max);
}
