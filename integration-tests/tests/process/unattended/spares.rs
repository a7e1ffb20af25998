//! Spares that are stopped, and nodes that are installed with an old release.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};

use crate::mistakes::operator::{eventually, expect, expect_no_warning};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_spare_is_forgotten_after_the_repair_delay_and_may_return() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let spare = cluster.add_spare("z1").await?;
    cluster.node(spare).kill()?;

    let status = eventually(&cluster, "status", 0, "the spare n4 is forgotten once").await?;
    ensure!(!status.contains("restart n4"), "{status}");
    expect(&cluster, "settings --repair-after 1s", 0, "").await?;
    expect_no_warning(&cluster).await?;
    ensure!(cluster.status(0).await?.nodes.len() == 3);

    cluster.node(spare).start()?;
    eventually(&cluster, "status", 0, "kvctl join n4 --now").await?;
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::{READY_DEADLINE, find_binary, released_binary};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_dead_spare_does_not_block_an_upgrade_and_an_old_release_is_named()
    -> anyhow::Result<()> {
        let old = released_binary("kvnode", "268dc24")?;
        let new = find_binary("kvnode", "KVNODE")?;
        let options = ClusterOptions { binary: Some(old.clone()), ..ClusterOptions::default() };
        let mut cluster = Cluster::start(options).await?;
        let spare = cluster.add_spare("z1").await?;
        cluster.node(spare).kill()?;

        for node in 0..3 {
            cluster.node(node).terminate(READY_DEADLINE).await?;
            cluster.node(node).set_binary(&new);
            cluster.restart(node).await?;
        }
        eventually(&cluster, "upgrade finish --yes", 0, "18 -> ").await?;

        cluster.node(1).kill()?;
        cluster.node(1).wipe()?;
        let dead = eventually(&cluster, "check", 1, "n2 (z2) is down").await?;
        ensure!(dead.contains("PASS upgrade"), "{dead}");
        cluster.node(1).set_binary(&old);
        cluster.node(1).start()?;
        eventually(&cluster, "check", 1, "WARN upgrade upgrade n2 to ringkv").await?;
        expect(&cluster, "status", 0, "next step upgrade n2 to ringkv").await?;

        cluster.node(1).kill()?;
        cluster.node(1).set_binary(&new);
        cluster.node(1).start()?;
        expect(&cluster, "replace n2 --now --yes", 0, "is finished").await?;
        eventually(&cluster, "check", 0, "PASS upgrade").await?;
        cluster.finish()
    }
}
