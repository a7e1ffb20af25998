//! Selecting and pruning after the clock of the cluster or of the target was wrong.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::wait::wait_for;
use kvapi::moment::{now_ms, utc};

use super::{check_newest, save};
use crate::backup_faults::site::Site;
use crate::clock::Clock;

pub(super) async fn start_with_clock() -> anyhow::Result<(Site, Clock)> {
    let mut site = Site::start().await?;
    let clock = Clock::build()?;
    site.cluster.set_environment(0, clock.environment(now_ms())?);
    clock.shift(0)?;

    site.cluster.node(0).kill()?;
    site.cluster.restart(0).await?;
    Ok((site, clock))
}

/// Sets the cluster's clock this many minutes ahead of the true time.
pub(super) async fn shift(site: &mut Site, clock: &Clock, minutes: i64) -> anyhow::Result<()> {
    let shown_ms = site.cluster.client().clock().await?.now_ms();
    clock.shift(60 * minutes)?;

    // A running node distrusts a step forward for a minute.
    if now_ms().saturating_add_signed(60_000 * minutes) > shown_ms + 10_000 {
        site.cluster.node(0).kill()?;
        site.cluster.restart(0).await?;
    }

    wait_for("the new time", READY_DEADLINE, async || {
        let shown = site.cluster.client().clock().await.map_err(|error| error.to_string())?;
        let error = Duration::from_millis(
            shown.now_ms().abs_diff(now_ms().saturating_add_signed(60_000 * minutes)),
        );
        (error.as_secs() < 10).then_some(()).ok_or_else(|| format!("off by {error:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_point_can_be_selected_after_clock_steps() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;

    let mut times = Vec::new();
    for (value, minutes) in [0, 0, -60, 0, 60, 0].into_iter().enumerate() {
        shift(&mut site, &clock, minutes).await?;
        site.fill("k/", 1, value.to_string()).await?;
        times.push(save(&site).await?);
        check_newest(&site).await?;
    }

    for (value, time) in times.iter().enumerate() {
        let exported = site.exported(&format!("backup export T --at {time}")).await?;
        ensure!(
            exported["k/0"]["value"].as_str() == Some(&value.to_string()),
            "{time}: {exported:?}"
        );
    }

    let never_shown = format!("backup export T --at {}", utc(now_ms() - 1_800_000));
    site.kvctl(&never_shown).exits(4, "is ambiguous").await?.check(4, &times[2])?;
    site.kvctl("backup export T --at 14.05").exits(2, "is ambiguous").await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_has_the_new_expiry_times_of_an_idle_partition_after_a_step() -> anyhow::Result<()>
{
    let (mut site, clock) = start_with_clock().await?;
    site.run("put session v --ttl 5h").await?;
    save(&site).await?;
    site.back_up("1").await?;
    let before = site.contents().await?;

    shift(&mut site, &clock, -60).await?;
    wait_for("a new expiry time", READY_DEADLINE, async || {
        let after = site.contents().await.map_err(|error| error.to_string())?;
        (after != before).then_some(()).ok_or(format!("{after:?}"))
    })
    .await?;

    save(&site).await?;
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_backup_is_used_and_kept_whatever_its_time() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;
    site.back_up("1").await?;
    shift(&mut site, &clock, -60).await?;
    site.back_up("2").await?;

    site.run("backup prune T --keep-last 1 --yes").await?;

    ensure!(site.exported("backup export T").await? == site.contents().await?);
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recent_points_are_kept_after_the_clock_of_the_target_is_corrected() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let first = save(&site).await?;
    site.back_up("1").await?;
    save(&site).await?;

    site.age("T", 30 * 24)?;
    site.back_up("2").await?;
    save(&site).await?;

    ensure!(site.json("backup prune T --keep-within 7d --yes").await?["change_files"] == 0);
    site.kvctl(&format!("backup export T --at {first}")).exits(0, "the recovery point").await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ambiguous_period_keeps_its_longer_reading() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;
    site.back_up("1").await?;
    site.age("T", 24)?;
    shift(&mut site, &clock, 24 * 60).await?;
    site.back_up("2").await?;

    for (period, warning, backups) in
        [("6m", "6min or 186d", 2), ("30", "30s or 30d", 2), ("6min", "", 1)]
    {
        site.kvctl(&format!("backup prune T --keep-within {period} --yes"))
            .exits(0, warning)
            .await?;
        ensure!(site.files("T/backups").len() == backups, "{period}");
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_selected_by_its_time_after_the_clock_was_ahead() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;
    site.back_up("old").await?;
    shift(&mut site, &clock, 24 * 60).await?;
    site.run("backup follow U --once").await?;

    shift(&mut site, &clock, 0).await?;
    site.back_up("new").await?;

    let export = format!("backup export T --at {}", now_ms() + 1000);
    ensure!(site.exported(&export).await? == site.contents().await?);
    site.cluster.finish()
}
