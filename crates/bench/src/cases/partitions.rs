//! The case `many-partitions`: compares 4,096 partitions with 256 for puts and a listing, and
//! measures idle CPU time at 4,096.
//!
//! Both clusters run side by side and take turns in each round.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadgen::Schedule;

use super::bulk::Action;
use super::{Run, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::session::Load;
use crate::temp_dir::TempDir;

const PARTITIONS: [&str; 2] = ["256", "4096"];
const CLIENTS: usize = 128;
/// Targets.
const IDLE_PERCENT_MAX: f64 = 1.0;
const PUT_RATIO_MAX: f64 = 1.25;
const LISTING_RATIO_MAX: f64 = 2.0;

pub fn run(run: &mut Run) -> Result<()> {
    let load = Load::small("put", 0.0, CLIENTS, run.sizes.listed_keys);
    let start = |partitions: &str, port: u16| {
        let config =
            ClusterConfig { port: run.session.config.port + port, ..run.session.config.clone() };
        let dir = TempDir::create(config.dir.join(partitions))?;
        let cluster = Cluster::ringkv_in(dir, &config, &["--partitions", partitions])?;
        run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
        anyhow::Ok(cluster)
    };
    let clusters = [start(PARTITIONS[0], 0)?, start(PARTITIONS[1], 100)?];

    let idle = alternate(run, &clusters[1..], |cluster| idle_percent(run, cluster))?;
    let (percent, text) = median(idle.concat(), 2, "% of a core");
    let target = format!("<= {IDLE_PERCENT_MAX}%");
    run.record_with_target(
        "an idle node, 4096 partitions",
        text,
        &target,
        percent <= IDLE_PERCENT_MAX,
    );

    let listings = alternate(run, &clusters, |cluster| {
        let started = Instant::now();
        let listed = cluster.kvctl(&["scan"])?.lines().count() as u64;
        ensure!(listed == load.keys, "{listed} of {} keys were listed", load.keys);
        Ok(started.elapsed().as_secs_f64())
    })?;
    compare(run, &format!("listing of {} keys", load.keys), "s", &listings, LISTING_RATIO_MAX);

    let puts = alternate(run, &clusters, |cluster| {
        let before = cluster.usage().cpu_time;
        let report = run.session.load(cluster, &load, Schedule::Closed(run.sizes.load))?;
        Ok((cluster.usage().cpu_time - before).as_secs_f64() * 1e6
            / report.operations.max(1) as f64)
    })?;
    compare(run, "CPU per put", "µs", &puts, PUT_RATIO_MAX);
    Ok(())
}

/// Measures each cluster once per round, after its compactions have settled.
fn alternate(
    run: &Run,
    clusters: &[Cluster],
    measure: impl Fn(&Cluster) -> Result<f64>,
) -> Result<Vec<Vec<f64>>> {
    let measure_once = |cluster| {
        run.settle(cluster)?;
        measure(cluster)
    };
    (0..run.rounds()).map(|_| clusters.iter().map(measure_once).collect()).collect()
}

fn idle_percent(run: &Run, cluster: &Cluster) -> Result<f64> {
    let (before, started) = (cluster.usage().cpu_time, Instant::now());
    run.sleep(run.sizes.load)?;
    let used: Duration = cluster.usage().cpu_time - before;
    Ok(100.0 * used.as_secs_f64()
        / started.elapsed().as_secs_f64()
        / cluster.servers().len() as f64)
}

fn compare(run: &mut Run, name: &str, unit: &str, rounds: &[Vec<f64>], ratio_max: f64) {
    for (number, partitions) in PARTITIONS.iter().enumerate() {
        let (_, text) = median(rounds.iter().map(|round| round[number]), 1, unit);
        run.record(&format!("{name}, {partitions} partitions"), text);
    }
    let (ratio, text) = median(rounds.iter().map(|round| round[1] / round[0]), 2, "times");
    run.record_with_target(
        &format!("{name}, ratio"),
        text,
        &format!("<= {ratio_max} times"),
        ratio <= ratio_max,
    );
}
