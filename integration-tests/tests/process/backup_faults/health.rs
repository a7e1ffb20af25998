//! All commands agree on a backup's health.

use anyhow::ensure;
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::shim::{Calls, Fault};
use integration_tests::wait::wait_for;
use serde_json::{Value, json};

use super::site::{PAGED, PRUNE, Site, flip, name_of};
use crate::histories::start;
use crate::larger_than_memory::metric;

const CREATE: &str = "backup create T --range-bytes 500";
const FIRST_CHUNK: &str = "/ranges/0/chunks/0/id";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_backup_neither_displaces_a_complete_one_nor_counts_as_the_last()
-> anyhow::Result<()> {
    let site = Site::of(start(3, 2).await?)?;
    site.kvctl("status").exits(0, "backup none on record").await?;
    site.fill("k/", 10, "v").await?;
    let complete = site.json("backup create T").await?;
    site.cluster.nodes()[1..].iter().try_for_each(|it| it.kill())?;
    site.cluster.wait_status(0, "/readyz", 503).await?;
    site.run("backup create T --stale --read-timeout 1s --timeout 1s").await?;
    ensure!(
        site.states("").await? == "complete stale"
            && site.states("--quick").await? == "complete stale"
    );
    ensure!(
        site.run("backup verify T").await?.contains("stale")
            && site.json(PRUNE).await?["deleted"] == json!([])
    );
    let other = site.other().await?;
    let stale = name_of(&site.json("backup ls T").await?["backups"][1])?;
    let choices = [name_of(&complete)?, stale].map(|name| format!("add `{name}`"));
    other.kvctl("restore T").exits(4, &choices[0]).await?.check(4, &choices[1])?;
    ensure!(other.contents().await?.is_empty());
    other.kvctl("restore T --allow-incomplete").exits(0, "is stale").await?;
    other
        .kvctl("undo T --prefix k/ --delete-new --other-cluster --yes")
        .exits(2, "needs a complete backup")
        .await?;

    site.cluster.restart(1).await?;
    ensure!(site.json("status").await?["last_backup"]["began_ms"] == complete["began_ms"]);
    wait_for("the metric", READY_DEADLINE, async || {
        match metric(&site.cluster, 1, "ringkv_backup_age_seconds").await {
            Ok(1.0..600.0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_was_found_corrupt_is_known_to_all_commands_until_it_is_repaired()
-> anyhow::Result<()> {
    let site = Site::start().await?;
    site.back_up("old").await?;
    site.fill("k/", 200, "new").await?;
    let (sharing, newest) =
        (name_of(&site.json(CREATE).await?)?, name_of(&site.json(CREATE).await?)?);
    flip(&site.chunk(&newest, FIRST_CHUNK)?)?;
    site.kvctl(&format!("backup verify T {newest}")).exits(1, "checksum mismatch").await?;
    ensure!(site.states("").await? == "complete damaged damaged");
    ensure!(site.states("--quick").await? == "unchecked unchecked damaged");
    ensure!(
        site.json(PRUNE).await?["deleted"] == json!([sharing])
            && site.states("--quick").await? == "complete damaged"
    );
    let other = site.other().await?;
    other.kvctl("restore T").exits(1, "the backup is damaged").await?;
    ensure!(other.run("scan").await?.is_empty(), "the cluster must stay empty");
    site.run(CREATE).await?;
    ensure!(site.states("").await? == "complete complete complete");
    site.run("backup verify T").await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_unreadable_chunk_or_page_costs_only_its_own_records() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 200, "v").await?;
    for (create, pointer) in
        [(CREATE, FIRST_CHUNK), (&format!("backup create T {PAGED}"), "/pages/1/chunk/id")]
    {
        let (name, other) = (name_of(&site.json(create).await?)?, site.other().await?);
        let (chunk, fault) = (site.chunk(&name, pointer)?, Fault::FailFromThenOn(Calls::Reads));
        site.kvctl("backup verify T")
            .faulty(&chunk, Fault::FailOnce(Calls::Reads), 0)?
            .exits(0, "")
            .await?;
        site.kvctl("backup verify T")
            .faulty(&chunk, fault, 0)?
            .exits(1, "records affected")
            .await?;
        let restored = other
            .kvctl("restore T --skip-damaged -o json")
            .faulty(&chunk, fault, 0)?
            .exits(1, "skipped")
            .await?;
        let (restored, left) =
            (serde_json::from_str::<Value>(&restored.stdout)?, other.contents().await?.len());
        ensure!((1..200).contains(&left) && restored["records_lost"] == 200 - left, "{restored}");
        site.kvctl(&format!("{create} --full")).faulty(&chunk, fault, 0)?.exits(0, "").await?;
        ensure!(!site.states("").await?.contains("damaged"));
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_whose_lock_has_expired_succeeds_only_if_it_still_has_its_chunks()
-> anyhow::Result<()> {
    let site = Site::start().await?;
    site.back_up("old").await?;
    for (value, meanwhile, code) in [("1", "backup create T", 0), ("2", PRUNE, 4)] {
        site.fill("k/", 200, value).await?;
        let before = site.files("T/chunks").len();
        (0..=255)
            .try_for_each(|it| std::fs::create_dir_all(site.path(&format!("T/chunks/{it:02x}"))))?;
        let stalled = site.kvctl("backup create T").held_at("T/chunks", Calls::Syncs).await?;
        ensure!(site.files("T/chunks").len() > before);
        site.age("T/running", 1)?;
        site.run(meanwhile).await?;
        stalled.resume().await?.check(code, "")?;
        site.run("backup verify T").await?;
    }
    site.cluster.finish()
}
