//! From one version to the next, node by node, and back: with the programs of both.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, find_program, previous_program};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{kvctl_ok, kvctl_through, wait_check};

/// Time for a node to stop in order.
const STOP_DEADLINE: Duration = Duration::from_secs(10);
/// Exit code of a node whose data directory belongs to an upgraded cluster.
const EXIT_NEWER_LEVEL: i32 = 14;

async fn restart_with(cluster: &mut Cluster, node: usize, program: &Path) -> anyhow::Result<()> {
    cluster.node(node).terminate(STOP_DEADLINE).await?;
    cluster.node(node).set_program(program);
    cluster.restart(node).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_upgraded_one_by_one_under_load_and_may_go_back_until_it_is_finished()
-> anyhow::Result<()> {
    let Some(old) = previous_program() else { return Ok(()) };
    let new = find_program("kvnode", "KVNODE")?;
    let options = ClusterOptions { program: Some(old.clone()), ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let ledger = Arc::new(Ledger::default());
    let writes = Load::start(&cluster.addresses(), &LoadOptions::default(), &ledger);

    restart_with(&mut cluster, 0, &new).await?;
    restart_with(&mut cluster, 1, &new).await?;
    restart_with(&mut cluster, 1, &old).await?;
    // An old node knows of nothing newer, and yet the answer is the same.
    for (node, named) in [(0, "n2, n3"), (1, "n1")] {
        let refused = kvctl_through(&[cluster.node(node)], &["upgrade", "finish", "--yes"]).await?;
        let words = String::from_utf8_lossy(&refused.stderr).into_owned();
        println!("{words}");
        ensure!(refused.status.code() == Some(4), "it ended with {}: {words}", refused.status);
        ensure!(words.contains(named), "{words}");
    }

    restart_with(&mut cluster, 1, &new).await?;
    restart_with(&mut cluster, 2, &new).await?;
    let status = kvctl_ok(&cluster, &["status"]).await?;
    ensure!(status.contains("all nodes are upgraded: `kvctl upgrade finish`"), "{status}");
    wait_check(&cluster, STOP_DEADLINE).await?;

    let finished = kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;
    ensure!(finished == "feature level 5 -> 6\n", "{finished}");
    let again = kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;
    ensure!(again.contains("nothing to finish"), "{again}");
    kvctl_ok(&cluster, &["scrub"]).await?;

    // There is no way back now, and whoever tries is told so before anything happens to the data.
    cluster.node(2).terminate(STOP_DEADLINE).await?;
    cluster.node(2).set_program(&old);
    cluster.node(2).start()?;
    let ended = cluster.node(2).ended(STOP_DEADLINE).await?;
    let log = cluster.node(2).log();
    let last = log.lines().last().context("it said nothing")?;
    println!("{last}");
    ensure!(ended.code() == Some(EXIT_NEWER_LEVEL), "it ended with {ended}: {last}");
    cluster.node(2).set_program(&new);
    cluster.restart(2).await?;

    let longest = writes.stop().await?;
    println!("{:?}, longest silence of a writer {longest:?}", ledger.totals());
    wait_check(&cluster, STOP_DEADLINE).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_both_versions_begins_at_the_level_of_the_older() -> anyhow::Result<()> {
    let Some(old) = previous_program() else { return Ok(()) };
    let cluster = Cluster::start_unfounded(ClusterOptions::default()).await?;
    cluster.node(2).terminate(STOP_DEADLINE).await?;
    cluster.node(2).set_program(&old);
    cluster.node(2).start()?;
    cluster.wait_status(2, "/livez", 200).await?;
    cluster.found().await?;
    cluster.wait_ready().await?;
    let status = kvctl_through(&[cluster.node(0)], &["status"]).await?;
    let status = String::from_utf8_lossy(&status.stdout);
    ensure!(status.contains("upgrade n3, then `kvctl upgrade finish`"), "{status}");
    cluster.finish()
}
