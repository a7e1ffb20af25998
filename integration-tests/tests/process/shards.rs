//! Nodes with several shards, whose number differs between nodes and between restarts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{finish, kvctl_ok, serve, wait_check};

/// Returns the number of a node's threads that run a shard.
fn shards_of(cluster: &Cluster, node: usize) -> anyhow::Result<usize> {
    let pid = cluster.node(node).pid().context("the node does not run")?;
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))?;
    let names = threads.flatten().flat_map(|it| std::fs::read_to_string(it.path().join("comm")));
    Ok(names.filter(|name| name.starts_with("core")).count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_when_killed_nodes_return_with_other_shards_and_a_node_joins()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start_without_bootstrap(ClusterOptions::default()).await?;
    cluster.node(0).kill()?;
    cluster.set_own_arguments(0, &["--shards", "4"]);
    cluster.node(0).start()?;
    cluster.wait_status(0, "/livez", 200).await?;
    cluster.bootstrap().await?;
    cluster.wait_ready().await?;
    let ledger = Arc::new(Ledger::default());
    let options = LoadOptions { timeout: Duration::from_secs(5), ..LoadOptions::default() };
    let writes = Load::start(&cluster.addresses(), &options, &ledger);

    for (node, shards) in [(1, 7), (0, 1), (2, 2)] {
        cluster.node(node).kill()?;
        cluster.set_own_arguments(node, &["--shards", &shards.to_string()]);
        cluster.restart(node).await?;
        ensure!(shards_of(&cluster, node)? == shards);
    }
    wait_check(&cluster, READY_DEADLINE).await?;
    cluster.add_spare_with("z2", &["--shards", "3"]).await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let plan = serve(&cluster, 0).await?;
    finish(&cluster, plan.id - 1).await?;

    writes.stop().await?;
    wait_check(&cluster, READY_DEADLINE).await?;
    ensure!(ledger.totals().acknowledged > 0);
    for node in 0..4 {
        ledger.check_through(&cluster.addresses(), node).await?;
    }
    cluster.finish()
}
