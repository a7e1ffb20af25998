//! The cases `plain` and `beside-transactions`: what transactions cost the requests that do not use
//! them.

use std::path::Path;

use anyhow::Result;
use loadgen::{Report, Schedule};

use super::{
    DECISIONS_REMOVED_AFTER, Measurement, concurrently, cpu_per_operation, gets, keys, measure,
    puts, record_errors, record_load, run_load, start, transactions, with_cpu_time,
};
use crate::cases::cpu::record_ratio;
use crate::cases::{Run, median};
use crate::cluster::ClusterConfig;

/// Targets.
const BASELINE_RATIO_MAX: f64 = 1.03;
const BESIDE_RATIO_MAX: f64 = 1.15;

/// The rounds of one plain load in `beside-transactions`.
#[derive(Default)]
struct Rounds {
    alone: Vec<Measurement>,
    /// The CPU time includes that of the transactions.
    beside: Vec<Measurement>,
    transactions: Vec<Report>,
}

/// Runs the case `plain`.
pub fn alone(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let config = run.session.config.clone();
    let mut clusters = vec![start(run, &config, "now")?];
    if let Some(binaries) = baseline {
        let config =
            ClusterConfig { binaries: binaries.to_owned(), port: config.port + 200, ..config };
        clusters.push(start(run, &config, "baseline")?);
    }
    for load in [puts(run), gets(run)] {
        let mut rounds = [Vec::new(), Vec::new()];
        for _ in 0..run.rounds() {
            for (cluster, rounds) in clusters.iter().zip(&mut rounds) {
                rounds.push(measure(run, cluster, &load)?);
            }
        }
        let [now, earlier] = rounds;
        record_load(run, load.name, &now);
        if baseline.is_some() {
            record_load(run, &format!("{}, baseline", load.name), &earlier);
            let micros = (cpu_per_operation(&now), cpu_per_operation(&earlier));
            record_ratio(run, &format!("{}: CPU", load.name), micros, BASELINE_RATIO_MAX);
        }
    }
    Ok(())
}

/// Runs the case `beside-transactions`, with `rate` transactions per second.
pub fn beside(run: &mut Run, rate: u32) -> Result<()> {
    let cluster = start(run, &run.session.config, "ringkv")?;
    let effort = run.session.results.effort;
    let other_keys = keys::locate(run, &cluster, effort.keys..2 * effort.keys)?;
    let steady = transactions(run, keys::numbers(&keys::spanning(&other_keys, 2)));
    let loads = [puts(run), gets(run)];
    let run_steady = || {
        let schedule = Schedule::Open(f64::from(rate), effort.duration);
        let report = run_load(run, &cluster, &steady, schedule)?;
        run.sleep(DECISIONS_REMOVED_AFTER)?;
        Ok(report)
    };
    let (mut steady_alone, mut rounds) = (Vec::new(), [Rounds::default(), Rounds::default()]);
    for _ in 0..run.rounds() {
        let (report, cpu_micros) = with_cpu_time(run, &cluster, run_steady)?;
        steady_alone.push(Measurement { report, cpu_micros });
        for (load, rounds) in loads.iter().zip(&mut rounds) {
            rounds.alone.push(measure(run, &cluster, load)?);
            let run_plain = || run_load(run, &cluster, load, effort.schedule());
            let ((transactions, report), cpu_micros) =
                with_cpu_time(run, &cluster, || concurrently(run_steady, run_plain))?;
            rounds.beside.push(Measurement { report, cpu_micros });
            rounds.transactions.push(transactions);
        }
    }
    record_load(run, "transactions alone", &steady_alone);
    for (load, rounds) in loads.iter().zip(&rounds) {
        record_beside(run, load.name, rounds, cpu_per_operation(&steady_alone));
    }
    Ok(())
}

fn record_beside(run: &mut Run, name: &str, rounds: &Rounds, transaction_micros: f64) {
    record_load(run, &format!("{name} alone"), &rounds.alone);
    record_load(run, &format!("{name} beside transactions, with their CPU"), &rounds.beside);
    let steady_name = format!("transactions beside {name}s");
    let (_, rate) = median(rounds.transactions.iter().map(|it| it.per_second), 0, "per second");
    run.record(&steady_name, rate);
    record_errors(run, &steady_name, &rounds.transactions);

    let transactions: u64 = rounds.transactions.iter().map(|it| it.operations).sum();
    let operations: u64 = rounds.beside.iter().map(|it| it.report.operations).sum();
    let (alone, total) = (cpu_per_operation(&rounds.alone), cpu_per_operation(&rounds.beside));
    let own = total - transaction_micros * transactions as f64 / operations as f64;
    let subtracted_name = format!("{name}: CPU, without that of the transactions");
    record_ratio(run, &subtracted_name, (own, alone), BESIDE_RATIO_MAX);
    // Alone, transactions share fewer batches and fsyncs, so the subtraction can be too large.
    run.record(&format!("{name}: CPU, upper bound"), format!("{:.2} times", total / alone));
}
