//! Pruned and damaged change files.

use std::fs;

use anyhow::ensure;
use integration_tests::shim::Calls;

use super::{ONCE, change_files, check_newest, periods, save};
use crate::backup_faults::site::{PRUNE, Site, flip};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_keeps_the_window_and_what_is_being_read() -> anyhow::Result<()> {
    let (site, mut exports) = (Site::start().await?, Vec::new());
    save(&site).await?;
    for value in ["1", "2", "3"] {
        site.fill("k/", 300, value).await?;
        exports.push(format!("backup export T --at {}", save(&site).await?));
        site.back_up("base").await?;
    }
    let own = change_files(&site)[0].with_extension("txt");
    fs::write(&own, "mine")?;
    site.fill("k/", 10, "4").await?;
    save(&site).await?;
    ensure!(site.json("backup prune T --keep-within 1h --yes").await?["change_files"] == 0);
    let reader = site.kvctl(&exports[1]).held_at("T/chunks", Calls::Reads).await?;
    site.kvctl(PRUNE).exits(0, "is being read").await?;
    reader.resume().await?.check(0, "300 keys")?;
    // A killed prune leaves the marks of the files that it has deleted.
    fs::write(own.with_file_name("000000000004.pruned-4"), "")?;
    ensure!(site.exported(&exports[1]).await?["k/0"]["value"] == "2");
    site.kvctl(&exports[0]).exits(3, "no backup or recovery point").await?;
    ensure!(periods(&site).await? == "complete gap complete");
    site.run(PRUNE).await?;
    ensure!(change_files(&site).len() == 2 && site.files("T/backups").len() == 1 && own.exists());
    site.run("backup verify T").await?;
    check_newest(&site).await?;

    // A follower that has stopped keeps no base, and can still continue.
    let name = site.back_up("5").await?;
    site.run(PRUNE).await?;
    ensure!(site.files("T/backups").len() == 1 && periods(&site).await?.is_empty());
    ensure!(site.json(ONCE).await?["base"] == name);
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_found_before_a_restore_writes_and_a_new_base_ends_it() -> anyhow::Result<()> {
    let (site, mut times) = (Site::start().await?, Vec::new());
    for prefix in ["a", "b", "c", "d"] {
        site.fill(prefix, 10, "v").await?;
        times.push(save(&site).await?);
    }
    let (files, other) = (change_files(&site), site.other().await?);
    let (file, intact) = (&files[3], fs::read(&files[3])?);
    for damaged in [&intact[..intact.len() - 1], &[], &fs::read(&files[2])?] {
        fs::write(file, damaged)?;
        other.kvctl("restore T --at now").exits(1, "the recovery point is damaged").await?;
        site.kvctl("backup verify T").exits(1, "000000000003").await?;
        ensure!(periods(&site).await? == "complete damaged");
    }
    fs::remove_file(file)?;
    site.kvctl("backup verify T").exits(1, "is missing").await?;
    fs::write(file, intact)?;
    site.run("backup verify T").await?;
    ensure!(periods(&site).await? == "complete" && other.contents().await?.is_empty());
    flip(file)?;
    ensure!(site.exported(&format!("backup export T --at {}", times[1])).await?.len() == 20);
    other.kvctl("restore T --at now --skip-damaged").exits(1, "up to 10 records").await?;
    ensure!(other.contents().await?.len() == 30);
    site.kvctl("backup verify T").exits(1, "").await?;
    site.kvctl(ONCE).exits(0, "taking a base backup").await?;
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_backup_replaces_a_lost_base() -> anyhow::Result<()> {
    let site = Site::start().await?;
    save(&site).await?;
    let older = site.back_up("1").await?;
    save(&site).await?;
    let lost = site.back_up("2").await?;
    site.fill("k/", 10, "3").await?;
    save(&site).await?;
    fs::remove_file(site.path(&format!("T/backups/{lost}.json")))?;
    site.kvctl("backup export T --at now").exits(3, "name an older backup").await?;
    ensure!(
        site.exported(&format!("backup export T {older} --at now")).await?
            == site.contents().await?
    );
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_part_makes_its_point_and_the_later_points_damaged() -> anyhow::Result<()> {
    let site = Site::start().await?;
    save(&site).await?;
    site.fill("{big}", 20, vec![b'x'; 1 << 19]).await?;
    for _ in 0..3 {
        save(&site).await?;
    }
    ensure!(periods(&site).await? == "complete");

    let parts = change_files(&site)[0].with_file_name("parts");
    for part in fs::read_dir(&parts)? {
        fs::write(part?.path(), "truncated")?;
    }
    ensure!(periods(&site).await? == "complete damaged");

    fs::remove_dir_all(parts)?;
    ensure!(periods(&site).await? == "complete damaged");

    site.kvctl(ONCE).exits(0, "taking a base backup").await?;
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overwritten_change_file_is_noticed_and_leads_to_a_new_base() -> anyhow::Result<()> {
    let site = Site::start().await?;
    save(&site).await?;
    save(&site).await?;

    // One archiver's file arrives after another archiver has written and continued its own.
    let file = change_files(&site).remove(2);
    fs::rename(&file, site.path("late"))?;
    site.fill("k/", 10, "1").await?;
    save(&site).await?;
    save(&site).await?;
    fs::rename(site.path("late"), file)?;

    ensure!(periods(&site).await? == "complete damaged");
    site.kvctl(ONCE).exits(0, "taking a base backup").await?;
    check_newest(&site).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_export_of_one_key_stops_at_its_newest_change() -> anyhow::Result<()> {
    let site = Site::start().await?;
    for (count, value) in [(3, "1"), (3, "2"), (1, "3")] {
        site.fill("k/", count, value).await?;
        save(&site).await?;
    }
    site.run("del k/1").await?;
    save(&site).await?;
    flip(&change_files(&site)[2])?;

    for (key, code, text) in
        [(0, 0, r#""3""#), (1, 3, "does not have this key"), (2, 1, "is damaged")]
    {
        site.kvctl(&format!("backup export T --at latest --key k/{key}")).exits(code, text).await?;
    }
    site.cluster.finish()
}
