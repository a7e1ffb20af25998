//! The data directories, the backup and the export of a pinned release can still be used.

pub(super) mod damage;
pub(super) mod history;
pub(super) mod idempotency;
pub(super) mod log;
pub(super) mod repair;
pub(super) mod restrictions;
pub(super) mod ring;
pub(super) mod targets;
pub(super) mod undo;
mod unfinished_upgrades;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::{StreamExt, TryStreamExt};
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{
    PLAN_DEADLINE, finish, kvctl_ok, newest_plan, wait_check, wait_plan,
};
use integration_tests::redis::Redis;
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use kvapi::batch::decode_base64;
use kvapi::events::ClusterEvent;
use kvapi::paths::encode_key64;
use kvapi::plans::{MoveStage, PlanPhase, PlanRecord};
use kvapi::{ScanOptions, WatchOptions, Watched};
use kvcore::Level;
use serde::Deserialize;
use serde_json::Value;
use storage::StoppedStore;
use tempfile::TempDir;
use tokio::time::timeout;

use super::Release;
use crate::clock::{Clock, now_ms};
use crate::offline_backup::{backup, restored};
use crate::transactions::session::txn;

/// After this long the fixture's short-lived keys (10 minutes) have expired, but its watch (15
/// minutes) has not.
const LATER_MS: u64 = 12 * 60_000;
/// A key that expires this close to the time of a check may be present or absent.
const EXPIRY_MARGIN_MS: u64 = 90_000;

/// Starts the current binary on the release's data directories, and finishes their plan and the
/// upgrade.
pub(super) async fn check_upgrade(release: Release) -> anyhow::Result<()> {
    let (fixture, clock) = (Fixture::unpack(release)?.at_kill(), Clock::build()?);
    let expected = &fixture.expected;
    let mut cluster = fixture.install().await?;
    let redis = ports::reserve()?;
    cluster.set_own_arguments(0, &["--redis-addr", &redis.address()]);
    start_at(&mut cluster, &clock, expected.killed_at_ms).await?;

    finish_join(&cluster).await?;
    check_replays(&cluster, expected).await?;
    check_keys(&cluster, &expected.keys, expected.killed_at_ms, Versions::Same).await?;
    check_redis(&redis, expected).await?;
    check_events(&cluster, expected, &[]).await?;

    // At the newest feature level, the expiry index that the release wrote removes the short-lived
    // keys.
    kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;
    let level = cluster.status(0).await?.feature_level;
    ensure!(level == Level::NEWEST.get(), "the cluster ends at level {level}");
    let later_ms = expected.killed_at_ms + LATER_MS;
    cluster.nodes().iter().try_for_each(|node| node.kill())?;
    start_at(&mut cluster, &clock, later_ms).await?;
    let expired = expected.keys.iter().filter(|key| key.is_expired_at(later_ms));
    let expired: Vec<&Key> = expired.collect();
    ensure!(!expired.is_empty(), "the fixture has no short-lived key");
    check_events(&cluster, expected, &expired).await?;
    check_keys(&cluster, &expected.keys, later_ms, Versions::Same).await?;
    check_redis(&redis, expected).await?;
    check_transactions(&cluster, expected).await?;
    kvctl_ok(&cluster, &["scrub"]).await?;
    cluster.finish()
}

/// Verifies the release's backup, restores it into a new cluster, and uses it as the base of a new backup.
pub(super) async fn check_restore(release: Release) -> anyhow::Result<()> {
    let (fixture, redis) = (Fixture::unpack(release)?, ports::reserve()?);
    let cluster = Cluster::start(single_node(&redis)).await?;
    kvctl_ok(&cluster, &["backup", "verify", &fixture.path("backup")]).await?;
    kvctl_ok(&cluster, &["restore", &fixture.path("backup")]).await?;
    let written = async |target| {
        let summary =
            kvctl_ok(&cluster, &["backup", "create", &fixture.path(target), "-o", "json"]).await?;
        serde_json::from_str::<serde_json::Value>(&summary)?["written"].as_u64().context("no size")
    };
    let (incremental, full) = (written("backup").await?, written("empty").await?);
    ensure!(
        incremental < full / 2,
        "the backup is no base: {incremental} of {full} bytes were written"
    );
    kvctl_ok(&cluster, &["backup", "verify", &fixture.path("backup")]).await?;
    check_keys(&cluster, &fixture.expected.keys, now_ms()?, Versions::Higher).await?;
    check_redis(&redis, &fixture.expected).await?;
    cluster.finish()
}

/// Runs `kvnode backup` on the release's data directories and restores the result.
pub(super) async fn check_offline_backup(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?.at_kill();
    let mut directories = fixture.data_directories();
    directories.reverse();
    let cluster = restored(&backup(&directories, &[])?).await?;
    check_keys(&cluster, &fixture.expected.keys, now_ms()?, Versions::Higher).await?;
    cluster.finish()
}

/// Imports the release's export into a new cluster.
pub(super) async fn check_import(release: Release) -> anyhow::Result<()> {
    let (fixture, redis) = (Fixture::unpack(release)?, ports::reserve()?);
    let cluster = Cluster::start(single_node(&redis)).await?;
    kvctl_ok(&cluster, &["import", &fixture.path("export.jsonl")]).await?;
    check_keys(&cluster, &fixture.expected.keys, now_ms()?, Versions::Any).await?;
    check_redis(&redis, &fixture.expected).await?;
    cluster.finish()
}

/// The unpacked archive.
struct Fixture {
    directory: TempDir,
    expected: Expected,
}

/// What `scripts/fixtures` or `scripts/upgrade-fixtures` wrote to the cluster.
#[derive(Deserialize)]
struct Expected {
    killed_at_ms: u64,
    keys: Vec<Key>,
    /// Written by the transactions that were in progress at the kill, and had committed.
    #[serde(default)]
    keys_after_backup: Vec<Key>,
    replays: Vec<Replay>,
    /// Releases before 0.3.0 have none.
    #[serde(default)]
    transactions: Vec<Transaction>,
    /// A resume token from before all `events`.
    #[serde(default)]
    watch_token: String,
    #[serde(default)]
    events: Vec<Event>,
    /// Redis commands with their replies, as [`Redis::expect`] takes them. Release 0.1.0 has none.
    #[serde(default)]
    redis: Vec<String>,
    /// Releases before 0.4.0 lack this field and the following fields.
    placement: Option<ring::Placement>,
    #[serde(default)]
    history: Vec<ClusterEvent>,
    #[serde(default)]
    recovery_points: Vec<targets::RecoveryPoint>,
    undo: Option<undo::Outcomes>,
    /// Releases before 0.5.0 lack this field and the following fields.
    repair: Option<repair::Repair>,
    /// The idempotency keys of writes to long keys.
    #[serde(default)]
    hashed_idempotency_keys: Vec<String>,
    /// Written after the backup, while n3 was down.
    #[serde(default)]
    keys_in_log: Vec<Key>,
    /// Releases before 0.6.0 lack this field and the following fields.
    restrictions: Option<restrictions::Restrictions>,
    quota: Option<restrictions::Quota>,
    discard: Option<damage::Discard>,
    rebuilt: Option<damage::Rebuilt>,
    /// In the fixture of an unfinished upgrade, the voter of group 0 that has missed commands.
    behind: Option<String>,
}

#[derive(Deserialize)]
struct Key {
    key_b64: String,
    value_b64: String,
    content_type: String,
    expires_at_ms: Option<u64>,
    /// `None` if the key may get its version only when an intent is resolved.
    version: Option<u64>,
}

/// A transaction that was sent with an idempotency key, and the response to a retry.
#[derive(Deserialize)]
struct Transaction {
    idempotency_key: String,
    ops: Vec<Value>,
    status: u16,
    /// The results of its first operations, which are increments.
    values: Vec<String>,
    /// False if the kill aborted the transaction, so that a retry executes it.
    is_replay: bool,
}

/// An increment that was sent with an idempotency key.
#[derive(Deserialize)]
struct Replay {
    path: String,
    idempotency_key: String,
    response: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
struct Event {
    key: String,
    event: String,
}

/// How the versions of keys compare with those in the fixture.
#[derive(Clone, Copy)]
enum Versions {
    Same,
    Higher,
    Any,
}

impl Fixture {
    fn unpack(release: Release) -> anyhow::Result<Self> {
        Self::read(release.unpack()?)
    }

    fn read(directory: TempDir) -> anyhow::Result<Self> {
        let expected = serde_json::from_slice(&fs::read(directory.path().join("expected.json"))?)?;
        Ok(Self { directory, expected })
    }

    /// Expects the keys of the data directories, which are newer than the backup and the export.
    fn at_kill(mut self) -> Self {
        self.expected.keys.append(&mut self.expected.keys_after_backup);
        self.expected.keys.append(&mut self.expected.keys_in_log);
        self
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Returns the data directories of n1, n2 and so on.
    fn data_directories(&self) -> Vec<PathBuf> {
        let paths = (1..).map(|number| self.directory.path().join(format!("n{number}")));
        paths.take_while(|path| path.exists()).collect()
    }

    /// Opens a node's data directory for reading.
    fn open(&self, node: &str) -> anyhow::Result<StoppedStore> {
        Ok(StoppedStore::open(&self.directory.path().join(node))?)
    }

    /// Returns a stopped cluster with the fixture's data directories. Its nodes have new ports, and
    /// find each other as seeds.
    async fn install(&self) -> anyhow::Result<Cluster> {
        let nodes = self.data_directories().len();
        let options = ClusterOptions { nodes, is_secure: false, ..ClusterOptions::default() };
        let cluster = Cluster::start_without_bootstrap(options).await?;
        for node in cluster.nodes() {
            node.kill()?;
            fs::remove_dir_all(&node.data_dir)?;
            fs::rename(self.path(&node.name), &node.data_dir)?;
        }
        Ok(cluster)
    }

    /// Starts a cluster on the fixture's data directories, at the time of the kill.
    async fn resume(&self, clock: &Clock) -> anyhow::Result<Cluster> {
        let mut cluster = self.install().await?;
        start_at(&mut cluster, clock, self.expected.killed_at_ms).await?;
        Ok(cluster)
    }
}

impl Key {
    fn bytes(&self) -> anyhow::Result<Vec<u8>> {
        decode_base64(&self.key_b64).context("a key of the fixture is not base64")
    }

    fn is_expired_at(&self, unix_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= unix_ms)
    }

    fn check(&self, reply: &Reply, versions: Versions) -> anyhow::Result<()> {
        ensure!(reply.status == 200, "{reply}");
        ensure!(encode_key64(&reply.body) == self.value_b64, "the value differs");
        let content_type = reply.header("content-type");
        ensure!(content_type == Some(&self.content_type), "the content type is {content_type:?}");
        let expiry = reply.header("kv-expires-at").map(str::parse).transpose()?;
        ensure!(expiry == self.expires_at_ms, "it expires at {expiry:?}");
        let version = reply.version().context("no version")?;
        let is_right = match versions {
            Versions::Same => self.version.is_none_or(|stored| version == stored),
            Versions::Higher => self.version.is_none_or(|stored| version > stored),
            Versions::Any => true,
        };
        ensure!(is_right, "the version is {version} and was {:?}", self.version);
        Ok(())
    }
}

fn single_node(redis: &Reservation) -> ClusterOptions {
    let arguments = vec!["--redis-addr".to_owned(), redis.address()];
    ClusterOptions { nodes: 1, partitions: 4, arguments, is_secure: false, ..Default::default() }
}

/// Starts all nodes with their clocks set to `unix_ms`. Idempotency keys last at most a day and
/// watch events 15 minutes, so only at the fixture's own time can a test show that they survive an
/// upgrade.
async fn start_at(cluster: &mut Cluster, clock: &Clock, unix_ms: u64) -> anyhow::Result<()> {
    let environment = clock.environment(unix_ms)?;
    for node in 0..cluster.nodes().len() {
        cluster.set_environment(node, environment.clone());
        cluster.node(node).start()?;
    }
    cluster.wait_ready().await?;
    // A node is ready before every partition has a leader again.
    cluster.client().next_page(&mut ScanOptions::default().into()).await?;
    Ok(())
}

/// Resumes the join that the kill interrupted, and waits until the cluster is healthy.
async fn finish_join(cluster: &Cluster) -> anyhow::Result<()> {
    let plan = newest_plan(cluster).await?;
    let unfinished = [MoveStage::Pending, MoveStage::Copying];
    let is_copying = plan.moves.iter().any(|it| unfinished.contains(&it.stage));
    ensure!(plan.phase == PlanPhase::Moving && is_copying, "{plan:#?}");

    // The fixture's transfer rate is 0.
    let throttle = ["migrate", "throttle", "--bytes-per-second", "64MiB", "--moves-per-node", "8"];
    kvctl_ok(cluster, &throttle).await?;
    wait_plan(cluster, "a plan that serves", 0, PLAN_DEADLINE, PlanRecord::is_serving).await?;

    finish(cluster, 0).await?;

    // From 0.5.0, the fixture has a staged change, of which `kvctl check` warns.
    kvctl_ok(cluster, &["plan", "clear"]).await?;
    wait_check(cluster, PLAN_DEADLINE).await
}

/// Returns a connection to the first running node.
fn wire_to(cluster: &Cluster) -> anyhow::Result<Wire> {
    let node = *cluster.running().first().context("no node is running")?;
    Ok(Wire::new(cluster.node(node).client_address()))
}

async fn send(wire: &mut Wire, request: &Request) -> anyhow::Result<Reply> {
    match wire.exchange(request, Duration::from_secs(10)).await {
        Exchange::Responded(reply) => Ok(reply),
        Exchange::NotSent(why) | Exchange::Lost(why) => bail!("{}: {why}", request.path),
    }
}

/// Reads every expected key, and scans the cluster to check that it has no other keys, such as
/// deleted ones.
async fn check_keys(
    cluster: &Cluster,
    keys: &[Key],
    unix_ms: u64,
    versions: Versions,
) -> anyhow::Result<()> {
    let scan = cluster.client().scan(ScanOptions::default());
    let mut listed: BTreeMap<Vec<u8>, _> =
        scan.map_ok(|it| (it.key.to_vec(), it.value)).try_collect().await?;
    let mut wire = wire_to(cluster)?;
    for key in keys {
        let bytes = key.bytes()?;
        let name = bytes.escape_ascii();
        let listed_value = listed.remove(&bytes).flatten().map(|value| encode_key64(&value));
        if key.expires_at_ms.is_some_and(|at_ms| at_ms.abs_diff(unix_ms) < EXPIRY_MARGIN_MS) {
            continue;
        }
        let reply = send(&mut wire, &Request::get(format!("/v1/kv64/{}", key.key_b64))).await?;
        if key.is_expired_at(unix_ms) {
            ensure!(reply.status == 404 && listed_value.is_none(), "{name} has not expired");
        } else {
            key.check(&reply, versions).with_context(|| format!("key {name}"))?;
            ensure!(listed_value.as_ref() == Some(&key.value_b64), "{name} is listed wrongly");
        }
    }
    let others: Vec<_> = listed.keys().map(|key| key.escape_ascii().to_string()).collect();
    ensure!(others.is_empty(), "unexpected keys: {others:?}");
    Ok(())
}

/// Reads the hashes and the keys of other databases through the Redis port.
async fn check_redis(port: &Reservation, expected: &Expected) -> anyhow::Result<()> {
    Redis::connect(&port.address()).await?.expect(&expected.redis.join("\n")).await
}

/// Retries the writes that had idempotency keys. None may be applied again.
async fn check_replays(cluster: &Cluster, expected: &Expected) -> anyhow::Result<()> {
    let mut wire = wire_to(cluster)?;
    for Replay { path, idempotency_key, response } in &expected.replays {
        let request = Request::new("POST", path).header("idempotency-key", idempotency_key);
        let reply = send(&mut wire, &request).await?;
        let is_replay = reply.header("kv-idempotent-replay") == Some("true");
        ensure!(is_replay && reply.body == response.as_bytes(), "{path} is no replay: {reply}");
    }
    Ok(())
}

/// Retries the transactions. Each must take effect exactly once, or fail as it did before.
async fn check_transactions(cluster: &Cluster, expected: &Expected) -> anyhow::Result<()> {
    let mut wire = Wire::new(cluster.node(0).client_address());
    for Transaction { idempotency_key, ops, status, values, is_replay } in &expected.transactions {
        let request = txn(ops).header("idempotency-key", idempotency_key);
        let reply = send(&mut wire, &request).await?;
        let body: Value = serde_json::from_slice(&reply.body)?;
        let is_right = reply.status == *status
            && (reply.header("kv-idempotent-replay") == Some("true")) == *is_replay
            && values.iter().enumerate().all(|(index, it)| body["results"][index]["value"] == *it);
        ensure!(is_right, "the retry of {idempotency_key} returned {reply}");
    }
    Ok(())
}

/// Resumes the release's watch, which must report the fixture's events and then the expiry of these
/// keys.
async fn check_events(
    cluster: &Cluster,
    expected: &Expected,
    expired: &[&Key],
) -> anyhow::Result<()> {
    let mut wanted = expected.events.clone();
    for key in expired {
        wanted.push(Event { key: String::from_utf8(key.bytes()?)?, event: "expire".to_owned() });
    }
    let from = Some(expected.watch_token.clone());
    let options = WatchOptions { prefix: "watched/".into(), from, ..WatchOptions::default() };
    let mut watch = Box::pin(cluster.client().watch(options));
    let mut seen = Vec::new();
    let receive = async {
        while seen.len() < wanted.len() {
            let (key, event) = match watch.next().await.context("the watch ended")?? {
                Watched::Put { key, .. } => (key, "put"),
                Watched::Removed { key, has_expired: false, .. } => (key, "delete"),
                Watched::Removed { key, has_expired: true, .. } => (key, "expire"),
                Watched::Token(_) => continue,
                other => bail!("the watch reported {other:?}"),
            };
            seen.push(Event { key: String::from_utf8(key.to_vec())?, event: event.to_owned() });
        }
        Ok(())
    };
    let received = timeout(READY_DEADLINE, receive).await;
    received.with_context(|| format!("{} of {} events: {seen:?}", seen.len(), wanted.len()))??;
    // Events are ordered for each key only, and this sort is stable.
    for events in [&mut seen, &mut wanted] {
        events.sort_by(|one, other| one.key.cmp(&other.key));
    }
    ensure!(seen == wanted, "the watch reported {seen:?} instead of {wanted:?}");
    Ok(())
}
