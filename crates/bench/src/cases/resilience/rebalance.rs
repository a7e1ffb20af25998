//! The case `rebalance`: one of six nodes leads all hot partitions, and every node has the same CPU quota.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use kvapi::RingDocument;
use loadgen::Schedule;
use placement::Ring;
use rustix::process::Signal;

use super::{beside, send};
use crate::cases::{Run, median};
use crate::cluster::Cluster;
use crate::machine::Usage;
use crate::session::Load;

/// The share of a core for each node. Together they leave one of two cores to the clients.
const QUOTA: f64 = 0.15;
/// The CPU time in seconds that a node can save up, and how often its use is checked.
const BURST_SECONDS: f64 = 0.03;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for leaderships to move, and for the clients to learn of it.
const SETTLE: Duration = Duration::from_secs(8);
/// Nodes know their request rates after a minute.
const MEASURING: Duration = Duration::from_secs(55);
const GAIN_MIN: f64 = 1.5;

pub fn run(run: &mut Run) -> Result<()> {
    let rates = (0..run.rounds()).map(|_| before_and_after(run)).collect::<Result<Vec<_>>>()?;
    run.record("before", median(rates.iter().map(|it| it.0), 0, "gets/s").1);
    let (gain, text) = median(rates.iter().map(|it| it.1 / it.0), 2, "times");
    run.record_with_target("after", text, &format!(">= {GAIN_MIN} times"), gain >= GAIN_MIN);
    Ok(())
}

/// Uses a new cluster, because a node that its quota has paused regains leaderships only slowly.
fn before_and_after(run: &Run) -> Result<(f64, f64)> {
    let cluster = Cluster::ringkv(&run.session.config, &["--nodes", "6", "--partitions", "64"])?;
    let document: RingDocument = serde_json::from_value(cluster.admin_get("/v1/ring")?)?;
    let (ring, all) =
        (Ring::new(Arc::new(document.snapshot)), Load::small("get", 1.0, 128, 60_000));
    let (plan, mut key) = (all.plan(0), Vec::new());
    let hot = (0..all.keys).filter(|number| {
        plan.write_key(*number, &mut key);
        ring.primary(ring.partition_of(&key)) == Some(ring.nodes()[0].id)
    });
    let hot: Vec<_> = hot.map(|it| vec![it]).collect();
    let load = Load { keys: hot.len() as u64, key_sets: Some(hot.into()), ..all };
    run.session.preload(&cluster, &load)?;
    run.session.load(&cluster, &load, Schedule::Closed(MEASURING))?;

    let before = gets_per_second(run, &cluster, &load)?;
    cluster.kvctl(&["rebalance", "--by", "requests", "--now", "--yes"])?;
    Ok((before, gets_per_second(run, &cluster, &load)?))
}

fn gets_per_second(run: &Run, cluster: &Cluster, load: &Load) -> Result<f64> {
    run.session.load(cluster, load, Schedule::Closed(SETTLE))?;
    let (pids, started) = (cluster.servers(), Instant::now());
    let overuse = move |pid: u32| {
        Usage::of([pid]).cpu_time.as_secs_f64() - QUOTA * started.elapsed().as_secs_f64()
    };
    let mut lowest: Vec<f64> = pids.iter().copied().map(overuse).collect();
    let enforce_quotas = || {
        for (pid, lowest) in pids.iter().zip(&mut lowest) {
            let overuse = overuse(*pid);
            *lowest = lowest.min(overuse);
            send(if overuse - *lowest > BURST_SECONDS { Signal::STOP } else { Signal::CONT }, *pid);
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let report = beside(enforce_quotas, || {
        run.session.load(cluster, load, Schedule::Closed(run.sizes.load))
    });
    pids.iter().for_each(|pid| send(Signal::CONT, *pid));
    Ok(report?.per_second)
}
