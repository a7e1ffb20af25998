//! The case `coordinator-killed`: one node coordinates all transactions and is killed. A key is
//! usable again once it has accepted a put.
//!
//! A lock is recovered through its transaction's home. So both keys of a transaction may wait for a
//! failover if the node led either partition. Each round has a new cluster.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvapi::admin::NODE_PATH;
use kvapi::{NodeInfo, ReplicaRole};
use loadgen::{KeySets, Schedule};
use rustix::process::{Pid, Signal};

use super::keys::{self, Key};
use super::{CLIENTS, concurrently, metric_sum, puts, transactions, under_load};
use crate::cases::{Run, median};
use crate::cluster::Cluster;
use crate::http;
use crate::session::{Load, SentTo};

/// The index of the node that is killed.
const COORDINATOR: usize = 2;
/// More than the clients, to avoid conflicts, but few enough to write all keys in parallel.
const KEY_SETS: usize = 2 * CLIENTS;
/// Targets.
const SECONDS_MAX: f64 = 2.0;
const FAILOVER_SECONDS_MAX: f64 = 4.0;

struct Round {
    /// The time until the keys were usable whose transactions had no partition that the node led.
    not_led: Duration,
    /// The time until the other keys were usable.
    led: Duration,
    /// The number of recoveries. Without any, the kill has left no locks.
    recovered: u64,
}

pub fn run(run: &mut Run) -> Result<()> {
    let rounds = (0..run.rounds()).map(|_| measure(run)).collect::<Result<Vec<_>>>()?;
    let mut record = |name: &str, time: fn(&Round) -> Duration, seconds_max: f64| {
        let (seconds, text) = median(rounds.iter().map(|it| time(it).as_secs_f64()), 2, "s");
        run.record_with_target(name, text, &format!("<= {seconds_max} s"), seconds <= seconds_max);
    };
    record("keys usable, the node led neither partition", |it| it.not_led, SECONDS_MAX);
    record("keys usable, the node led a partition", |it| it.led, FAILOVER_SECONDS_MAX);
    let recovered = median(rounds.iter().map(|it| it.recovered as f64), 0, "transactions").1;
    run.record("recovered after a kill", recovered);
    Ok(())
}

fn measure(run: &Run) -> Result<Round> {
    let cluster = Cluster::ringkv(&run.session.config, &[])?;
    run.stable_terms(&cluster)?;
    let mut sets = keys::spanning(&keys::of_puts(run, &cluster)?, 2);
    sets.truncate(KEY_SETS);
    let load =
        Load { sent_to: SentTo::Node(COORDINATOR), ..transactions(run, keys::numbers(&sets)) };
    let pid = cluster.servers().get(COORDINATOR).context("the coordinator has no pid")?;
    let pid = Pid::from_raw(i32::try_from(*pid)?).context("the pid of a node is 0")?;
    let (_, (not_led, led)) = under_load(run, &cluster, &load, |should_stop| {
        run.sleep(run.session.results.effort.duration)?;
        let partitions = led_partitions(&cluster.addresses()[COORDINATOR])?;
        let is_led = |set: &&Vec<Key>| set.iter().any(|key| partitions.contains(&key.partition));
        let (led, not_led): (Vec<_>, Vec<_>) = sets.iter().partition(is_led);
        ensure!(!led.is_empty() && !not_led.is_empty(), "the leaders are not balanced");
        rustix::process::kill_process(pid, Signal::KILL)?;
        let killed = Instant::now();
        should_stop.store(true, Ordering::Relaxed);
        let until_usable =
            |sets: &[&Vec<Key>]| write_each_key(run, &cluster, sets).map(|()| killed.elapsed());
        concurrently(|| until_usable(&not_led), || until_usable(&led))
    })?;
    let recovered = metric_sum(&cluster, "ringkv_transactions_recovered_total");
    Ok(Round { not_led, led, recovered })
}

fn led_partitions(address: &str) -> Result<BTreeSet<u32>> {
    let node = http::get(address, &format!("{NODE_PATH}?replicas=true"))?;
    let replicas = serde_json::from_str::<NodeInfo>(&node)?.replicas;
    let replicas = replicas.context("the node lists no replicas")?.into_iter();
    Ok(replicas.filter(|it| it.role == ReplicaRole::Leader).map(|it| it.partition.get()).collect())
}

/// Writes all keys in parallel with plain puts, and retries each put until it succeeds.
fn write_each_key(run: &Run, cluster: &Cluster, sets: &[&Vec<Key>]) -> Result<()> {
    let keys: KeySets = sets.iter().copied().flatten().map(|key| vec![key.number]).collect();
    let clients = keys.len();
    // A client that cannot connect moves on to the next node.
    let load = Load { clients, sent_to: SentTo::AnyNode, key_sets: Some(keys), ..puts(run) };
    let report = run.session.load(cluster, &load, Schedule::Preload)?;
    run.session.check_interrupted()?;
    ensure!(report.operations == clients as u64, "keys stayed unusable: {:?}", report.errors);
    Ok(())
}
