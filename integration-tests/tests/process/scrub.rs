//! A disk silently loses or changes a record, and a scrub finds the difference.

mod disputes;

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{kvctl, kvctl_ok, wait_check};
use integration_tests::wait::wait_for;
use kvapi::plans::{DraftAnswer, PLAN_PATH};
use kvcore::GroupId;
use kvcore::storage::{Store, WriteBatch, WriteOp};
use storage::{Database, StorageSettings, StoreHandle};
use tokio::time::timeout;

use crate::mistakes::operator::{eventually, expect};

/// The key that is lost or changed.
const KEY: &str = "precious";
/// Time for a scrub and repair of all partitions.
const DEADLINE: Duration = Duration::from_secs(30);

/// Stops a node, and deletes the record of [`KEY`] or replaces the end of its value, as a faulty disk or
/// memory might. Then starts the node.
async fn corrupt(cluster: &Cluster, node: usize, end: Option<&str>) -> anyhow::Result<()> {
    let partition = cluster.locate(node, KEY.as_bytes()).await?.partition;
    wait_stale_read(cluster, node, 200).await?;
    cluster.node(node).terminate(READY_DEADLINE).await?;

    let data_dir = &cluster.node(node).data_dir;
    let (database, boot, _) = Database::open(data_dir, StorageSettings::default())?;
    let group = GroupId::of_partition(partition);
    let replica = boot.replicas.iter().find(|replica| replica.group == group);
    let generation = replica.context("the node has no such replica")?.record.generation;
    let old = database.get(partition, generation, KEY.as_bytes())?.context("no record exists")?;

    let key = Bytes::from_static(KEY.as_bytes());
    let op = match end {
        None => WriteOp::DeleteRecord { partition, generation, key },
        Some(end) => {
            let record = [&old[..old.len() - end.len()], end.as_bytes()].concat().into();
            WriteOp::PutRecord { partition, generation, key, record }
        }
    };
    let mut store = StoreHandle::new(database.clone());
    store.write(WriteBatch { ops: vec![op] })?;
    database.sync()?;
    drop(store);
    ensure!(database.close(DEADLINE), "the store does not close");
    cluster.restart(node).await
}

/// Returns the node to which the leadership of the partition of [`KEY`] returns.
async fn primary(cluster: &Cluster) -> anyhow::Result<usize> {
    let name = cluster.locate(0, KEY.as_bytes()).await?.owners[0].name.to_string();
    cluster.nodes().iter().position(|node| node.name == name).context("no such node")
}

/// Returns the files of rows that repairs have saved on a node, each with its text.
fn saved_rows(cluster: &Cluster, node: usize) -> anyhow::Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(cluster.node(node).data_dir.join("damaged/rows"))? {
        let path = entry?.path();
        files.push((path.display().to_string(), fs::read_to_string(&path)?));
    }
    Ok(files)
}

/// Makes a node's snapshot transfers fail, or lets them succeed again.
pub fn block_transfers(cluster: &Cluster, node: usize, is_blocked: bool) -> anyhow::Result<()> {
    let incoming = cluster.node(node).data_dir.join("incoming");
    if incoming.is_dir() {
        fs::remove_dir_all(&incoming)?;
    }
    Ok(if is_blocked { fs::write(incoming, "") } else { fs::remove_file(incoming) }?)
}

async fn wait_stale_read(cluster: &Cluster, node: usize, status: u16) -> anyhow::Result<()> {
    wait_for("a read of the node's own replica", DEADLINE, async || {
        match stale_read_status(cluster, node).await.map_err(|error| format!("{error:#}"))? {
            found if found == status => Ok(()),
            found => Err(format!("it returns {found}")),
        }
    })
    .await
}

/// Returns the HTTP status of a stale read from a node's own replica.
async fn stale_read_status(cluster: &Cluster, node: usize) -> anyhow::Result<u16> {
    let address = cluster.node(node).client_address();
    let url = format!("http://{address}/v1/kv/{KEY}?consistency=stale");
    let request =
        integration_tests::plain_http::client().build()?.get(url).header("KV-Route", "direct");
    Ok(request.send().await?.status().as_u16())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_lost_on_disk_is_detected_and_repaired_from_another_node() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { partitions: 4, ..ClusterOptions::default() }).await?;
    kvctl_ok(&cluster, &["put", KEY, "value"]).await?;
    let clean = kvctl_ok(&cluster, &["scrub"]).await?;
    ensure!(clean == "4 partitions compared: all replicas are identical\n", "{clean}");

    let victim = cluster.index_of("n2")?;
    corrupt(&cluster, victim, None).await?;
    wait_check(&cluster, DEADLINE).await?;
    block_transfers(&cluster, victim, true)?;

    let found = expect(&cluster, "scrub", 1, "replicas of 1 partition differ").await?;
    ensure!(found.contains("n1 = n3") || found.contains("n3 = n1"), "{found}");
    ensure!(found.contains("n2 (outvoted)") && found.contains("automatically"), "{found}");
    expect(&cluster, "check", 1, "").await?;

    block_transfers(&cluster, victim, false)?;
    wait_check(&cluster, DEADLINE).await?;
    wait_stale_read(&cluster, victim, 200).await?;
    ensure!(saved_rows(&cluster, victim)?.is_empty(), "the replica had nothing to save");
    let clean = kvctl_ok(&cluster, &["scrub"]).await?;
    ensure!(clean.contains("identical"), "{clean}");
    let status = kvctl_ok(&cluster, &["scrub", "--status"]).await?;
    ensure!(status.contains("every 7 days") && status.contains("4 of 4"), "{status}");

    let nothing = kvctl(&cluster, &["scrub", "--repair", "n2", "--yes"]).await?;
    let text = String::from_utf8(nothing.stderr)?;
    ensure!(
        !nothing.status.success() && text.contains("no divergent replica is known on n2"),
        "{text}"
    );
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outvoted_leader_never_serves_again_and_its_rows_are_saved() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { partitions: 1, ..ClusterOptions::default() }).await?;
    kvctl_ok(&cluster, &["put", "other", "same"]).await?;
    kvctl_ok(&cluster, &["put", KEY, "right"]).await?;
    let victim = primary(&cluster).await?;
    let get = format!("get {KEY}");
    corrupt(&cluster, victim, Some("wrong")).await?;
    eventually(&cluster, &get, 0, "wrong").await?;
    block_transfers(&cluster, victim, true)?;

    expect(&cluster, "scrub", 1, "(outvoted)").await?;
    expect(&cluster, &get, 0, "right").await?;
    let status = eventually(&cluster, "status", 0, "1 damaged replica").await?;
    ensure!(!status.contains("at risk nothing"), "{status}");

    let backups = cluster.directory().join("backups").display().to_string();
    expect(&cluster, &format!("backup create {backups}"), 0, "").await?;
    let others = cluster.nodes().iter().filter(|node| node.name != cluster.node(victim).name);
    let others: Vec<_> = others.map(|node| format!("--repair {}", node.name)).collect();
    expect(&cluster, &format!("scrub {} --yes", others.join(" ")), 2, "would be left").await?;

    // Alone with one other node, it votes, but neither leads nor serves.
    cluster.node(victim).kill()?;
    cluster.node((victim + 1) % 3).kill()?;
    block_transfers(&cluster, victim, false)?;
    cluster.node(victim).start()?;
    wait_stale_read(&cluster, victim, 200).await?;
    expect(&cluster, &get, 0, "right").await?;
    let [(path, text)] = &saved_rows(&cluster, victim)?[..] else { anyhow::bail!("not one file") };
    ensure!(*text == format!("{{\"key\":\"{KEY}\",\"value\":\"wrong\"}}\n"), "{text}");

    cluster.node((victim + 1) % 3).start()?;
    eventually(&cluster, "check", 0, "rows-saved").await?;
    expect(&cluster, &format!("import {path}"), 0, "").await?;
    expect(&cluster, &get, 0, "wrong").await?;
    let plan = cluster.directory().join("plan.jsonl").display().to_string();
    let undo = format!("undo {backups} --prefix= --plan {plan} --overwrite --yes");
    expect(&cluster, &undo, 0, "").await?;
    expect(&cluster, &get, 0, "right").await?;

    // The rebuilt replica has been verified, so it counts in the next majority.
    fs::remove_file(path)?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    corrupt(&cluster, (victim + 1) % 3, None).await?;
    eventually(&cluster, "scrub", 1, "(outvoted)").await?;
    let check = eventually(&cluster, "check", 0, "").await?;
    ensure!(!check.contains("rows-saved"), "{check}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_compared_although_a_plan_is_in_its_grace_period() -> anyhow::Result<()> {
    let options = ClusterOptions { partitions: 8, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    kvctl_ok(&cluster, &["put", KEY, "value"]).await?;
    cluster.add_spare("z1").await?;
    kvctl_ok(&cluster, &["join", "n4", "--now", "--yes"]).await?;
    let compared = timeout(DEADLINE, kvctl_ok(&cluster, &["scrub"])).await??;
    ensure!(compared == "8 partitions compared: all replicas are identical\n", "{compared}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lower_replication_factor_does_not_keep_only_the_replica_that_lost_a_record()
-> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { partitions: 1, ..ClusterOptions::default() }).await?;
    kvctl_ok(&cluster, &["put", KEY, "value"]).await?;
    kvctl_ok(&cluster, &["scrub"]).await?;
    kvctl_ok(&cluster, &["replication-factor", "1", "--reduce-redundancy"]).await?;
    let changed =
        cluster.client().ask::<DraftAnswer>(PLAN_PATH).await?.preview.context("no preview")?.nodes;
    let stays = |name: &str| changed.iter().all(|it| it.node != name || it.copies_after == 1);
    let survivor =
        cluster.nodes().iter().position(|it| stays(&it.name)).context("no replica stays")?;
    corrupt(&cluster, survivor, None).await?;

    // The replica is rebuilt, either before the plan is published or after it was aborted.
    let applied = kvctl(&cluster, &["plan", "apply", "--yes", "--follow"]).await?;
    let error = String::from_utf8(applied.stderr)?;
    let is_aborted = error.contains("was aborted") && error.contains("differs");
    ensure!(applied.status.success() || is_aborted, "{error}");
    wait_stale_read(&cluster, survivor, 200).await?;
    expect(&cluster, &format!("get {KEY}"), 0, "value").await?;
    cluster.finish()
}
