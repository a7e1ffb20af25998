//! The part `transactions`: their speed, their cost for other requests, contention, the loss of a
//! coordinator, and the hold of a backup.
//!
//! This file has what the cases share: their clusters, loads and measurements. [`keys`] chooses the
//! keys of the transactions.

pub mod hold;
mod keys;
pub mod kill;
pub mod plain;
pub mod shared_key;
pub mod speed;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use loadgen::{KeySets, Report, RunOptions, Schedule, UNFINISHED};

use super::bulk::Action;
use super::writes::Errors;
use super::{Run, cpu, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::http;
use crate::session::Load;

const CLIENTS: usize = 128;
/// Duration of the load that wakes the partitions before a measurement.
const WARM_UP: Duration = Duration::from_millis(200);
/// A coordinator keeps a decision for five seconds, and removes the due ones every five seconds.
const DECISIONS_REMOVED_AFTER: Duration = Duration::from_millis(10_250);
/// Upper bound on the duration of a background load.
const BACKGROUND_MAX: Duration = Duration::from_secs(3600);

/// A load's results, and the CPU time of all servers.
struct Measurement {
    report: Report,
    cpu_micros: f64,
}

fn puts(run: &Run) -> Load {
    Load::small("put", 0.0, CLIENTS, run.session.results.effort.keys)
}

fn gets(run: &Run) -> Load {
    Load::small("get", 1.0, CLIENTS, run.session.results.effort.keys)
}

/// Returns a load of transactions that write these keys.
fn transactions(run: &Run, key_sets: KeySets) -> Load {
    Load { name: "transaction", key_sets: Some(key_sets), ..puts(run) }
}

/// Starts a cluster that has the keys of [`puts`].
fn start(run: &Run, config: &ClusterConfig, name: &str) -> Result<Cluster> {
    let (cluster, load) = (cpu::start(config, name, &[])?, puts(run));
    run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
    Ok(cluster)
}

/// Measures a closed loop of `load` on a warm cluster, until the servers are idle again.
fn measure(run: &Run, cluster: &Cluster, load: &Load) -> Result<Measurement> {
    warm_up(run, cluster)?;
    let before = cluster.usage().cpu_time;
    let report = run_load(run, cluster, load, run.session.results.effort.schedule())?;
    if cluster.ringkv_target().is_some() && load.key_sets.is_some() && load.read_share < 1.0 {
        run.sleep(DECISIONS_REMOVED_AFTER)?;
    }
    run.session.settle(cluster)?;
    let cpu_time = cluster.usage().cpu_time.saturating_sub(before);
    Ok(Measurement { report, cpu_micros: cpu_time.as_secs_f64() * 1e6 })
}

/// Wakes the partitions, which fall asleep while a case waits or another cluster has its turn.
fn warm_up(run: &Run, cluster: &Cluster) -> Result<()> {
    run.session.load(cluster, &puts(run), Schedule::Closed(WARM_UP))?;
    run.session.settle(cluster)
}

/// Runs a load. Fails if no operation succeeds.
fn run_load(run: &Run, cluster: &Cluster, load: &Load, schedule: Schedule) -> Result<Report> {
    let report = run.session.load(cluster, load, schedule)?;
    run.session.check_interrupted()?;
    let system = cluster.system.name();
    ensure!(report.operations > 0, "{system}: no {} succeeded: {:?}", load.name, report.errors);
    Ok(report)
}

/// Runs two functions at the same time.
fn concurrently<A: Send, B>(
    first: impl FnOnce() -> Result<A> + Send,
    second: impl FnOnce() -> Result<B>,
) -> Result<(A, B)> {
    std::thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second();
        Ok((first.join().expect("the load generator does not panic")?, second?))
    })
}

/// Runs a closed loop of `load` until `work` returns, or sets the flag that it receives.
fn under_load<T>(
    run: &Run,
    cluster: &Cluster,
    load: &Load,
    work: impl FnOnce(&AtomicBool) -> Result<T>,
) -> Result<(Report, T)> {
    let options =
        RunOptions { should_stop: Arc::default(), ..run.session.run_options(load.clients) };
    let (report, output) = concurrently(
        || cluster.load(load, 0, Schedule::Closed(BACKGROUND_MAX), &options),
        || {
            let output = work(&options.should_stop);
            options.should_stop.store(true, Ordering::Relaxed);
            output
        },
    )?;
    ensure!(report.operations > 0, "no {} succeeded: {:?}", load.name, report.errors);
    Ok((report, output))
}

/// Returns the CPU time per operation in microseconds, aggregated over all rounds.
fn cpu_per_operation(rounds: &[Measurement]) -> f64 {
    let operations: u64 = rounds.iter().map(|it| it.report.operations).sum();
    rounds.iter().map(|it| it.cpu_micros).sum::<f64>() / operations as f64
}

/// Records a load's rate, CPU time and errors.
fn record_load(run: &mut Run, name: &str, rounds: &[Measurement]) {
    let (_, rate) = median(rounds.iter().map(|it| it.report.per_second), 0, "per second");
    run.record(name, format!("{rate}, {:.1} µs of CPU each", cpu_per_operation(rounds)));
    record_errors(run, name, rounds.iter().map(|it| &it.report));
}

/// Records the errors of a load, if it had any. Operations in flight at the end do not count.
fn record_errors<'a>(run: &mut Run, name: &str, reports: impl IntoIterator<Item = &'a Report>) {
    let mut errors = errors_of(reports);
    errors.0.remove(UNFINISHED);
    if !errors.0.is_empty() {
        run.record(&format!("{name}: errors"), errors.to_string());
    }
}

fn errors_of<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Errors {
    let mut errors = Errors::default();
    for (error, count) in reports.into_iter().flat_map(|report| &report.errors) {
        *errors.0.entry(error.clone()).or_default() += count;
    }
    errors
}

/// Sums the series whose name and labels start with `prefix`, over the nodes that respond.
fn metric_sum(cluster: &Cluster, prefix: &str) -> u64 {
    let value = |line: &str| line.strip_prefix(prefix)?.rsplit(' ').next()?.parse::<u64>().ok();
    let pages = cluster.addresses().iter().flat_map(|address| http::get(address, "/metrics"));
    pages.map(|page| page.lines().filter_map(value).sum::<u64>()).sum()
}
