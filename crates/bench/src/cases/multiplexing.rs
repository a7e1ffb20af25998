//! The case `multiplexing`: the Rust client with one request for each call and with multiplexing,
//! and the latency beside partitions that have no majority.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvapi::{Client, GetOptions};
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;

use super::cpu::{cpu, measure, record_latency, start};
use super::{Run, median};
use crate::cluster::wait;
use crate::results::Sample;
use crate::session::{Driver, Load};

const CLIENTS: usize = 128;
/// Tasks that call the partitions without a majority.
const STUCK_CLIENTS: usize = 32;
/// Targets.
const PUT_RATIO_MIN: f64 = 1.2;
const GET_RATIO_MIN: f64 = 1.6;
const P99_RATIO_MAX: f64 = 2.0;

pub fn run(run: &mut Run) -> Result<()> {
    compare(run)?;
    beside_lost_partitions(run)
}

fn compare(run: &mut Run) -> Result<()> {
    let (config, keys) = (run.session.config.clone(), run.session.results.effort.keys);
    let cluster = start(&config, "now", &[])?;
    let loads = [
        ("put", 0.0, CLIENTS),
        ("get", 1.0, CLIENTS),
        ("put alone", 0.0, 1),
        ("get alone", 1.0, 1),
    ]
    .map(|(name, read_share, clients)| Load::small(name, read_share, clients, keys));
    run.session.preload(&cluster, &loads[0])?;
    for load in loads {
        let drivers = [Driver::Library, Driver::Multiplexed];
        let mut samples = drivers.map(|_| Vec::new());
        for _ in 0..run.rounds() {
            for (driver, samples) in drivers.into_iter().zip(&mut samples) {
                samples.push(measure(run, &cluster, &Load { driver, ..load.clone() })?);
            }
        }
        match load.clients {
            1 => record_latency(run, &load, &samples[1], &samples[0]),
            _ => record_rates(run, &load, &samples),
        }
    }
    Ok(())
}

fn record_rates(run: &mut Run, load: &Load, samples: &[Vec<Sample>]) {
    for (name, samples) in ["single requests", "multiplexed"].into_iter().zip(samples) {
        let rate = median(samples.iter().map(|it| it.per_second), 0, "per second").1;
        let client = median(samples.iter().map(|it| it.cost.client_micros), 1, "").0;
        let costs = format!("{:.1} µs on the servers, {client:.1} µs on the client", cpu(samples));
        run.record(&format!("{}: {name}", load.name), format!("{rate}, {costs}"));
    }
    let rounds = samples[0].iter().zip(&samples[1]);
    let ratios = rounds.map(|(single, multiplexed)| multiplexed.per_second / single.per_second);
    let ratio_min = if load.read_share > 0.0 { GET_RATIO_MIN } else { PUT_RATIO_MIN };
    let (ratio, text) = median(ratios, 2, "times");
    let name = format!("{}: multiplexed against single requests", load.name);
    run.record_with_target(&name, text, &format!(">= {ratio_min} times"), ratio >= ratio_min);
}

/// Kills two of six nodes, and measures gets of available keys with and without other tasks that
/// wait for unavailable keys on the same client.
fn beside_lost_partitions(run: &mut Run) -> Result<()> {
    let cluster = start(&run.session.config, "six", &["--nodes", "6"])?;
    for node in ["n1", "n2"] {
        let pid = Pid::from_raw(i32::try_from(cluster.pid_of(node)?)?).context("no PID")?;
        kill_process(pid, Signal::KILL)?;
    }
    let (runtime, client) = (tokio::runtime::Runtime::new()?, cluster.client()?);
    let lost = wait("the remaining partitions", || {
        let state = runtime.block_on(client.status()).ok()?.availability;
        (state.nodes_down.len() == 2 && state.partitions_electing == 0)
            .then_some(state.without_majority)
    })?;
    let routes = runtime.block_on(client.refresh())?;
    let keys = (0..10_000).map(|number| format!("key-{number}"));
    let (stuck, served): (Vec<_>, Vec<_>) =
        keys.partition(|key| lost.contains(&routes.ring().partition_of(key.as_bytes())));
    ensure!(!stuck.is_empty(), "every partition still has a majority");
    let (stuck, served): (Arc<[String]>, Arc<[String]>) = (stuck.into(), served.into());
    let duration = run.session.results.effort.duration;
    let p99 = |stuck_clients| {
        runtime.block_on(async {
            let _stuck = spawn_gets(&client, &stuck, stuck_clients, duration);
            let mut latencies =
                spawn_gets(&client, &served, CLIENTS, duration).join_all().await.concat();
            latencies.sort_unstable();
            latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e3
        })
    };
    // The client learns the new leaders.
    p99(0);
    let rounds: Vec<_> = (0..run.rounds()).map(|_| (p99(0), p99(STUCK_CLIENTS))).collect();
    run.record("p99 of gets", median(rounds.iter().map(|it| it.0), 1, "ms").1);
    let (ratio, text) = median(rounds.iter().map(|(usual, beside)| beside / usual), 2, "times");
    let target = format!("<= {P99_RATIO_MAX} times");
    run.record_with_target(
        "p99 beside calls without a majority",
        text,
        &target,
        ratio <= P99_RATIO_MAX,
    );
    Ok(())
}

/// Starts tasks that read these keys in turn. Each returns its latencies.
fn spawn_gets(
    client: &Client,
    keys: &Arc<[String]>,
    tasks: usize,
    duration: Duration,
) -> JoinSet<Vec<Duration>> {
    let ends_at = Instant::now() + duration;
    let task = |number: usize| {
        let (client, keys) = (client.clone(), Arc::clone(keys));
        async move {
            let mut latencies = Vec::new();
            for key in
                keys.iter().cycle().skip(number * 61).take_while(|_| Instant::now() < ends_at)
            {
                let started = Instant::now();
                let result = client.get(key.as_bytes(), GetOptions::default()).await;
                latencies.push(result.map_or(client.deadline(), |_| started.elapsed()));
            }
            latencies
        }
    };
    (0..tasks).map(task).collect()
}
