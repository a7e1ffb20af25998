//! A node stops while its Redis transactions have reserved hot keys.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::list_append::wait_no_intents;
use integration_tests::metrics::total;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use tokio::task::JoinSet;

use super::{Gateway, options};
use crate::transactions::session::{PARTITIONS, key};

/// With this many clients, almost every transaction conflicts and then reserves the keys.
const CLIENTS: usize = 6;

/// Counts the transactions that increment both hot keys.
#[derive(Default)]
struct Increments {
    committed: AtomicU64,
    unknown: AtomicU64,
}

impl Increments {
    /// Runs one transaction. Returns `false` if the connection is lost.
    async fn run(&self, redis: &mut Redis) -> anyhow::Result<bool> {
        let [low, high] = hot_keys().map(|key| format!("INCR {key}"));
        let Ok(mut replies) = redis.pipeline(&["MULTI", &low, &high, "EXEC"]).await else {
            self.unknown.fetch_add(1, SeqCst);
            return Ok(false);
        };
        let reply = replies.pop().context("there is no reply")?;
        if reply.starts_with("-ERR outcome unknown") {
            self.unknown.fetch_add(1, SeqCst);
        } else if !reply.ends_with("nothing was changed") {
            common_value(&reply)?;
            self.committed.fetch_add(1, SeqCst);
        }
        Ok(true)
    }

    /// Waits for `count` more commits.
    async fn wait(&self, count: u64) -> anyhow::Result<()> {
        let target = self.committed.load(SeqCst) + count;
        wait_for("commits", READY_DEADLINE, async || match self.committed.load(SeqCst) {
            committed if committed >= target => Ok(()),
            committed => Err(format!("{committed} of {target}")),
        })
        .await
    }

    /// Runs transactions through a healthy node until one of them commits.
    async fn commit_through(&self, gateway: &Gateway) -> anyhow::Result<()> {
        let (mut redis, own) = (gateway.connect().await?, Self::default());
        wait_for("a commit through the healthy node", READY_DEADLINE, async || {
            own.run(&mut redis).await.map_err(|error| format!("{error:#}"))?;
            (own.committed.load(SeqCst) > 0).then_some(()).ok_or("no commit".to_owned())
        })
        .await?;
        self.committed.fetch_add(own.committed.into_inner(), SeqCst);
        self.unknown.fetch_add(own.unknown.into_inner(), SeqCst);
        Ok(())
    }
}

fn hot_keys() -> [String; 2] {
    [1, 9].map(|partition| key(partition, "hot"))
}

/// Parses a reply with two numbers, which must be equal.
fn common_value(reply: &str) -> anyhow::Result<u64> {
    let numbers = reply.replace(['[', ']', ':'], "");
    let (value, _) = numbers
        .split_once(", ")
        .filter(|(low, high)| low == high)
        .with_context(|| format!("expected two equal numbers: {reply}"))?;
    Ok(value.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_keys_stay_usable_and_equal_when_their_coordinator_is_paused_or_killed()
-> anyhow::Result<()> {
    let mut cluster =
        Cluster::start(ClusterOptions { partitions: PARTITIONS, ..options() }).await?;
    let healthy = Gateway::add(&mut cluster, &[]).await?;
    let failing = Gateway::add(&mut cluster, &[]).await?;
    let coordinator = cluster.nodes().last().context("there is no node")?;
    let (increments, mut clients) = (Arc::new(Increments::default()), JoinSet::new());
    let is_killed = Arc::new(AtomicBool::new(false));
    for _ in 0..CLIENTS {
        let mut redis = failing.connect().await?;
        let (increments, is_killed) = (Arc::clone(&increments), Arc::clone(&is_killed));
        clients.spawn(async move {
            while increments.run(&mut redis).await? {}
            ensure!(is_killed.load(SeqCst), "a connection was lost before the kill");
            Ok(())
        });
    }

    // The coordinator continues with reservations that have been recovered meanwhile.
    for _ in 0..3 {
        increments.wait(10).await?;
        coordinator.pause()?;
        increments.commit_through(&healthy).await?;
        coordinator.resume()?;
    }
    increments.wait(10).await?;
    is_killed.store(true, SeqCst);
    coordinator.kill()?;
    clients.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
    increments.commit_through(&healthy).await?;
    wait_no_intents(&cluster).await?;
    let mut recovered = 0.0;
    for decision in ["aborted", "committed"] {
        let series = format!("ringkv_transactions_recovered_total{{decision=\"{decision}\"}}");
        recovered += total(&cluster, &series).await?;
    }
    ensure!(recovered > 0.0, "the coordinator held no lock whenever it was stopped");

    let [low, high] = hot_keys();
    let value = common_value(&healthy.connect().await?.call(&["MGET", &low, &high]).await?)?;
    let committed = increments.committed.load(SeqCst);
    let possible = committed..=committed + increments.unknown.load(SeqCst);
    ensure!(possible.contains(&value), "{value} is not in {possible:?}");
    cluster.finish()
}
