//! What a restore without a name or a time selects, and which cuts its points have.

use anyhow::{Context, ensure};
use integration_tests::shim::Calls;

use super::{ONCE, change_files, next_point, save};
use crate::backup_faults::site::{Site, flip};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_point_or_backup_is_restored_and_its_time_comes_first() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("old/", 10, "v").await?;
    save(&site).await?;
    site.fill("new/", 1000, "v").await?;
    let time = save(&site).await?;

    let other = site.other().await?;
    let restored = other.kvctl("restore T").exits(0, "1010").await?;
    ensure!(restored.stderr.lines().next().is_some_and(|it| it.contains(&time)), "{restored:?}");
    ensure!(other.contents().await? == site.contents().await?);
    site.kvctl("backup export T --part 1/2").exits(2, &format!("--at {time}")).await?;
    site.kvctl("undo T --prefix new/ --dry-run").exits(0, "--at uses them").await?;

    site.fill("lost/", 5, "v").await?;
    save(&site).await?;
    flip(change_files(&site).last().context("no point")?)?;
    site.kvctl("backup export T").exits(0, "skipped 1 recovery point").await?.check(0, &time)?;

    let name = site.back_up("later").await?;
    ensure!(site.exported("backup export T").await? == site.contents().await?);

    flip(&site.path(&format!("T/backups/{name}.json")))?;
    site.kvctl("backup export T").exits(4, &format!("--at {time}")).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_parts_and_resumed_runs_restore_the_point_in_the_marker() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let other = site.other().await?;
    site.fill("k/", 100, "1").await?;
    save(&site).await?;

    // This worker has selected its point, but has not written the marker.
    let slow = other.kvctl("restore T --part 1/3").held_at("T/running", Calls::Syncs).await?;
    site.fill("k/", 100, "2").await?;
    save(&site).await?;
    let contents = site.contents().await?;
    other.run("restore T --part 2/3").await?;

    site.back_up("3").await?;
    save(&site).await?;
    slow.resume().await?.check(0, "another worker has begun")?;
    other.kvctl("restore T --part 3/3").exits(0, "matches the backup").await?;
    ensure!(other.contents().await? == contents);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bases_are_instant_and_so_are_points_unless_they_are_too_frequent() -> anyhow::Result<()> {
    let site = Site::start().await?;
    ensure!(site.json(ONCE).await?["cut"] == "instant");
    ensure!(site.json("backup ls T").await?["backups"][0]["cut"] == "instant");
    ensure!(site.json(&format!("{ONCE} --atomic")).await?["cut"] == "none");

    let mut follower = site.kvctl("backup follow T --interval 10ms -o json").spawn()?;
    next_point(&mut follower).await?;
    for cut in ["none", "instant"] {
        follower.wait_json(|point| point["cut"] == cut && point["is_complete"] == true).await?;
    }
    site.cluster.finish()
}
