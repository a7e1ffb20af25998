//! Many clients increment a counter while its leaders are killed or paused. Clients retry
//! increments with an unknown outcome. The final value must equal the number of increments.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvapi::{GetOptions, IncrementOptions};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, ClusterOptions};
use crate::wait::hold;

const KEY: &[u8] = b"counter";
/// Timeout of one call, with its retries. It is much longer than a fault.
const DEADLINE: Duration = Duration::from_secs(30);
/// How long each fault lasts, and how long all nodes are up between faults.
const FAULT_DURATION: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug)]
pub struct CounterOptions {
    /// Total number of increments.
    pub increments: u64,
    /// Number of concurrent clients.
    pub clients: u64,
}

/// The results of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    /// The counter's final value.
    pub final_value: u64,
    /// Increments whose response came from a retry of an attempt that had already taken effect.
    pub deduplicated: u64,
    pub kills: u32,
    pub pauses: u32,
    pub elapsed: Duration,
}

/// Runs the increments under faults, and checks the final value.
///
/// # Errors
/// Fails if an increment fails despite its retries, or if the final value is wrong.
pub async fn run(options: CounterOptions) -> anyhow::Result<Report> {
    let CounterOptions { increments, clients } = options;
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let (begun, deduplicated) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let started = Instant::now();
    let mut workers = JoinSet::new();
    for _ in 0..clients {
        let client = cluster.routing_client(DEADLINE).await?;
        let (begun, deduplicated) = (Arc::clone(&begun), Arc::clone(&deduplicated));
        workers.spawn(async move {
            while begun.fetch_add(1, Ordering::Relaxed) < increments {
                let options = IncrementOptions::default();
                let (_, response) = client.increment(KEY, 1, &options).await?;
                deduplicated.fetch_add(u64::from(response.is_repeat), Ordering::Relaxed);
            }
            anyhow::Ok(())
        });
    }
    let mut report = Report::default();
    while begun.load(Ordering::Relaxed) < increments {
        let leader = cluster.leader_of(0, KEY).await?;
        if (report.kills + report.pauses) % 3 < 2 {
            cluster.node(leader).kill()?;
            hold(FAULT_DURATION).await;
            cluster.node(leader).start()?;
            report.kills += 1;
        } else {
            cluster.node(leader).pause()?;
            hold(FAULT_DURATION).await;
            cluster.node(leader).resume()?;
            report.pauses += 1;
        }
        cluster.wait_ready().await?;
        hold(FAULT_DURATION).await;
    }
    while let Some(result) = workers.join_next().await {
        result?.context("an increment failed")?;
    }
    report.elapsed = started.elapsed();
    report.deduplicated = deduplicated.load(Ordering::Relaxed);
    let value = cluster.client().get(KEY, GetOptions::default()).await?;
    let value = value.into_value().context("the counter is missing")?;
    report.final_value = std::str::from_utf8(&value.bytes)?.parse()?;
    ensure!(report.final_value == increments, "{increments} increments gave {report:?}");
    cluster.finish()?;
    Ok(report)
}
