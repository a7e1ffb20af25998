//! The case `expiry`: what a node writes while a few keys expire beside unchanging data.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadgen::{Distribution, Plan, PlanOptions};

use super::Run;
use super::bulk::Action;
use crate::cluster::Cluster;
use crate::machine::Usage;

const UNCHANGING_VALUE_BYTES: usize = 1000;
const EXPIRING_VALUE_BYTES: usize = 100;
/// 150 keys a second.
const KEYS_PER_STEP: u64 = 15;
const STEP: Duration = Duration::from_millis(100);
const MEGABYTES_PER_SECOND_MAX: f64 = 1.0;

pub fn run(run: &mut Run) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &[])?;
    let keys = run.sizes.unchanging_bytes / UNCHANGING_VALUE_BYTES as u64;
    run.bulk(&cluster, &plan("data-", UNCHANGING_VALUE_BYTES), 0..keys, Action::Put)?;
    cluster.kvctl(&["compact"])?;
    run.settle(&cluster)?;

    let control = measure(run, &cluster, "kept-", Action::Put)?;
    run.record("without expiry, written on the worst node", format!("{control:.2} MB/s"));

    let rate = measure(run, &cluster, "session-", Action::PutWithTtl(run.sizes.ttl))?;
    run.record_with_target(
        "with expiry, written on the worst node",
        format!("{rate:.2} MB/s"),
        &format!("<= {MEGABYTES_PER_SECOND_MAX} MB/s"),
        rate <= MEGABYTES_PER_SECOND_MAX,
    );
    Ok(())
}

/// Writes new keys at a steady rate. Returns the highest rate at which a server wrote, in MB/s.
///
/// It counts the bytes of write calls, because the kernel counts a whole page for each small sync.
fn measure(run: &Run, cluster: &Cluster, prefix: &str, action: Action) -> Result<f64> {
    let written = || -> Vec<u64> {
        cluster.servers().iter().map(|pid| Usage::of([*pid]).write_call_bytes).collect()
    };
    let plan = plan(prefix, EXPIRING_VALUE_BYTES);
    let before = written();
    let started = Instant::now();

    let mut steps: u32 = 0;
    while started.elapsed() < run.sizes.expiry {
        let first = u64::from(steps) * KEYS_PER_STEP;
        run.bulk(cluster, &plan, first..first + KEYS_PER_STEP, action)?;
        steps += 1;
        run.sleep((STEP * steps).saturating_sub(started.elapsed()))?;
    }

    let bytes = written().into_iter().zip(before).map(|(now, before)| now.saturating_sub(before));
    let bytes = bytes.max().unwrap_or(0);
    ensure!(bytes > 0, "the servers have exited");
    Ok(bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
}

fn plan(prefix: &str, value_bytes: usize) -> Plan {
    Plan::new(PlanOptions {
        seed: 0,
        keys: 1,
        read_share: 0.0,
        distribution: Distribution::Uniform,
        value_bytes,
        key_prefix: prefix.to_owned(),
    })
}
