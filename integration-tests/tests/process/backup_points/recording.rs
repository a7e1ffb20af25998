//! The cluster records its changes while the archiver is away.

use anyhow::ensure;
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::shim::Calls;
use integration_tests::wait::wait_for;
use kvcore::partition::EVENTS_MAX;
use rustix::process::Signal;

use super::clocks::{shift, start_with_clock};
use super::{FOLLOW, ONCE, check_newest, next_point, save};
use crate::backup_faults::site::Site;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recording_lasts_for_a_day() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;
    save(&site).await?;

    shift(&mut site, &clock, 23 * 60).await?;
    site.fill("k/", 100, "1").await?;
    site.kvctl("status").exits(0, "changes of 4 partitions").await?;
    ensure!(site.json(ONCE).await?["changes"] == 100 && site.files("T/backups").len() == 1);

    shift(&mut site, &clock, 48 * 60).await?;
    wait_for("the end of the recording", READY_DEADLINE, async || {
        let status = site.json("status").await.map_err(|error| error.to_string())?;
        status["recording"].is_null().then_some(()).ok_or_else(|| status["recording"].to_string())
    })
    .await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_stops_the_recording() -> anyhow::Result<()> {
    let site = Site::of(crate::histories::start(3, 4).await?)?;
    save(&site).await?;

    site.run("backup stop-recording --yes").await?;
    ensure!(site.json("status").await?["recording"].is_null());

    site.fill("k/", 100, "1").await?;
    site.kvctl(ONCE).exits(0, "taking a base backup").await?;
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_does_not_start_a_stopped_recording() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 10, "good").await?;
    let at = save(&site).await?;
    site.fill("k/", 10, "bad").await?;
    let until = save(&site).await?;
    site.run("backup stop-recording --yes").await?;

    let undo = format!("undo T --prefix k/ --at {at} --until {until} --yes");
    site.kvctl(&undo).exits(0, "not all later writes are known").await?;

    ensure!(site.run("get k/1").await?.starts_with("good"));
    ensure!(site.json("status").await?["recording"].is_null());
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_is_read_again_while_a_base_is_running() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 100, "0").await?;
    let first = site.json(ONCE).await?;
    site.fill("k/", 100, "1").await?;
    let mut archiver = site
        .kvctl(&format!("{FOLLOW} --base-interval 1s"))
        .held_at("T/chunks", Calls::Syncs)
        .await?;

    archiver.signal(Signal::STOP)?;
    for round in 0..=EVENTS_MAX / 1000 {
        site.fill("{hot}", 1000, round.to_string()).await?;
    }
    archiver.signal(Signal::CONT)?;

    ensure!(next_point(&mut archiver).await?["base"] == first["base"]);
    check_newest(&site).await?;
    site.cluster.finish()
}
