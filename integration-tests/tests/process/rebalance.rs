//! `kvctl rebalance`, and what `status`, `check`, reviews and the page say about skew.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::measure::key_in;
use integration_tests::plans::{finish, newest_plan};
use integration_tests::skew::{overfill, partitions_of, wait_balance};
use integration_tests::wait::hold;
use kvapi::plans::{DraftAnswer, PLAN_PATH};
use placement::OwnerRole;

use crate::mistakes::operator::{at_once, eventually, expect, expect_all, get_text};

async fn start(nodes: usize) -> anyhow::Result<Cluster> {
    Cluster::start(ClusterOptions { nodes, partitions: 64, ..ClusterOptions::default() }).await
}

/// Runs `work` while a client keeps reading these keys, once their rates are known.
async fn while_reading(
    cluster: &Cluster,
    keys: &[String],
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let client = cluster.routing_client(Duration::from_secs(10)).await?;
    let get = async |key: &String| client.get(key.as_bytes(), kvapi::GetOptions::default()).await;
    let read = async {
        loop {
            futures_util::future::try_join_all(keys.iter().cycle().take(36).map(&get)).await?;
            hold(Duration::from_millis(30)).await;
        }
    };
    let work = async {
        eventually(cluster, "status", 0, "has been running for less than a minute").await?;
        expect(cluster, "rebalance --by requests", 4, "less than a minute").await?;
        expect(cluster, "rebalance --now --yes", 0, "only bytes count").await?;

        hold(Duration::from_secs(55)).await;
        work.await
    };

    tokio::select! {
        result = work => result,
        result = read => result,
    }
}

async fn wait_bytes_below(cluster: &Cluster, ratio: f64) -> anyhow::Result<()> {
    wait_balance(cluster, "even bytes", |it| it.bytes_max_over_mean.is_some_and(|it| it < ratio))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_are_evened_out_as_reviewed_and_later_plans_keep_the_gain() -> anyhow::Result<()> {
    let mut cluster = start(6).await?;
    expect(&cluster, "rebalance --now --yes", 0, "nothing to do").await?;
    overfill(&cluster, "n1").await?;
    expect_all(
        &cluster,
        &[
            ("status", 0, "bytes 2.00 (n1)"),
            // A few MiB do not matter.
            ("check", 0, "PASS balance"),
            ("simulate change --rebalance --from-cluster", 0, "bytes 2.00 -> 1.0"),
            ("rebalance --by bytes --max-data 1KiB", 0, "nothing to do within 1"),
        ],
    )
    .await?;
    ensure!(at_once(&cluster, ["rebalance --by bytes"; 2]).await? == [0, 4]);
    expect(&cluster, "plan show", 0, "bytes 2.00 -> 1.0").await?;
    let digest =
        cluster.client().ask::<DraftAnswer>(PLAN_PATH).await?.preview.context("no preview")?.digest;
    expect(&cluster, "del --prefix large --yes", 0, "").await?;
    expect(&cluster, &format!("plan apply --yes --follow --digest {digest}"), 0, "is in effect")
        .await?;

    overfill(&cluster, "n1").await?;
    expect_all(
        &cluster,
        &[
            ("rebalance --by bytes --now --yes", 4, "plan 1 is in its grace period"),
            ("plan show", 0, "no changes are staged"),
            ("rebalance --by bytes --now --yes --end-grace", 0, "is in effect"),
            ("rebalance --by bytes --now --yes", 0, "nothing to do"),
        ],
    )
    .await?;
    wait_bytes_below(&cluster, 1.12).await?;

    let new = cluster.add_spare("z1").await?;
    expect(&cluster, "join n7 --now --yes", 0, "is in effect").await?;
    let join = newest_plan(&cluster).await?;
    ensure!(join.moves.iter().all(|it| it.gain.as_deref() == Some("n7")), "{join:?}");
    expect(&cluster, "rebalance --by bytes", 0, "nothing to do").await?;
    finish(&cluster, 2).await?;
    cluster.node(new).kill()?;
    expect_all(
        &cluster,
        &[("rebalance", 4, "n7 does not respond"), ("settings --repair-after 1s", 0, "")],
    )
    .await?;
    eventually(&cluster, "events", 0, "was evicted").await?;
    wait_bytes_below(&cluster, 1.12).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_partitions_get_other_leaders_until_the_rollback() -> anyhow::Result<()> {
    let cluster = start(3).await?;
    let led =
        partitions_of(&cluster, "n1").await?.into_iter().filter(|it| it.1 == OwnerRole::Primary);
    let keys: Vec<String> = led.take(6).map(|it| key_in(it.0, 64, "busy")).collect();
    while_reading(&cluster, &keys, async {
        eventually(
            &cluster,
            "status",
            0,
            "requests 3.00 (n1) over one minute; `kvctl rebalance` would reach",
        )
        .await?;
        expect(&cluster, "check", 0, "WARN balance").await?;
        ensure!(get_text(&cluster, "/ui/").await?.contains("kvctl rebalance"));

        expect(&cluster, "rebalance --by requests --now --yes", 0, "0 replicas to move").await?;
        wait_balance(&cluster, "even requests", |it| {
            it.requests_max_over_mean.is_some_and(|it| it < 1.1)
        })
        .await?;
        expect_all(
            &cluster,
            &[("rebalance --now --yes", 0, "nothing to do"), ("migrate rollback --yes", 0, "")],
        )
        .await?;
        wait_balance(&cluster, "the old leaders", |it| {
            it.balanced_by.is_empty() && it.requests_max_over_mean > Some(2.9)
        })
        .await
    })
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_key_is_named_and_no_plan_is_advised() -> anyhow::Result<()> {
    let cluster = start(3).await?;
    while_reading(&cluster, &["<popular>".to_owned()], async {
        for command in ["status", "check", "rebalance"] {
            eventually(&cluster, command, 0, "so no plan helps; the hot key is `<popular>`")
                .await?;
        }
        ensure!(get_text(&cluster, "/ui/").await?.contains("the hot key is <code>&lt;popular&gt;"));
        Ok(())
    })
    .await?;
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_released_kvctl_reviews_applies_and_checks_the_new_plans() -> anyhow::Result<()> {
        Box::pin(super::check_released_kvctl(released_binary("kvctl", "268dc24")?)).await
    }
}

async fn check_released_kvctl(old: PathBuf) -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { nodes: 6, is_secure: false, ..ClusterOptions::default() })
            .await?;
    overfill(&cluster, "n1").await?;
    expect_all(&cluster, &[("rebalance", 0, "staged"), ("replication-factor 5", 0, "staged")])
        .await?;
    for command in [
        "plan show",
        "plan apply --yes --follow",
        "status",
        "migrate ls",
        "put k v",
        "get k",
        "check",
    ] {
        let mut kvctl = tokio::process::Command::new(&old);
        let output = kvctl
            .args(["--endpoints", &cluster.addresses()[0]])
            .args(command.split(' '))
            .output()
            .await?;
        ensure!(output.status.success(), "{command}: {output:?}");
    }
    cluster.finish()
}
