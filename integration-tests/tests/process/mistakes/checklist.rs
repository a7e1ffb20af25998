//! Mistakes in setting up and running a cluster.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::metrics::total;
use integration_tests::wait::wait_for;

use super::operator::{
    at_once, eventually, expect, expect_all, expect_no_warning, get_text, run_on,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_omitted_or_repeated_init_and_an_omitted_zone_are_caught() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_without_bootstrap(ClusterOptions::default()).await?;
    cluster.node(2).kill()?;
    cluster.set_zone(2, "default");
    cluster.node(2).start()?;
    cluster.wait_status(2, "/livez", 200).await?;
    eventually(&cluster, "status", 0, "init --endpoints").await?;
    let peers: Vec<String> = cluster.nodes().iter().map(|it| it.peer_address()).collect();
    let init = format!("init --partitions 16 --initial-nodes {}", peers.join(","));
    ensure!(at_once(&cluster, [&init; 2]).await?[0] == 0);
    cluster.wait_ready().await?;
    ensure!(cluster.info(0).await?.cluster_id == cluster.info(1).await?.cluster_id);
    expect(&cluster, &init, 4, "already initialised").await?;
    eventually(&cluster, "check", 0, "WARN zones zone default (n3) is mixed with named zones")
        .await?;

    cluster.node(2).kill()?;
    cluster.set_zone(2, "z3");
    cluster.node(2).start()?;
    eventually(&cluster, "status", 0, "kvctl rezone n3 z3 --now").await?;
    expect(&cluster, "rezone n3 z3 --now --yes", 0, "").await?;
    expect_no_warning(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seed_with_the_client_port_is_named_and_init_is_not_advised() -> anyhow::Result<()> {
    for is_secure in [false, true] {
        let mut cluster =
            Cluster::start(ClusterOptions { nodes: 1, is_secure, ..ClusterOptions::default() })
                .await?;
        let (new, seed) = (cluster.add_spare("z2").await?, cluster.node(0).client_address());
        cluster.node(new).kill()?;
        cluster.node(new).wipe()?;
        cluster.set_seeds(new, std::slice::from_ref(&seed));
        cluster.node(new).start()?;
        wait_for("a warning in the log", READY_DEADLINE, async || {
            let log = cluster.node(new).log();
            log.lines()
                .any(|it| it.contains("WARN") && it.contains(&seed) && it.contains("peer port"))
                .then_some(())
                .ok_or(log)
        })
        .await?;
        let (code, status) = run_on(&[cluster.node(new)], "status").await?;
        ensure!(code == 0 && status.contains(&seed) && !status.contains(" init "), "{status}");
        let (code, init) = run_on(&[cluster.node(new)], "init --partitions 1").await?;
        ensure!(code == 0 && init.contains("second, separate cluster"), "{init}");
        wait_for("a warning of `check`", READY_DEADLINE, async || {
            let (_, check) = run_on(&[cluster.node(0), cluster.node(new)], "check")
                .await
                .map_err(|it| it.to_string())?;
            check.contains("belong to different clusters").then_some(()).ok_or(check)
        })
        .await?;
        cluster.finish()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_differ_and_read_only_mode_are_warnings() -> anyhow::Result<()> {
    let arguments = ["--redis-addr", "127.0.0.1:0"].map(str::to_owned).into();
    let mut cluster =
        Cluster::start(ClusterOptions { arguments, ..ClusterOptions::default() }).await?;
    expect_no_warning(&cluster).await?;
    ensure!(at_once(&cluster, ["read-only on"; 2]).await? == [0, 0]);
    eventually(&cluster, "status", 0, "READ-ONLY all 16 partitions; the cluster is read-only")
        .await?;
    expect(&cluster, "check", 0, "WARN writes the cluster is read-only").await?;
    ensure!(total(&cluster, "ringkv_partitions_read_only").await? > 0.0);
    ensure!(
        get_text(&cluster, "/ui/")
            .await?
            .contains("<title>! all 16 partitions; the cluster is read-only")
    );
    expect_all(&cluster, &[("read-only off", 0, ""); 2]).await?;
    expect_no_warning(&cluster).await?;

    cluster.node(1).terminate(READY_DEADLINE).await?;
    cluster.set_own_arguments(1, &["--value-bytes-max", "64KiB", "--redis-cross-tag", "reject"]);
    cluster.restart(1).await?;
    let checks = eventually(&cluster, "check", 0, "WARN settings").await?;
    ensure!(
        checks.contains("atomic on n1 and n3, and reject on n2") && checks.contains("64KiB on n2"),
        "{checks}"
    );
    ensure!(cluster.status(0).await?.alarms.is_empty(), "released versions of `check` would fail");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eviction_is_announced_and_can_be_postponed() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::default() }).await?;
    cluster.node(3).kill()?;
    let status = eventually(&cluster, "status", 0, "will be evicted for good at 20").await?;
    ensure!(
        status.contains("n4 has been down since 20")
            && status.contains("`kvctl node maintenance on n4`"),
        "{status}"
    );
    let left = wait_for("the deadline on every node", READY_DEADLINE, async || {
        let sum =
            total(&cluster, r#"ringkv_node_eviction_timestamp_seconds{node="n4",zone="z1"}"#).await;
        Ok(sum.map_err(|it| it.to_string())? / 3.0 - kvapi::moment::now_ms() as f64 / 1000.0)
    })
    .await?;
    ensure!((500.0..601.0).contains(&left), "{left} s");
    expect_all(
        &cluster,
        &[
            ("check", 1, "will be evicted"),
            ("node maintenance on n4", 0, ""),
            ("status", 0, "no eviction is scheduled"),
            ("node maintenance off n4", 0, "no longer protected from eviction"),
        ],
    )
    .await?;
    cluster.restart(3).await?;
    expect_no_warning(&cluster).await?;
    // No other node can take the replicas of n3.
    cluster.node(2).kill()?;
    eventually(&cluster, "status", 0, "no eviction is scheduled").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slips_with_keys_get_advice_that_fits() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { nodes: 1, is_secure: false, ..ClusterOptions::default() })
            .await?;
    let url = format!("http://{}/v1/kv/x", cluster.node(0).client_address());
    let response =
        integration_tests::plain_http::client().build()?.post(url).body("hello").send().await?;
    ensure!(response.status() == 400 && response.text().await?.contains("use PUT"));
    let file = cluster.directory().join("keys.csv");
    std::fs::write(&file, "Prices;31.12.2026\nkey;value\nshop/a;\x1b[2J\n")?;
    expect_all(
        &cluster,
        &[
            (&format!("import {}", file.display()), 0, "skipped line 1 as a title"),
            ("get shop/a", 0, "\x1b[2J"),
            ("scan --prefix shop/*", 0, "Did you mean the prefix 'shop/'?"),
        ],
    )
    .await?;
    eventually(&cluster, "hot", 0, "no key was hot").await?;
    cluster.finish()
}
