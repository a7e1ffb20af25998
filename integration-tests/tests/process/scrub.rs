//! A disk silently loses a record. A scrub finds the difference, and a repair restores the record
//! from another node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{kvctl, kvctl_ok, wait_check};
use integration_tests::wait::wait_for;
use kvapi::plans::{DraftAnswer, PLAN_PATH};
use kvcore::GroupId;
use kvcore::storage::{Store, WriteBatch, WriteOp};
use placement::PartitionId;
use storage::{Database, StorageSettings, StoreHandle};
use tokio::time::timeout;

/// The key that is lost.
const KEY: &str = "precious";
/// Time for a scrub and repair of all partitions.
const DEADLINE: Duration = Duration::from_secs(30);

/// Removes a record from the store of a stopped node, as a faulty disk or memory might.
fn delete_record(data_dir: &Path, partition: PartitionId) -> anyhow::Result<()> {
    let (database, boot, _) = Database::open(data_dir, StorageSettings::default())?;
    let group = GroupId::of_partition(partition);
    let replica = boot.replicas.iter().find(|replica| replica.group == group);
    let generation = replica.context("the node has no such replica")?.record.generation;
    ensure!(
        database.get(partition, generation, KEY.as_bytes())?.is_some(),
        "the record does not exist"
    );
    let key = bytes::Bytes::from_static(KEY.as_bytes());
    let ops = vec![WriteOp::DeleteRecord { partition, generation, key }];
    let mut store = StoreHandle::new(database.clone());
    store.write(WriteBatch { ops })?;
    database.sync()?;
    drop(store);
    ensure!(database.close(DEADLINE), "the store does not close");
    Ok(())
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
    let partition = cluster.locate(victim, KEY.as_bytes()).await?.partition;
    cluster.node(victim).terminate(READY_DEADLINE).await?;
    delete_record(&cluster.node(victim).data_dir, partition)?;
    cluster.restart(victim).await?;
    wait_check(&cluster, DEADLINE).await?;

    let found = kvctl(&cluster, &["scrub"]).await?;
    let (out, err) = (String::from_utf8(found.stdout)?, String::from_utf8(found.stderr)?);
    println!("{out}{err}");
    ensure!(
        found.status.code() == Some(1) && err.contains("replicas of 1 partition differ"),
        "{err}"
    );
    ensure!(out.contains("n1 = n3") || out.contains("n3 = n1"), "{out}");
    let check = kvctl(&cluster, &["check"]).await?;
    let text = String::from_utf8(check.stdout)?;
    ensure!(check.status.code() == Some(1) && text.contains("replicas-differ"), "{text}");

    let repaired = kvctl_ok(&cluster, &["scrub", "--repair", "n2", "--yes"]).await?;
    ensure!(repaired == "1 partition repaired\n", "{repaired}");
    wait_check(&cluster, DEADLINE).await?;
    wait_for("the value from n2's own replica", DEADLINE, async || {
        match stale_read_status(&cluster, victim).await.map_err(|error| format!("{error:#}"))? {
            200 => Ok(()),
            status => Err(format!("n2 returns {status}")),
        }
    })
    .await?;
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
    cluster.node(survivor).terminate(READY_DEADLINE).await?;
    delete_record(&cluster.node(survivor).data_dir, PartitionId::new(0))?;
    cluster.restart(survivor).await?;

    let error =
        String::from_utf8(kvctl(&cluster, &["plan", "apply", "--yes", "--follow"]).await?.stderr)?;
    ensure!(error.contains("was aborted") && error.contains("differs"), "{error}");
    ensure!(cluster.status(0).await?.replication_factor == 3);
    cluster.finish()
}
