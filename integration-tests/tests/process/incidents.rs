//! What explains an incident afterward: the history of events, the debug bundle and metrics.

use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::command::output_of;
use integration_tests::metrics::total;
use integration_tests::plans::{PLAN_DEADLINE, kvctl_ok, wait_check};
use integration_tests::wait::wait_for;
use kvapi::events::{ClusterEvents, EVENTS_PATH};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::mistakes::operator::{eventually, expect, expect_all, get_text, run_on};

/// Each of these is in the history exactly once, in this order.
const NIGHT: [&str; 16] = [
    "cluster bootstrapped",
    "token night created with the admin scope [by (operator) from 127.",
    "n2: node is down",
    "settings changed: grace period in seconds 3600 -> 60 [by night ",
    concat!(
        "n2: node started with version ",
        env!("CARGO_PKG_VERSION"),
        ", probably after a crash"
    ),
    "n3: alarm credentials-unusable raised",
    "n3: alarm credentials-unusable cleared",
    "read-only mode turned on [by night ",
    "read-only mode turned off [by admin ",
    "n4: node is down",
    "repair delay in seconds 600 -> 1 [by admin ",
    "plan 1: plan applied: remove n4 (automatic repair",
    "n4: node was evicted",
    "plan 1: plan finished",
    "backup completed",
    "token night revoked",
];

async fn cause_five_incidents(cluster: &Cluster) -> anyhow::Result<()> {
    let token = cluster.directory().join("night.token");
    std::fs::write(&token, kvctl_ok(cluster, &["token", "create", "night", "--admin"]).await?)?;
    // Only n4 sees these commands, and n4 will be lost.
    let as_night = async |command: &str| {
        let (code, text) =
            run_on(&[cluster.node(3)], &format!("{command} --token-file {}", token.display()))
                .await?;
        ensure!(code == 0, "{text}");
        Ok(())
    };
    // A crash loses a node's last moments, and only the node that received a command knows who sent it.
    wait_saved(cluster, 1, "(operator)").await?;
    cluster.node(1).kill()?;
    eventually(cluster, "events", 0, "n2: node is down").await?;
    as_night("migrate throttle --grace 60s").await?;
    cluster.restart(1).await?;

    let certificate = cluster.credentials().context("credentials")?.directory.join("n3/node.crt");
    for (contents, event) in
        [(b"garbage".to_vec(), NIGHT[5]), (std::fs::read(&certificate)?, NIGHT[6])]
    {
        std::fs::write(&certificate, contents)?;
        cluster.node(2).signal(Signal::HUP)?;
        eventually(cluster, "events", 0, event).await?;
    }
    as_night("read-only on").await?;
    wait_saved(cluster, 0, "read-only-on").await?;
    expect(cluster, "read-only off", 0, "").await?;

    cluster.node(3).kill()?;
    eventually(cluster, "events", 0, "n4: node will be evicted").await?;
    expect(cluster, "settings --repair-after 1s", 0, "").await?;
    wait_check(cluster, PLAN_DEADLINE).await?;
    eventually(cluster, "events", 0, "plan finished").await?;
    let backup = format!("backup create {}", cluster.directory().join("backups").display());
    expect_all(cluster, &[(&backup, 0, ""), ("token revoke night", 0, "")]).await?;
    wait_saved(cluster, 1, "token night revoked").await
}

/// Waits until a node has this text on its disk.
async fn wait_saved(cluster: &Cluster, node: usize, text: &str) -> anyhow::Result<()> {
    wait_for(text, READY_DEADLINE, async || {
        let saved = std::fs::read_to_string(cluster.node(node).data_dir.join("EVENTS"));
        let saved = saved.unwrap_or_default();
        saved.contains(text).then_some(()).ok_or(saved)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_events_tell_a_night_of_incidents_after_all_nodes_have_restarted() -> anyhow::Result<()>
{
    let cluster =
        Cluster::start(ClusterOptions { nodes: 4, is_secure: true, ..ClusterOptions::default() })
            .await?;
    Box::pin(cause_five_incidents(&cluster)).await?;
    tokio::try_join!(
        cluster.node(0).terminate(READY_DEADLINE),
        cluster.node(1).terminate(READY_DEADLINE)
    )?;
    cluster.node(2).kill()?;
    // The first node is alone, so it has no membership service.
    for node in [1, 0, 2] {
        cluster.node(node).start()?;
        cluster.wait_status(node, "/livez", 200).await?;
        let (_, history) = run_on(&[cluster.node(node)], "events --since 1h").await?;
        for event in NIGHT {
            ensure!(history.matches(event).count() == 1, "{event:?} must appear once: {history}");
        }
        ensure!(NIGHT.map(|it| history.find(it)).is_sorted(), "{history}");
        ensure!(node != 1 || history.contains("n2 cannot reach most other nodes"), "{history}");
    }
    cluster.wait_ready().await?;
    println!("{}", kvctl_ok(&cluster, &["events"]).await?);
    let of_n4 = expect(&cluster, "events --node n4", 0, "remove n4").await?;
    ensure!(!of_n4.contains("n2: node is down"), "{of_n4}");
    expect_all(
        &cluster,
        &[("events --until 1h", 0, "no matching events"), ("events --limit 1", 0, "older events")],
    )
    .await?;
    let history: ClusterEvents = serde_json::from_str(&get_text(&cluster, EVENTS_PATH).await?)?;
    ensure!(history.events.iter().all(|it| it.kind != "node-down" || it.token.is_none()));
    ensure!(get_text(&cluster, "/ui/").await?.contains("token night revoked"));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_prints_each_event_once_when_its_node_dies() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { is_secure: false, ..ClusterOptions::default() }).await?;
    let mut follower = tokio::process::Command::new(find_binary("kvctl", "KVCTL")?)
        .args(["events", "--follow", "-o", "json", "--endpoints", &cluster.addresses().join(",")])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (mut lines, mut printed) =
        (BufReader::new(follower.stdout.take().context("stdout")?).lines(), String::new());
    for awaited in ["cluster-created", "node-down"] {
        while !printed.contains(awaited) {
            printed += &tokio::time::timeout(READY_DEADLINE, lines.next_line())
                .await??
                .context("kvctl has exited")?;
        }
        if cluster.node(0).is_started() {
            cluster.node(0).kill()?;
        }
    }
    ensure!(printed.matches("cluster-created").count() == 1, "{printed}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_has_the_reachable_nodes_and_no_keys_values_or_secrets() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { is_secure: true, ..ClusterOptions::default() }).await?;
    expect_all(
        &cluster,
        &[
            ("put private/key private-value", 0, ""),
            ("limit set private/ --reads 1000", 0, ""),
            ("token create app --read private/*", 0, ""),
        ],
    )
    .await?;
    cluster.node(2).kill()?;
    let file = cluster.directory().join("bundle.tar.gz");
    let command = format!("debug bundle {}", file.display());
    expect_all(
        &cluster,
        &[(&command, 0, &cluster.node(2).client_address()), (&command, 4, "already exists")],
    )
    .await?;
    let names = output_of(Command::new("tar").arg("-tzf").arg(&file))?;
    for name in ["status", "checks", "events", "ring", "plans", "settings", "nodes/n1"] {
        ensure!(names.contains(&format!("/{name}.json")), "{names}");
    }
    ensure!(names.matches(".metrics").count() == 2, "{names}");
    let contents = output_of(Command::new("tar").arg("-xzOf").arg(&file))?;
    ensure!(contents.contains("the rate limit of a prefix changed"));
    for secret in ["private", "\"rk_", " rk_", "BEGIN "] {
        ensure!(!contents.contains(secret), "the bundle has {secret:?}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_show_elections_round_trips_and_watches() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { is_secure: false, ..ClusterOptions::default() }).await?;
    let url = format!("http://{}/v1/watch?prefix=a", cluster.node(0).client_address());
    let _watch = integration_tests::plain_http::client()
        .build()?
        .get(url)
        .send()
        .await?
        .error_for_status()?;
    ensure!(total(&cluster, "ringkv_watches_open").await? as u32 == 1);
    ensure!(
        total(&cluster, "ringkv_feature_level").await? as u8 == 3 * kvcore::Level::NEWEST.get()
    );
    ensure!(total(&cluster, "ringkv_clock_offset_seconds").await?.abs() < 2.0);
    ensure!(total(&cluster, "ringkv_elections_total").await? >= 17.0);
    ensure!(total(&cluster, "ringkv_leader_changes_total").await? >= 3.0 * 17.0);
    wait_for("a round trip", READY_DEADLINE, async || {
        let metrics = get_text(&cluster, "/metrics").await.map_err(|it| it.to_string())?;
        metrics
            .contains(r#"ringkv_peer_round_trip_seconds{peer="n2"} 0"#)
            .then_some(())
            .ok_or(metrics)
    })
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_that_no_node_survives_has_a_start_and_an_end() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.node(1).kill()?;
    cluster.node(2).kill()?;
    wait_saved(&cluster, 0, "leader-lost").await?;
    cluster.node(0).kill()?;
    (0..3).try_for_each(|node| cluster.node(node).start())?;
    let history = eventually(&cluster, "events", 0, "have a leader again").await?;
    ensure!(history.contains("it last ran at about"), "{history}");
    cluster.finish()
}
