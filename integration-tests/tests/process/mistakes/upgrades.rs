//! Mistakes in rolling restarts and upgrades.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};

use super::operator::{at_once, eventually, expect_all, expect_no_warning};

/// Starts two rolling restarts at the same time, several times. Returns the exit codes of each round.
async fn race_two_maintenances(cluster: &Cluster) -> anyhow::Result<Vec<[i32; 2]>> {
    let mut rounds = Vec::new();
    for _ in 0..5 {
        rounds.push(at_once(cluster, ["node maintenance on n1", "node maintenance on n2"]).await?);
        let absent = cluster.status(2).await?.maintenance;
        ensure!(absent.len() <= 1, "{absent:?} are in maintenance together");
        expect_all(
            cluster,
            &[("node maintenance off n1", 0, ""), ("node maintenance off n2", 0, "")],
        )
        .await?;
    }
    Ok(rounds)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_zone_is_in_maintenance_at_a_time() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::default() }).await?;
    let rounds = race_two_maintenances(&cluster).await?;
    ensure!(rounds.iter().all(|it| *it == [0, 4]), "{rounds:?}");
    ensure!(at_once(&cluster, ["node maintenance on n1 --exclusive"; 2]).await? == [0, 4]);
    expect_all(&cluster, &[("node maintenance off n1", 0, "")]).await?;
    ensure!(
        at_once(&cluster, ["node maintenance on n1", "node maintenance on n4"]).await? == [0, 0]
    );
    expect_all(
        &cluster,
        &[
            ("node maintenance on n1", 0, "n1 was already in maintenance"),
            ("node maintenance on n9", 3, "no node is named n9"),
            ("node maintenance on n2", 4, "stopping n2 too would make 16 partitions unavailable"),
            ("node maintenance off n2", 0, "n2 was not in maintenance, but n1 is"),
            ("check", 0, "n1 (z1) is in maintenance"),
            ("node maintenance on n2 --force", 0, ""),
            ("check", 0, "partitions unavailable"),
            ("events --node n2", 0, "maintenance was forced"),
            ("node maintenance off n2", 0, ""),
        ],
    )
    .await?;
    for node in [0, 3] {
        cluster.node(node).terminate(READY_DEADLINE).await?;
    }
    // The restart and `node wait` are omitted.
    expect_all(
        &cluster,
        &[
            ("put k v", 0, ""),
            ("node maintenance off n1", 0, "n1 is down"),
            ("node maintenance off n4", 0, ""),
            ("node maintenance on n2", 4, "Start or repair them first"),
        ],
    )
    .await?;
    let forced =
        ("node maintenance on n2 --force --timeout 2s", 0, "the membership service needs n2");
    expect_all(&cluster, &[forced, ("node maintenance off n2", 0, "")]).await?;
    tokio::try_join!(cluster.restart(0), cluster.restart(3))?;
    expect_no_warning(&cluster).await?;
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::{find_binary, released_binary};
    use kvcore::Level;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slips_in_an_upgrade_are_caught_before_the_level_is_raised() -> anyhow::Result<()> {
        let binary = Some(released_binary("kvnode", "268dc24")?);
        let cluster =
            Cluster::start(ClusterOptions { binary, ..ClusterOptions::default() }).await?;
        expect_no_warning(&cluster).await?;
        for node in 0..3 {
            expect_all(
                &cluster,
                &[
                    ("node maintenance on n1 --exclusive", 0, ""),
                    ("node maintenance on n1 --exclusive", 4, "already in maintenance"),
                    ("node maintenance off n1", 0, ""),
                ],
            )
            .await?;
            if node == 2 {
                ensure!(at_once(&cluster, ["upgrade finish --yes"; 2]).await? == [4, 4]);
            }
            cluster.node(node).terminate(READY_DEADLINE).await?;
            cluster.node(node).set_binary(&find_binary("kvnode", "KVNODE")?);
            cluster.restart(node).await?;
        }
        eventually(&cluster, "check", 0, "WARN upgrade all nodes are upgraded").await?;
        race_two_maintenances(&cluster).await?;
        ensure!(at_once(&cluster, ["upgrade finish --yes"; 2]).await? == [0, 0]);
        let finished = format!("upgrade finished: feature level 18 -> {} [", Level::NEWEST.get());
        eventually(&cluster, "events", 0, &finished).await?;
        expect_no_warning(&cluster).await?;
        cluster.finish()
    }
}
