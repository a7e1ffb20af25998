//! A cluster whose nodes are all in one zone works, and warns prominently that it cannot survive a
//! zone failure.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::{PLAN_DEADLINE, finish, kvctl, kvctl_ok, serve, wait_check};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_warns_about_a_cluster_in_one_zone() -> anyhow::Result<()> {
    let options = ClusterOptions { zones: 1, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_without_bootstrap(options).await?;
    let init = kvctl(&cluster, &["init", "--partitions", "16", "--yes"]).await?;
    let text = String::from_utf8_lossy(&init.stderr);
    println!("{text}");
    ensure!(init.status.success(), "{init:?}");
    ensure!(text.contains("WARNING") && text.contains("one zone"), "{text}");
    cluster.wait_ready().await?;

    let status = kvctl_ok(&cluster, &["status"]).await?;
    println!("{status}");
    ensure!(status.contains("3 replicas per partition, in 1 zone"), "{status}");
    ensure!(status.contains("if zone z1 fails"), "{status}");
    ensure!(status.contains("start nodes in another zone"), "{status}");
    let check = kvctl_ok(&cluster, &["check"]).await?;
    let zones = check.lines().find(|line| line.contains(" zones ")).unwrap_or_default();
    ensure!(zones.starts_with("WARN"), "{check}");

    // Another node in the same zone does not help.
    cluster.add_spare("z1").await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let show = kvctl_ok(&cluster, &["plan", "show"]).await?;
    println!("{show}");
    ensure!(show.contains("one-zone") && show.contains("3 replicas in 1 zone,"), "{show}");
    kvctl_ok(&cluster, &["plan", "clear"]).await?;
    let now = kvctl(&cluster, &["join", "n4", "--now", "--yes"]);
    let now = tokio::time::timeout(PLAN_DEADLINE, now).await??;
    let text = String::from_utf8_lossy(&now.stdout);
    ensure!(now.status.success() && text.contains("one-zone"), "{now:?}");
    let plan = finish(&cluster, 0).await?;

    // Nodes in other zones do, and the warnings disappear.
    cluster.add_spare("z2").await?;
    cluster.add_spare("z3").await?;
    kvctl_ok(&cluster, &["join", "n5", "n6"]).await?;
    let show = kvctl_ok(&cluster, &["plan", "show"]).await?;
    println!("{show}");
    ensure!(
        !show.contains("one-zone") && show.contains("afterwards 3 replicas in 3 zones"),
        "{show}"
    );
    let spread = serve(&cluster, plan.id).await?;
    finish(&cluster, spread.id - 1).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    let status = kvctl_ok(&cluster, &["status"]).await?;
    ensure!(status.contains("3 replicas per partition, in 3 zones"), "{status}");
    let check = kvctl_ok(&cluster, &["check"]).await?;
    ensure!(!check.contains("WARN"), "{check}");

    // A plan that would reduce the zone coverage again is rejected.
    let rejected = kvctl(&cluster, &["drain", "n5"]).await?;
    let text = String::from_utf8_lossy(&rejected.stderr);
    ensure!(rejected.status.code() == Some(5) && text.contains("zone-cover"), "{rejected:?}");
    cluster.finish()
}
