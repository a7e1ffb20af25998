//! An atomic cut replaces an instant cut that is not allowed, or fails.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::plans::kvctl_ok;
use integration_tests::shim::Shim;
use integration_tests::wait::wait_for;
use kvapi::cuts::CutRequest;
use kvapi::{Client, ClientOptions};
use tempfile::tempdir;

use super::{create, fill_disk, summary_of, text};
use crate::damaged_disks::wait_logged;
use crate::histories::{start, stderr};

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_token_gets_instant_cuts_once_the_upgrade_is_finished() -> anyhow::Result<()> {
        Box::pin(super::check_upgrade(released_binary("kvnode", "268dc24")?)).await
    }
}

/// Creates a token that reads a prefix, and returns its file.
pub(super) async fn read_token(
    cluster: &Cluster,
    name: &str,
    prefix: &str,
) -> anyhow::Result<String> {
    let file = text(&cluster.directory().join(name));
    fs::write(&file, kvctl_ok(cluster, &["token", "create", name, "--read", prefix]).await?)?;
    Ok(file)
}

/// Takes cuts through one node until a cut is not instant. Returns the holds of the instant cuts.
async fn use_up_budget(
    cluster: &Cluster,
    node: usize,
    token_file: &str,
) -> anyhow::Result<Vec<u64>> {
    let token = fs::read_to_string(token_file)?;
    let security = Some(cluster.credentials().context("not secure")?.client(token.trim())?);
    let options = ClientOptions { security, deadline: READY_DEADLINE, ..ClientOptions::default() };
    let client = Client::new(&cluster.client().endpoints()[node..=node], options);

    let mut holds_ms = Vec::new();
    loop {
        let cut = client.take_cut(CutRequest::instant_or_atomic()).await?;
        client.release_cut(&cut.id.context("no cut was taken")?).await?;
        if cut.fallback.is_some() {
            return Ok(holds_ms);
        }
        holds_ms.push(cut.hold_ms + 1);
        ensure!(holds_ms.iter().sum::<u64>() < 5000, "there is no limit: {holds_ms:?}");
    }
}

/// Checks the cut of a default backup, and the reason for a fallback.
async fn check_cut(
    cluster: &Cluster,
    flags: &[&str],
    kind: &str,
    reason: &str,
) -> anyhow::Result<()> {
    let output = create(cluster, &tempdir()?, flags).await?;
    let summary = summary_of(&output)?;
    ensure!(summary["cut"] == kind && stderr(&output).contains(reason), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_and_backup_tokens_share_one_budget() -> anyhow::Result<()> {
    let options = ClusterOptions { partitions: 128, is_secure: true, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let first = read_token(&cluster, "first", "").await?;
    let second = read_token(&cluster, "second", "").await?;

    ensure!(!use_up_budget(&cluster, 0, &first).await?.is_empty());
    for node in [1, 2] {
        // The last hold may overdraw what has been earned meanwhile.
        let holds_ms = use_up_budget(&cluster, node, &second).await?;
        ensure!(holds_ms.iter().rev().skip(1).sum::<u64>() < 300, "node {node}: {holds_ms:?}");
    }

    wait_for("an atomic backup", READY_DEADLINE, async || {
        let checked = check_cut(&cluster, &["--token-file", &second], "atomic", "budget").await;
        checked.map_err(|error| error.to_string())
    })
    .await?;
    check_cut(&cluster, &[], "instant", "").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instant_cut_that_times_out_is_followed_by_an_atomic_cut() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let preload = Some(shim.clone());
    let options = ClusterOptions { nodes: 1, partitions: 2, preload, ..Default::default() };
    let cluster = Cluster::start(options).await?;

    // A cut takes two syncs in a row. They exceed the limit of an instant cut, which is two seconds.
    shim.delay("n1", Duration::from_millis(1100))?;
    let speed_up = async {
        wait_logged(&cluster, 0, "cannot take a cut").await?;
        shim.delay("n1", Duration::ZERO)
    };
    tokio::try_join!(check_cut(&cluster, &[], "atomic", "an instant cut has failed"), speed_up)?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_transactions_is_backed_up_on_full_disks() -> anyhow::Result<()> {
    let mut cluster = start(3, 2).await?;
    // A replica must not lag when its disk fills, or it could not serve the backup.
    kvctl_ok(&cluster, &["scrub"]).await?;
    fill_disk(&mut cluster, 1)?;
    fill_disk(&mut cluster, 2)?;

    check_cut(&cluster, &["--read-timeout", "30s"], "none", "the cut is not instant").await?;
    cluster.finish()
}

async fn check_upgrade(old: std::path::PathBuf) -> anyhow::Result<()> {
    let binary = Some(old);
    let options =
        ClusterOptions { nodes: 1, partitions: 2, binary, is_secure: true, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let token_file = read_token(&cluster, "backup", "").await?;
    let token = ["--token-file", token_file.as_str()];
    check_cut(&cluster, &token, "atomic", "older than 0.7.0").await?;

    cluster.node(0).terminate(READY_DEADLINE).await?;
    cluster.node(0).set_binary(&find_binary("kvnode", "KVNODE")?);
    cluster.restart(0).await?;
    check_cut(&cluster, &token, "atomic", "feature level 19").await?;
    check_cut(&cluster, &[], "instant", "").await?;
    let denied = create(&cluster, &tempdir()?, &[token[0], token[1], "--instant"]).await?;
    ensure!(denied.status.code() == Some(6) && stderr(&denied).contains("admin"), "{denied:?}");

    kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;
    check_cut(&cluster, &token, "instant", "").await?;
    cluster.finish()
}
