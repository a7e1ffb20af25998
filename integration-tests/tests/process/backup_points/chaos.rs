//! Every recovery point is right, whatever happens to the nodes and the follower.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::wait::hold;
use kvapi::moment::{now_ms, utc_millis};
use kvapi::{Client, Precondition, PutOptions, Ttl};
use serde_json::{Value, json};

use super::{FOLLOW, check_newest, next_point};
use crate::backup_cuts::bank::{TOTAL, Transfers, open_accounts, total};
use crate::backup_faults::site::Site;
use crate::histories::start;

const FAR_MS: u64 = 4_000_000_000_000;

#[derive(Debug)]
struct Write {
    sent_ms: u64,
    /// `u64::MAX` if the outcome is unknown.
    acknowledged_ms: u64,
    /// The expiry that a restore gives the key, or `None` if the key is absent.
    state: Option<Value>,
}

/// Puts keys, later touches them, and still later deletes them or lets them expire. Returns the writes of each key.
async fn write_keys(client: Client, stop: Arc<AtomicBool>) -> Vec<Vec<Write>> {
    let mut keys: Vec<Vec<Write>> = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        keys.push(Vec::new());
        for (number, writes) in keys.iter_mut().enumerate().rev().step_by(15).take(3) {
            let (key, sent_ms) = (format!("w/{number}").into_bytes(), now_ms());
            let touch = |ttl| client.touch(&key, ttl, Precondition::None);
            let (state, is_acknowledged) = match writes.len() {
                _ if writes.last().is_some_and(|it| it.acknowledged_ms == u64::MAX) => continue,
                0 => (
                    Some(Value::Null),
                    client.put(&key, "v".into(), &PutOptions::default()).await.is_ok(),
                ),
                1 => (Some(json!(FAR_MS)), touch(Ttl::Until(FAR_MS)).await.is_ok()),
                _ if number % 2 == 0 => {
                    (None, client.delete(&key, Precondition::None).await.is_ok())
                }
                _ => (None, touch(Ttl::Millis(100)).await.is_ok()),
            };
            writes.push(Write {
                sent_ms,
                acknowledged_ms: if is_acknowledged { now_ms() } else { u64::MAX },
                state,
            });
        }
        hold(Duration::from_millis(10)).await;
    }
    keys
}

async fn check_restore(site: &Site, at_ms: u64, keys: &[Vec<Write>]) -> anyhow::Result<u64> {
    let other = site.other().await?;
    let used = other.json(&format!("restore T --at {}", utc_millis(at_ms))).await?["at"].take();
    let (began_ms, ended_ms) =
        used["began_ms"].as_u64().zip(used["ended_ms"].as_u64()).context("no times")?;
    ensure!(ended_ms <= at_ms && total(&other.cluster).await? == TOTAL, "{used}");
    let contents = other.contents().await?;
    for (number, writes) in keys.iter().enumerate() {
        let found = contents.get(&format!("w/{number}")).map(|it| &it["expires_at_ms"]);
        let states: Vec<_> =
            [None].into_iter().chain(writes.iter().map(|it| it.state.as_ref())).collect();
        let possible = writes.partition_point(|it| it.acknowledged_ms < began_ms)
            ..=writes.partition_point(|it| it.sent_ms <= ended_ms);
        ensure!(states[possible].contains(&found), "w/{number} is {found:?} at {used}: {writes:?}");
    }
    other.cluster.finish().map(|()| ended_ms)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_random_times_are_restored_after_kills_a_join_a_rollback_and_restarts()
-> anyhow::Result<()> {
    let mut site = Site::of(start(3, 8).await?)?;
    open_accounts(&site.cluster).await?;
    let (transfers, stop) = (Transfers::start(&site.cluster).await?, Arc::<AtomicBool>::default());
    let writer = tokio::spawn(write_keys(
        site.cluster.routing_client(READY_DEADLINE).await?,
        Arc::clone(&stop),
    ));
    let mut follower = site.kvctl(FOLLOW).spawn()?;
    next_point(&mut follower).await?;
    let first_ms = now_ms();
    for node in [0, 2] {
        site.cluster.node(node).kill()?;
        next_point(&mut follower).await?;
        site.cluster.restart(node).await?;
        // Dropping the old follower kills it.
        follower = site.kvctl(FOLLOW).spawn()?;
        next_point(&mut follower).await?;
    }
    let zone = site.cluster.node(0).zone.clone();
    site.cluster.add_spare(&zone).await?;
    for line in [
        "join n4 --now --yes",
        "migrate watch",
        "backup create T --per-partition",
        "migrate rollback --yes",
        "migrate watch",
    ] {
        site.run(line).await?;
        next_point(&mut follower).await?;
    }
    for node in 0..3 {
        site.cluster.node(node).terminate(READY_DEADLINE).await?;
        site.cluster.restart(node).await?;
        next_point(&mut follower).await?;
    }
    drop(transfers);
    stop.store(true, Ordering::Relaxed);
    let (keys, last_ms, mut used) = (writer.await?, now_ms(), std::collections::BTreeSet::new());
    next_point(&mut follower).await?;
    let step_ms = (last_ms - first_ms) / 20;
    for step in 0..20 {
        used.insert(
            check_restore(&site, first_ms + step * step_ms + rand::random_range(0..step_ms), &keys)
                .await?,
        );
    }
    ensure!(used.len() >= 5 && keys.len() > 40, "{used:?}, {} keys", keys.len());
    next_point(&mut follower).await?;
    check_newest(&site).await?;
    site.run("backup verify T").await?;
    ensure!(site.files("T/backups").len() == 2, "the chain has needed a new base");
    site.cluster.finish()
}
