//! Applications with default clients keep retrying while their cluster is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use anyhow::{Context, bail, ensure};
use integration_tests::background::Background;
use integration_tests::cluster::{Cluster, READY_DEADLINE, find_binary};
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use kvapi::{Client, ClientError, ClientOptions, GetOptions, IncrementOptions, Outcome};
use tokio::task::JoinHandle;

use crate::histories::start;
use crate::mirror::cluster_argument;
use crate::mistakes::operator::expect;

/// Enough keys for every partition.
const COUNTERS: i64 = 16;
const INITIAL: i64 = 100;

fn key(number: i64) -> String {
    format!("counter/{}", number % COUNTERS)
}

/// Increments the counters in turn, and repeats each increment that was not applied.
struct Application {
    acknowledged: Arc<AtomicI64>,
    is_over: Arc<AtomicBool>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Application {
    async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let security = cluster.credentials().map(|it| it.security.clone());
        let client =
            cluster.connect(ClientOptions { security, ..ClientOptions::default() }).await?;
        let acknowledged = Arc::default();
        let is_over = Arc::default();
        let task = tokio::spawn(increment(client, Arc::clone(&acknowledged), Arc::clone(&is_over)));
        Ok(Self { acknowledged, is_over, task })
    }

    async fn wait_for_a_round(&self) -> anyhow::Result<()> {
        wait_for("a round of increments", READY_DEADLINE, async || {
            let count = self.acknowledged.load(Ordering::Relaxed);
            let is_done = count >= COUNTERS || self.task.is_finished();
            is_done.then_some(()).ok_or(format!("{count} increments"))
        })
        .await
    }

    /// Returns the number of acknowledged increments.
    async fn stop(self) -> anyhow::Result<i64> {
        self.is_over.store(true, Ordering::Relaxed);
        self.task.await??;
        Ok(self.acknowledged.load(Ordering::Relaxed))
    }
}

async fn increment(
    client: Client,
    acknowledged: Arc<AtomicI64>,
    is_over: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        let key = key(acknowledged.load(Ordering::Relaxed));
        match client.increment(key.as_bytes(), 1, &IncrementOptions::default()).await {
            Ok((value, _)) if value <= INITIAL => bail!("{key} was missing"),
            Ok(_) => drop(acknowledged.fetch_add(1, Ordering::Relaxed)),
            Err(ClientError::Problem(problem)) if problem.outcome == Outcome::NotApplied => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn with_counters(nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = start(nodes, 4).await?;
    for key in (0..COUNTERS).map(key) {
        cluster.client().increment(key.as_bytes(), INITIAL, &IncrementOptions::default()).await?;
    }
    Ok(cluster)
}

async fn stored_increments(cluster: &Cluster) -> anyhow::Result<i64> {
    let mut sum = 0;
    for key in (0..COUNTERS).map(key) {
        let found = cluster.client().get(key.as_bytes(), GetOptions::default()).await?;
        let value = found.into_value().context(key)?;
        sum += std::str::from_utf8(&value.bytes)?.parse::<i64>()? - INITIAL;
    }
    Ok(sum)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_retries_through_a_shared_restore_and_loses_nothing() -> anyhow::Result<()> {
    let (from, to) = tokio::try_join!(with_counters(1), start(3, 4))?;
    let backups = from.directory().join("backups").display().to_string();
    kvctl_ok(&from, &["backup", "create", &backups]).await?;

    expect(&to, &format!("restore {backups} --part 1/2"), 0, "").await?;
    let application = Application::start(&to).await?;
    expect(&to, "get counter/0 --timeout 1s", 7, "being filled").await?;
    ensure!(application.acknowledged.load(Ordering::Relaxed) == 0);
    expect(&to, &format!("restore {backups} --part 2/2"), 0, "matches the backup").await?;

    application.wait_for_a_round().await?;
    let acknowledged = application.stop().await?;
    ensure!(stored_increments(&to).await? == acknowledged);
    from.finish().and(to.finish())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_on_both_sides_of_a_cutover_lose_nothing() -> anyhow::Result<()> {
    let (from, to) = tokio::try_join!(with_counters(3), start(1, 8))?;
    let late = Application::start(&from).await?;
    let [source, destination] = [&from, &to].map(cluster_argument);
    let kvctl = find_binary("kvctl", "KVCTL")?;
    let mirror = Background::start(&kvctl, &["mirror", &source, &destination])?;
    mirror.wait_stderr("following it").await?;

    let early = Application::start(&to).await?;
    late.wait_for_a_round().await?;
    expect(&from, &format!("mirror {source} {destination} --cut-over"), 0, "cut over").await?;
    early.wait_for_a_round().await?;

    let (before, after) = tokio::try_join!(late.stop(), early.stop())?;
    let stored = stored_increments(&to).await?;
    ensure!(stored == before + after, "{stored} increments instead of {before} + {after}");

    // The manual of 0.6.0 gives this way back.
    expect(&from, "read-only off", 0, "accepts writes").await?;
    ensure!(stored_increments(&from).await? == before);
    from.finish().and(to.finish())
}
