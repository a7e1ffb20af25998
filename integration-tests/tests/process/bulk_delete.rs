//! Deleting many keys with `kvctl del --prefix` and `kvctl del --all`.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, ports};
use integration_tests::plans::{kvctl, kvctl_ok};
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use kvapi::batch::{BatchOp, BatchRequest, OpKind};
use kvapi::claim::MIRROR_KEY;
use kvapi::{PutOptions, ScanOptions};
use serde_json::{Value, json};

fn one_node(arguments: &[&str]) -> ClusterOptions {
    let arguments = arguments.iter().map(ToString::to_string).collect();
    ClusterOptions { nodes: 1, zones: 1, partitions: 4, arguments, ..ClusterOptions::default() }
}

async fn fill(cluster: &Cluster, prefix: &str, count: usize) -> anyhow::Result<()> {
    let put = |number| BatchOp {
        key: Some(format!("{prefix}{number}")),
        value: Some("value".to_owned()),
        ..BatchOp::new(OpKind::Put)
    };
    for ops in (0..count).map(put).collect::<Vec<_>>().chunks(500) {
        let request = BatchRequest { ops: ops.to_vec(), atomic: false };
        let results = cluster.client().batch(&request).await?.results;
        ensure!(results.iter().all(|result| result.problem.is_none()), "{results:?}");
    }
    Ok(())
}

async fn delete(cluster: &Cluster, selector: &[&str]) -> anyhow::Result<Value> {
    let printed = kvctl_ok(cluster, &[&["-o", "json", "del", "--yes"], selector].concat()).await?;
    Ok(serde_json::from_str(&printed)?)
}

async fn check_rejected(
    cluster: &Cluster,
    arguments: &[&str],
    (code, part): (i32, &str),
) -> anyhow::Result<()> {
    let output = kvctl(cluster, arguments).await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(code) && stderr.contains(part),
        "{arguments:?}: {output:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_deleted_without_confirmation_or_from_a_read_only_cluster() -> anyhow::Result<()>
{
    let cluster = Cluster::start(one_node(&[])).await?;
    fill(&cluster, "a/", 3).await?;
    check_rejected(&cluster, &["del", "--all"], (2, "ALL keys in the cluster at")).await?;
    check_rejected(&cluster, &["del", "--prefix", "a/"], (2, "3 keys with the prefix")).await?;
    check_rejected(&cluster, &["del", "--prefix", "", "--yes"], (2, "del --all")).await?;
    check_rejected(&cluster, &["del", "--all", "--yes", "a/1"], (2, "cannot be used")).await?;
    check_rejected(&cluster, &["del", "--all", "--yes", "--prefix=a"], (2, "cannot be used"))
        .await?;
    let _: Value =
        cluster.client().order(kvapi::upkeep::READ_ONLY_PATH, &json!({ "on": true })).await?;
    check_rejected(&cluster, &["del", "--all", "--yes"], (4, "read-only")).await?;
    ensure!(kvctl_ok(&cluster, &["scan"]).await? == "a/0\na/1\na/2\n");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_deleted_while_the_disk_is_full_and_partitions_are_overloaded()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(one_node(&[])).await?;
    fill(&cluster, "a/", 1200).await?;
    fill(&cluster, "b/", 1100).await?;
    cluster.client().put(b"\xff\x00", "binary".into(), &PutOptions::default()).await?;

    // While free space is between half of the reserve and the full reserve, a node accepts only
    // deletions.
    let disk = rustix::fs::statvfs(cluster.directory())?;
    let reserve = format!("--disk-reserve-bytes={}", disk.f_bavail * disk.f_frsize / 2 * 3);
    cluster.node(0).terminate(Duration::from_secs(10)).await?;
    cluster.set_own_arguments(0, &[&reserve, "--proposals-per-group-max=50"]);
    cluster.restart(0).await?;
    wait_for("507 for a put", READY_DEADLINE, async || {
        match cluster.client().put(b"a/0", "value".into(), &PutOptions::default()).await {
            Err(error) if error.problem().is_some_and(|problem| problem.status == 507) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;

    let deleted = delete(&cluster, &["--prefix", "a/"]).await?;
    ensure!(deleted == json!({ "deleted": 1200, "kept": 0 }), "{deleted}");
    let deleted = delete(&cluster, &["--all"]).await?;
    ensure!(deleted == json!({ "deleted": 1101, "kept": 0 }), "{deleted}");
    ensure!(kvctl_ok(&cluster, &["scan"]).await?.is_empty());
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_deletes_keep_the_marker_of_a_mirror() -> anyhow::Result<()> {
    let port = ports::reserve()?;
    let options = one_node(&["--redis-addr", &port.address(), "--redis-allow-flush"]);
    let cluster = Cluster::start(ClusterOptions { is_secure: false, ..options }).await?;
    cluster.client().put(MIRROR_KEY.as_bytes(), "{}".into(), &PutOptions::default()).await?;
    for selector in [&["--all"][..], &["--prefix", "ringkv/"]] {
        fill(&cluster, "ringkv/", 3).await?;
        ensure!(delete(&cluster, selector).await?["deleted"] == 3);
    }
    fill(&cluster, "a/", 3).await?;
    Redis::connect(&port.address()).await?.expect("FLUSHALL -> +OK").await?;
    ensure!(kvctl_ok(&cluster, &["scan"]).await? == format!("{MIRROR_KEY}\n"));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_is_written_after_the_listing_is_kept() -> anyhow::Result<()> {
    let cluster = Cluster::start(one_node(&[])).await?;
    let client = cluster.client();
    fill(&cluster, "a/", 2).await?;
    let listed = client.next_page(&mut ScanOptions::default().into()).await?.unwrap_or_default();
    let changed = client.put(b"a/1", "new".into(), &PutOptions::default()).await?.version;
    for want in [[(204, None), (412, changed)], [(412, None), (412, changed)]] {
        let results = client.delete_listed(&listed).await?;
        let found: Vec<_> = results.iter().map(|result| (result.status, result.version)).collect();
        ensure!(found == want, "{found:?}");
    }
    cluster.finish()
}
