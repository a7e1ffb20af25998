//! Followers that stall, compete, fall behind, or lose a partition or the cluster's history.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::shim::{Calls, Fault};
use integration_tests::wait::hold;
use kvapi::PutOptions;
use kvapi::moment::now_ms;
use kvcore::partition::EVENTS_MAX;
use rustix::process::Signal;

use super::{FOLLOW, ONCE, check_newest, next_point, periods, save, time_of};
use crate::backup_cuts::bank::open_accounts;
use crate::backup_faults::site::Site;
use crate::histories::{recover_on, start};
use crate::mistakes::operator::get_text;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_outruns_its_events_is_read_again() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("{hot}gone/", 10, "1").await?;
    site.fill("k/", 100, "1").await?;
    let (first, before) = (save(&site).await?, site.contents().await?);
    site.run("del --prefix {hot}gone/ --yes").await?;
    for round in 0..=EVENTS_MAX / 1000 {
        site.fill("{hot}", 1000, round.to_string()).await?;
    }
    site.kvctl(ONCE).exits(0, "is read again").await?;
    site.fill("{hot}", 5, "later").await?;
    ensure!(site.json(ONCE).await?["changes"] == 5 && site.files("T/backups").len() == 1);
    check_newest(&site).await?;
    ensure!(site.exported("backup export T --at now --prefix {hot}").await?.len() == 1000);
    ensure!(site.exported(&format!("backup export T --at {first}")).await? == before);
    ensure!(periods(&site).await? == "complete incomplete complete");
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_that_cannot_be_written_keeps_the_changes_that_it_has_read() -> anyhow::Result<()> {
    let site = Site::start().await?;
    std::fs::create_dir(site.path("unused"))?;
    let mut follower = site.kvctl(FOLLOW).faulty("unused", Fault::NoSpace, 0)?.spawn()?;
    next_point(&mut follower).await?;

    follower.inject(&site.path("T/unfinished"), Fault::NoSpace)?;
    follower.wait_note("cannot save a recovery point").await?;
    // The margin lets an attempt fail after the history has overflowed.
    for round in 0..EVENTS_MAX * 3 / 2 / 1000 {
        site.fill("{hot}", 1000, round.to_string()).await?;
    }
    follower.release()?;

    next_point(&mut follower).await?;
    follower.signal(Signal::TERM)?;
    let ended = follower.wait().await?;
    ensure!(!ended.stderr.contains("is read again"), "{ended:?}");
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_changes_are_restored_in_parts_and_an_age_resumes_its_restore() -> anyhow::Result<()>
{
    let site = Site::start().await?;
    site.fill("k/", 100, "1").await?;
    save(&site).await?;
    for number in 0..56_u8 {
        let key = format!("{}{number}", if number < 20 { "{big}" } else { "big" });
        site.cluster
            .client()
            .put(key.as_bytes(), vec![b'0' + number; 1 << 19].into(), &PutOptions::default())
            .await?;
    }
    let (time, other, contents) = (save(&site).await?, site.other().await?, site.contents().await?);
    ensure!(site.files("T/changes").len() >= super::change_files(&site).len() + 2);
    other.kvctl("backup export T --at now --part 1/3").exits(2, "needs a time").await?;
    for part in 1..=3 {
        other.run(&format!("restore T --at {time} --part {part}/3")).await?;
    }
    ensure!(other.contents().await? == contents);

    let other = site.other().await?;
    drop(other.kvctl("restore T --at now").held_at("T/chunks", Calls::Reads).await?);
    site.fill("k/", 100, "2").await?;
    save(&site).await?;
    other.kvctl("restore T --at now").exits(0, "resuming").await?;
    ensure!(other.contents().await? == contents);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_follower_takes_over_and_a_pause_is_a_gap() -> anyhow::Result<()> {
    let site = Site::start().await?;
    save(&site).await?;
    site.fill("k/", 100, "1").await?;
    let mut first = site.kvctl(FOLLOW).skewed("+2h").held_at("T/unfinished", Calls::Syncs).await?;
    site.fill("k/", 50, "2").await?;
    hold(Duration::from_secs(4)).await;
    let mut second = site.kvctl(FOLLOW).skewed("-2h").spawn()?;
    next_point(&mut second).await?;
    first.release()?;
    first.wait_note("standing by").await?;
    second.signal(Signal::TERM)?;
    second.wait().await?.check(0, "")?;
    site.fill("k/", 20, "3").await?;
    let began_ms = next_point(&mut first).await?["began_ms"].as_u64();
    next_point(&mut first).await?;
    check_newest(&site).await?;
    site.run("backup verify T").await?;
    ensure!(periods(&site).await?.starts_with("complete gap complete"));
    let last: serde_json::Value =
        serde_json::from_str(&get_text(&site.cluster, "/v1/admin/last-backup").await?)?;
    ensure!((began_ms..=Some(now_ms())).contains(&last["began_ms"].as_u64()), "{last}");
    site.kvctl("backup export T").exits(0, "using the recovery point").await?;
    site.kvctl("backup export T --at 30").exits(2, "needs a unit").await?;
    site.kvctl("backup export T --at 1h")
        .skewed("+2h")
        .exits(3, "no backup or recovery point")
        .await?;
    site.kvctl("backup export T --at 2200-01-01T00:00:00Z").exits(2, "in the future").await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unavailable_partition_marks_the_points_and_the_others_are_saved() -> anyhow::Result<()>
{
    let options = ClusterOptions { partitions: 8, is_secure: false, ..ClusterOptions::default() };
    let site = Site::of(Cluster::start_without_bootstrap(options).await?)?;
    site.run("init --partitions 8 --replication-factor 1").await?;
    site.cluster.wait_ready().await?;
    site.fill("k/", 100, "old").await?;
    open_accounts(&site.cluster).await?;
    let mut follower = site.kvctl(FOLLOW).spawn()?;
    next_point(&mut follower).await?;
    let victim = (site.cluster.leader_of(0, b"k/0").await? + 1) % 3;
    site.cluster.node(victim).kill()?;
    tokio::time::timeout(READY_DEADLINE, follower.wait_json(|it| it["is_complete"] == false))
        .await??;
    site.run("put k/0 new").await?;
    let written_ms = now_ms();
    let time =
        time_of(&follower.wait_json(|it| it["began_ms"].as_u64() > Some(written_ms)).await?)?;
    let export = format!("backup export T --key k/0 --at {time}");
    site.kvctl(&export).exits(0, "--allow-incomplete").await?.check(0, r#""old""#)?;
    site.kvctl(&format!("{export} --allow-incomplete"))
        .exits(0, "may lack writes")
        .await?
        .check(0, r#""new""#)?;
    site.kvctl("backup export T --key k/0").exits(0, "skipped").await?.check(0, r#""old""#)?;
    site.cluster.restart(victim).await?;
    next_point(&mut follower).await?;
    check_newest(&site).await?;
    ensure!(periods(&site).await?.contains("incomplete"));
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_disk_starts_a_new_history() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let node = site.cluster.node(0);
    save(&site).await?;
    node.snapshot(&site.path("disk"))?;
    site.fill("lost/", 20, "1").await?;
    let time = save(&site).await?;
    restore_disk(&site).await?;
    site.kvctl(ONCE).exits(0, "has lost writes").await?;
    check_newest(&site).await?;
    ensure!(site.exported(&format!("backup export T --at {time}")).await?.len() == 20);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_continues_after_a_recovery() -> anyhow::Result<()> {
    let site = Site::of(start(3, 4).await?)?;
    let mut follower = site.kvctl(FOLLOW).spawn()?;
    next_point(&mut follower).await?;
    [1, 2].into_iter().try_for_each(|node| site.cluster.node(node).kill())?;
    recover_on(&site.cluster, 0).await?;
    site.fill("k/", 50, "1").await?;
    next_point(&mut follower).await?;
    check_newest(&site).await?;
    ensure!(site.files("T/backups").len() == 2);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_with_writes_that_a_restored_disk_lacks_is_no_base() -> anyhow::Result<()> {
    let site = Site::start().await?;
    save(&site).await?;
    site.cluster.node(0).snapshot(&site.path("disk"))?;
    let lost = site.back_up("lost").await?;
    restore_disk(&site).await?;
    ensure!(site.json(ONCE).await?["base"] != lost);
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_base_is_replaced() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let mut follower = site.kvctl(&format!("{FOLLOW} --base-interval 1s")).spawn()?;
    let first = next_point(&mut follower).await?;
    ensure!(follower.wait_json(|it| it["base"] != first["base"]).await?["is_complete"] == true);
    site.cluster.finish()
}

async fn restore_disk(site: &Site) -> anyhow::Result<()> {
    let node = site.cluster.node(0);
    node.kill()?;
    std::fs::remove_dir_all(&node.data_dir)?;
    std::fs::rename(site.path("disk"), &node.data_dir)?;
    site.cluster.restart(0).await?;
    // The versions and indexes pass those of the lost history.
    for _ in 0..30 {
        site.fill("k/", 50, "2").await?;
    }
    Ok(())
}
