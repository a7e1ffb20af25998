//! The cases `cold-listing` and `clean-restart`: nodes that have just started.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cases::Run;
use crate::cases::bulk::Action;
use crate::cases::shim::Shim;
use crate::cluster::{Cluster, ClusterConfig};
use crate::http::get;
use crate::session::Load;

const LISTING: &str = "/v1/kv?limit=10&keys_only=true";
const READ_DELAY: Duration = Duration::from_millis(1);
const LARGE_VALUE_BYTES: usize = 128 << 10;

pub fn cold_listing(run: &mut Run) -> Result<()> {
    let shim = Shim::build(&run.session.config.dir)?;
    let config = ClusterConfig { environment: shim.environment(), ..run.session.config.clone() };

    for (partitions, millis_max) in [("1024", 100.0), ("4096", 5000.0)] {
        let mut cluster = Cluster::ringkv(&config, &["--partitions", partitions])?;
        fill(run, &cluster, 50_000, 1000)?;

        let mut rounds = Vec::new();
        for _ in 0..run.rounds() {
            restart(run, &mut cluster)?;
            shim.start(READ_DELAY)?;

            let began = Instant::now();
            get(&cluster.addresses()[0], LISTING)?;
            rounds.push(began.elapsed().as_secs_f64() * 1e3);
            shim.stop()?;
        }
        run.record_at_most(
            &format!("{partitions} partitions, 1 ms reads"),
            rounds,
            "ms",
            millis_max,
        );
    }

    let mut cluster = Cluster::ringkv(&config, &[])?;
    fill(run, &cluster, 1000, LARGE_VALUE_BYTES)?;
    restart(run, &mut cluster)?;

    let before = cluster.usage().read_call_bytes;
    get(&cluster.addresses()[0], LISTING)?;
    let values = (cluster.usage().read_call_bytes - before) as f64 / LARGE_VALUE_BYTES as f64;
    run.record_at_most("among 128 KiB values", vec![values], "values read", 100.0);
    Ok(())
}

pub fn clean_restart(run: &mut Run) -> Result<()> {
    let mut cluster = Cluster::ringkv(&run.session.config, &[])?;

    let mut rounds = Vec::new();
    for _ in 0..run.rounds() {
        fill(run, &cluster, 400_000, 256)?;
        cluster.restart(&[])?;
        rounds.push(cluster.usage().cpu_time.as_secs_f64() / cluster.servers().len() as f64);
    }

    run.record_at_most("CPU time of a node until it is ready", rounds, "s", 1.0);
    Ok(())
}

fn fill(run: &Run, cluster: &Cluster, keys: u64, value_bytes: usize) -> Result<()> {
    let plan = Load { value_bytes, ..Load::small("put", 0.0, 1, keys) }.plan(0);
    run.bulk(cluster, &plan, 0..keys, Action::Put)
}

/// Empties the caches, and waits for the elections.
fn restart(run: &Run, cluster: &mut Cluster) -> Result<()> {
    cluster.restart(&[])?;
    run.session.settle(cluster)
}
