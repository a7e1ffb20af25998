//! `kvctl apply`, which makes a cluster match a file.

use std::fs;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{kvctl_ok, newest_plan, plans};
use integration_tests::wait::wait_for;
use kvapi::NodeStage;
use tokio::process::Command;

use crate::mistakes::operator::{at_once, eventually, expect, expect_all, expect_no_warning};

/// The nodes of a default cluster.
const THREE: &str = "n1:z1 n2:z2 n3:z3";

/// Writes a file with these top-level lines, and with nodes given as `NAME:ZONE[:WEIGHT]`. Returns the
/// command that applies it.
fn declare(cluster: &Cluster, lines: &str, nodes: &str) -> anyhow::Result<String> {
    let mut text = format!("{lines}\n");
    for node in nodes.split_whitespace() {
        text.push_str("[[nodes]]\n");
        for (key, value) in ["name", "zone", "weight"].into_iter().zip(node.split(':')) {
            text.push_str(&format!("{key} = \"{value}\"\n"));
        }
    }

    let path = cluster.directory().join("cluster.toml");
    fs::write(&path, text)?;
    Ok(format!("apply {}", path.display()))
}

async fn members(cluster: &Cluster) -> anyhow::Result<String> {
    let nodes = cluster.status(0).await?.nodes;
    let members = nodes.iter().filter(|node| node.stage == NodeStage::Member);
    let mut members: Vec<_> =
        members.map(|it| format!("{}:{}:{}", it.name, it.zone, it.weight)).collect();
    members.sort();
    Ok(members.join(" "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_created_only_with_the_flag_and_without_an_id() -> anyhow::Result<()> {
    let cluster = Cluster::start_without_bootstrap(ClusterOptions::default()).await?;

    let apply = declare(&cluster, "cluster_id = \"0123\"", THREE)?;
    expect(&cluster, &format!("{apply} --create"), 4, "cluster 0123 was not found").await?;
    let apply = declare(&cluster, "", "n1:z1 n2:z2 n3:z1")?;
    expect(&cluster, &format!("{apply} --create"), 4, "n3 was started in zone z3").await?;

    let apply = declare(&cluster, "partitions = 16\n[settings]\ngrace = \"90s\"", THREE)?;
    expect(&cluster, &apply, 4, "pass --create").await?;
    expect(&cluster, &format!("{apply} --create --dry-run"), 0, "with 16 partitions").await?;
    ensure!(cluster.info(0).await?.cluster_id.is_none());

    let create = format!("{apply} --create --yes");
    let (one, other) =
        tokio::try_join!(expect(&cluster, &create, 0, ""), expect(&cluster, &create, 0, ""))?;
    ensure!(format!("{one}{other}").contains("Created cluster"), "{one} {other}");
    expect_no_warning(&cluster).await?;

    let printed = kvctl_ok(&cluster, &["apply", "--print"]).await?;
    ensure!(printed.contains("cluster_id = ") && printed.contains("grace = \"90s\""), "{printed}");
    // As Windows saves it.
    let apply = declare(&cluster, &format!("\u{feff}{}", printed.replace('\n', "\r\n")), "")?;
    expect(&cluster, &apply, 0, "no changes").await?;

    let apply = declare(&cluster, "cluster_id = \"0123\"", THREE)?;
    expect(&cluster, &apply, 4, "not to 0123").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_and_shrinks_beside_another_operators_staged_change() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses(), &LoadOptions::light(), &ledger);
    expect(&cluster, "reweight n3 3", 0, "staged").await?;
    cluster.add_spare("z1").await?;

    let apply = declare(&cluster, "", "n1:z1 n2:z2:2 n3:z3 n4:z1:2 n5:z2")?;
    expect_all(
        &cluster,
        &[
            (&format!("{apply} --dry-run"), 0, "wait for n5"),
            (&apply, 2, "needs confirmation"),
            (&format!("{apply} --yes --wait-for-nodes 1s"), 3, "have not registered: n5"),
        ],
    )
    .await?;
    ensure!(plans(&cluster, 0).await?.is_empty());

    cluster.add_spare("z2").await?;
    ensure!(at_once(&cluster, [format!("{apply} --yes").as_str(); 2]).await? == [0, 0]);
    ensure!(members(&cluster).await? == "n1:z1:1 n2:z2:2 n3:z3:1 n4:z1:2 n5:z2:1");
    ensure!(plans(&cluster, 0).await?.len() == 1);
    expect(&cluster, &apply, 0, "no changes").await?;

    let apply = declare(&cluster, "[settings]\ngrace = 0", "n1:z1 n2:z2 n3:z3 n4:z1 n5:z2")?;
    expect(&cluster, &apply, 2, "shortens the grace period of plan 1").await?;

    let apply = declare(&cluster, "", THREE)?;
    expect(&cluster, &format!("{apply} --yes"), 4, "missing from the file: n4, n5").await?;
    expect(&cluster, &format!("{apply} --yes --drain --end-grace"), 0, "drain n4").await?;
    for node in [3, 4] {
        ensure!(cluster.node(node).wait_exit(READY_DEADLINE).await?.success());
    }

    // A platform restarts a drained node before it stops it for good.
    cluster.restart(3).await?;
    // Until the members have reconnected, `apply` would take the spare for dead, and forget it.
    for member in 0..3 {
        wait_for("the spare to respond", READY_DEADLINE, async || {
            let status = cluster.status(member).await.map_err(|error| error.to_string())?;
            let responding = status.nodes.iter().filter(|node| node.info.is_some()).count();
            (responding == 4).then_some(()).ok_or(status.availability.now)
        })
        .await?;
    }
    expect(&cluster, &apply, 0, "the spare n4 is not in the file").await?;
    cluster.node(3).kill()?;
    expect(&cluster, &apply, 0, "forget the spare n4").await?;
    ensure!(cluster.status(0).await?.nodes.len() == 3);

    expect(&cluster, "plan show", 0, "change the weight of n3 to 3").await?;
    load.stop().await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_lose_redundancy_are_left_to_the_operator() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::default() }).await?;
    let settings = "[settings]\ngrace = \"7s\"";
    let four = "n1:z1 n2:z2 n3:z3 n4:z1";

    for (lines, nodes, code, part) in [
        ("", "", 2, "no node is declared"),
        ("replication_facter = 3", four, 2, "line 1 of"),
        ("replication_factor = 1", four, 4, "kvctl replication-factor 1 --reduce-redundancy"),
        ("partitions = 32", four, 4, "kvctl mirror"),
        (settings, "n1:z1 n2:z2", 4, "too few nodes"),
        (settings, "n1:z1 n2:z2 n4:z1", 4, "too few zones"),
        (settings, "n1:z1 n2:z2 n3:z3 n4:z2", 4, "kvctl rezone n4 z2"),
    ] {
        let apply = declare(&cluster, lines, nodes)?;
        expect(&cluster, &format!("{apply} --yes --drain"), code, part).await?;
    }

    cluster.node(3).kill()?;
    let apply = declare(&cluster, settings, THREE)?;
    expect(&cluster, &format!("{apply} --yes --drain"), 4, "kvctl remove n4 --now").await?;
    let apply = declare(&cluster, "", four)?;
    expect(&cluster, &format!("{apply} --wait-for-nodes 1s"), 4, "kvctl remove n4 --now").await?;
    expect(&cluster, "settings", 0, "grace period 60 min").await?;
    ensure!(plans(&cluster, 0).await?.is_empty());

    for node in [1, 2] {
        cluster.node(node).kill()?;
    }
    eventually(&cluster, &format!("{apply} --wait-for-nodes 1s"), 4, "kvctl recover").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_members_are_replaced_under_their_name_or_another() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    expect(&cluster, "put key value", 0, "").await?;

    cluster.node(1).kill()?;
    cluster.node(1).wipe()?;
    cluster.node(1).start()?;
    let apply = declare(&cluster, "", THREE)?;
    expect(&cluster, &format!("{apply} --yes"), 0, "matches the file").await?;
    expect_no_warning(&cluster).await?;

    cluster.add_spare("z3").await?;
    cluster.node(2).kill()?;
    let apply = declare(&cluster, "", "n1:z1 n2:z2 n4:z3")?;
    expect(&cluster, &format!("{apply} --yes --drain"), 0, "the dead n3 with the new n4").await?;
    ensure!(members(&cluster).await? == "n1:z1:1 n2:z2:1 n4:z3:1");
    expect_no_warning(&cluster).await?;
    expect(&cluster, "get key", 0, "value").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_run_is_continued_and_a_cancelled_plan_is_not_repeated() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.add_spare("z1").await?;
    let apply = declare(&cluster, "", "n1:z1 n2:z2 n3:z3 n4:z1")? + " --yes";
    expect(&cluster, "settings --bytes-per-second 0", 0, "").await?;

    let start_plan = async |plan: u64| {
        let mut command = Command::new(find_binary("kvctl", "KVCTL")?);
        command.args(["--endpoints", &cluster.node(0).client_address()]).args(apply.split(' '));
        let child = command.stdout(Stdio::null()).kill_on_drop(true).spawn()?;

        wait_for("the plan", READY_DEADLINE, async || match newest_plan(&cluster).await {
            Ok(newest) if newest.id == plan => Ok(()),
            other => Err(format!("{:?}", other.map(|newest| newest.id))),
        })
        .await?;
        anyhow::Ok(child)
    };

    let mut cancelled = start_plan(1).await?;
    expect(&cluster, "migrate cancel --yes", 0, "").await?;
    ensure!(cancelled.wait().await?.code() == Some(1));

    start_plan(2).await?.kill().await?;
    let apply =
        declare(&cluster, "[settings]\nbytes_per_second = \"1GiB\"", "n1:z1 n2:z2 n3:z3 n4:z1")?;
    expect(&cluster, &format!("{apply} --yes"), 0, "matches the file").await?;
    ensure!(newest_plan(&cluster).await?.id == 2);
    ensure!(members(&cluster).await? == "n1:z1:1 n2:z2:1 n3:z3:1 n4:z1:1");
    cluster.finish()
}
