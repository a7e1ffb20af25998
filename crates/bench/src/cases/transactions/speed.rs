//! The cases that compare transactions without conflicts with plain requests and with etcd. The
//! loads take turns in each round.

use anyhow::Result;
use loadgen::Report;

use super::{
    Measurement, gets, keys, measure, puts, record_errors, record_load, run_load, start,
    transactions, warm_up,
};
use crate::cases::{Run, median};
use crate::cluster::{Cluster, System};
use crate::session::Load;

/// Targets.
const WRITE_TWO_PERCENT_MIN: f64 = 25.0;
const ETCD_PERCENT_MIN: f64 = 50.0;
const WRITE_TEN_PERCENT_MIN: f64 = 4.0;
const READ_TWO_PERCENT_MIN: f64 = 20.0;
const LATENCY_RATIO_MAX: f64 = 3.5;

/// A load that the transactions are compared with.
struct Reference<'a> {
    cluster: &'a Cluster,
    load: Load,
    /// The target for the transactions' rate, relative to this load's rate.
    percent_min: f64,
}

/// Runs the case `write-two`.
pub fn write_two(run: &mut Run) -> Result<()> {
    let (cluster, load) = start_spanning(run, 2)?;
    let etcd = run.has_system(System::Etcd);
    let etcd = etcd.then(|| Cluster::start(System::Etcd, &run.session.config)).transpose()?;
    let mut references =
        vec![Reference { cluster: &cluster, load: puts(run), percent_min: WRITE_TWO_PERCENT_MIN }];
    if let Some(etcd) = &etcd {
        run.session.preload(etcd, &puts(run))?;
        let load = Load { name: "etcd's Txn", ..load.clone() };
        references.push(Reference { cluster: etcd, load, percent_min: ETCD_PERCENT_MIN });
    }
    compare(run, &cluster, &load, &references)
}

/// Runs the case `write-ten`.
pub fn write_ten(run: &mut Run) -> Result<()> {
    let (cluster, load) = start_spanning(run, 10)?;
    let puts = Reference { cluster: &cluster, load: puts(run), percent_min: WRITE_TEN_PERCENT_MIN };
    compare(run, &cluster, &load, &[puts])
}

/// Runs the case `read-two`.
pub fn read_two(run: &mut Run) -> Result<()> {
    let (cluster, load) = start_spanning(run, 2)?;
    let gets = Reference { cluster: &cluster, load: gets(run), percent_min: READ_TWO_PERCENT_MIN };
    compare(run, &cluster, &Load { read_share: 1.0, ..load }, &[gets])
}

/// Runs the case `one-client`.
pub fn one_client(run: &mut Run) -> Result<()> {
    let (cluster, load) = start_spanning(run, 2)?;
    let loads = [puts(run), load].map(|load| Load { clients: 1, ..load });
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..run.rounds() {
        for (load, rounds) in loads.iter().zip(&mut rounds) {
            warm_up(run, &cluster)?;
            rounds.push(run_load(run, &cluster, load, run.session.results.effort.schedule())?);
        }
    }
    let p50 = |report: &Report| report.puts.as_ref().map_or(f64::NAN, |it| it.latency_us.p50);
    for (load, rounds) in loads.iter().zip(&rounds) {
        run.record(&format!("{}: p50", load.name), median(rounds.iter().map(p50), 0, "µs").1);
        record_errors(run, load.name, rounds);
    }
    let ratios = rounds[1].iter().zip(&rounds[0]).map(|(it, put)| p50(it) / p50(put));
    let (ratio, text) = median(ratios, 2, "times");
    let target = format!("<= {LATENCY_RATIO_MAX} times");
    run.record_with_target("p50 against put", text, &target, ratio <= LATENCY_RATIO_MAX);
    Ok(())
}

/// Starts a cluster, and returns it with transactions that each write this many partitions.
fn start_spanning(run: &Run, partitions: usize) -> Result<(Cluster, Load)> {
    let cluster = start(run, &run.session.config, "ringkv")?;
    let sets = keys::spanning(&keys::of_puts(run, &cluster)?, partitions);
    Ok((cluster, transactions(run, keys::numbers(&sets))))
}

fn compare(run: &mut Run, cluster: &Cluster, load: &Load, references: &[Reference]) -> Result<()> {
    let mut own = Vec::new();
    let mut others: Vec<Vec<Measurement>> = references.iter().map(|_| Vec::new()).collect();
    for _ in 0..run.rounds() {
        for (reference, rounds) in references.iter().zip(&mut others) {
            rounds.push(measure(run, reference.cluster, &reference.load)?);
        }
        own.push(measure(run, cluster, load)?);
    }
    record_load(run, load.name, &own);
    for (Reference { load, percent_min, .. }, rounds) in references.iter().zip(&others) {
        record_load(run, load.name, rounds);
        let pairs = own.iter().zip(rounds);
        let percents = pairs.map(|(own, it)| 100.0 * own.report.per_second / it.report.per_second);
        let (percent, text) = median(percents, 1, "%");
        let (name, target) = (format!("rate against {}", load.name), format!(">= {percent_min}%"));
        run.record_with_target(&name, text, &target, percent >= *percent_min);
    }
    Ok(())
}
