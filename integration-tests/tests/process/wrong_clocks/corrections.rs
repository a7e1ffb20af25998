//! Corrections of the cluster's time: after a machine was paused with its clocks, and during a stop.

use std::time::{Duration, Instant};

use anyhow::ensure;
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::redis::encode;
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::Request;
use test_faults::clock::Stopped;

use super::{HOUR, KEYS, Machines, TTL_MS};
use crate::redis::http;

const PAUSE: Duration = Duration::from_secs(4);
const TOLERANCE: Duration = Duration::from_millis(1200);
/// The time within which a majority confirms a node's time.
const CONFIRMATION: Duration = Duration::from_secs(2);

/// Keys whose TTL has started between two instants.
struct Batch {
    keys: Vec<String>,
    requested: Instant,
    acknowledged: Instant,
}

impl Machines {
    async fn lock_batch(&self, stem: &str) -> anyhow::Result<Batch> {
        let requested = Instant::now();
        let keys = self.lock(stem, TTL_MS / 1000).await?;
        Ok(Batch { keys, requested, acknowledged: Instant::now() })
    }

    /// Pauses the first machine with its clocks. When it resumes, `count` TTL writes wait in its sockets.
    async fn pause_first(&self, count: usize) -> anyhow::Result<Batch> {
        let mut connections = Vec::new();
        for number in 0..count {
            connections.push((format!("waiting-{number}"), self.redis(0).await?));
        }

        self.cluster.node(0).pause()?;
        let paused_at = Instant::now();
        hold(PAUSE).await;

        let requested = Instant::now();
        let ttl_ms = TTL_MS.to_string();
        for (key, redis) in &mut connections {
            let words = ["SET", key, "v", "PX", &ttl_ms].map(str::as_bytes);
            redis.send_bytes(&encode(&words)).await?;
        }
        self.clocks[0].skip(Stopped::All, paused_at.elapsed())?;
        self.cluster.node(0).resume()?;

        let mut keys = Vec::new();
        for (key, mut redis) in connections {
            if !redis.whole_reply().await?.starts_with('-') {
                keys.push(key);
            }
        }
        ensure!(count == 0 || !keys.is_empty(), "all waiting writes were rejected");
        Ok(Batch { keys, requested, acknowledged: Instant::now() })
    }

    /// Checks that no TTL is shorter than requested, or longer by more than `extension`. Returns whether
    /// any is longer.
    async fn check_remaining(&self, batch: &Batch, extension: Duration) -> anyhow::Result<bool> {
        let ttl = Duration::from_millis(TTL_MS);
        let mut redis = self.redis(1).await?;
        let mut is_extended = false;
        for key in &batch.keys {
            let (left, longest) = wait_for("a TTL", READY_DEADLINE, async || {
                let longest = ttl - batch.acknowledged.elapsed() + TOLERANCE;
                let reply = redis.call(&["PTTL", key]).await.map_err(|it| it.to_string())?;
                let left_ms = reply.trim_start_matches(':').parse().map_err(|_| reply.clone())?;
                Ok::<_, String>((Duration::from_millis(left_ms), longest))
            })
            .await?;

            let allowed = ttl - batch.requested.elapsed() - TOLERANCE..longest + extension;
            ensure!(allowed.contains(&left), "{key} has {left:?} left, not {allowed:?}");
            is_extended |= left > longest;
        }
        Ok(is_extended)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_machine_changes_no_ttl() -> anyhow::Result<()> {
    let machines = Machines::start(3, 0).await?;
    let before = machines.lock_batch("before").await?;

    let waiting = machines.pause_first(KEYS).await?;
    let after = machines.lock_batch("after").await?;
    hold(CONFIRMATION).await;

    for batch in [before, waiting, after] {
        machines.check_remaining(&batch, Duration::ZERO).await?;
    }
    machines.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_beside_a_dead_node_extends_no_ttl_in_silence() -> anyhow::Result<()> {
    let machines = Machines::start(3, 0).await?;
    let before = machines.lock_batch("before").await?;
    machines.cluster.node(2).kill()?;
    hold(CONFIRMATION).await;

    machines.pause_first(0).await?;
    hold(CONFIRMATION).await;
    machines.check_remaining(&before, Duration::ZERO).await?;

    // The leader dates these writes before it has heard from its peer.
    let waiting = machines.pause_first(KEYS).await?;
    hold(CONFIRMATION).await;
    let extension = waiting.acknowledged - before.requested;
    if machines.check_remaining(&waiting, extension).await?
        || machines.check_remaining(&before, extension).await?
    {
        machines.wait_output("status", &["earlier TTLs are longer"]).await?;
    }
    machines.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clocks_that_are_corrected_during_a_stop_end_nothing_early() -> anyhow::Result<()> {
    let machines = Machines::start(3, 0).await?;
    let pay = async || {
        let request = Request::new("POST", "/v1/kv/paid?op=incr");
        let reply = http(&machines.cluster, &request.header("Idempotency-Key", "order")).await?;
        ensure!(reply.status == 200 && reply.body.trim_ascii() == b"1", "{reply}");
        Ok(())
    };
    let mut keys = machines.lock("before", 600).await?;
    pay().await?;

    machines.reboot_all(&[-HOUR; 3]).await?;
    keys.extend(machines.lock("behind", 600).await?);
    pay().await?;

    machines.reboot_all(&[0; 3]).await?;
    machines.expiry_times(&keys).await?;
    pay().await?;
    machines.cluster.finish()
}
