//! An undo of the changes between two times.

use anyhow::ensure;
use kvapi::batch::BatchOp;
use kvapi::bulk::execute_with_retries;
use kvapi::moment::now_ms;
use serde_json::Value;

use super::clocks::{shift, start_with_clock};
use super::{advice, change_files, save};
use crate::backup_faults::site::{Site, flip};

/// A bad job overwrites the even keys, and deletes the odd keys.
async fn undo_bad_job(count: usize) -> anyhow::Result<()> {
    let site = Site::start().await?;
    save(&site).await?;
    site.fill("k/", count + 10, "good").await?;
    let at = save(&site).await?;
    let damage = (0..count).map(|it| {
        if it % 2 == 0 {
            BatchOp::put(format!("k/{it}"), "bad")
        } else {
            BatchOp::delete(format!("k/{it}"))
        }
    });
    let job = async { Ok(execute_with_retries(site.cluster.client(), damage.collect()).await?) };
    tokio::try_join!(job, site.fill("other/", 100, "good"), site.fill("k/junk", 5, "bad"))?;
    let until = save(&site).await?;
    let spared = format!("put k/{count} later");
    // The last writes are in no change file yet.
    for line in [
        "put k/0 later",
        "put k/1 later",
        "del k/2",
        "put k/3 later",
        "del k/3",
        &spared,
        super::ONCE,
        "put k/4 bad",
        "put k/5 later",
        "del k/5",
    ] {
        site.run(line).await?;
    }
    let undo = format!("undo T --prefix k/ --at {at} --until {until} --yes");
    site.kvctl(&format!("{undo} --plan P"))
        .exits(4, "skipped 6 keys")
        .await?
        .check(4, "whoever changed them")?;
    let plan = std::fs::read_to_string(site.path("P"))?;
    ensure!((0..6).all(|it| plan.contains(&format!(r#"{{"conflict":"k/{it}"}}"#))));
    let contents = site.contents().await?;
    let value = |number: usize| {
        contents.get(&format!("k/{number}")).and_then(|it| it["value"].as_str()).unwrap_or("")
    };
    ensure!([0, 1, 2, 3, 4, 5, count].map(value) == ["later", "later", "", "", "bad", "", "later"]);
    ensure!((6..count).all(|it| value(it) == "good") && contents.len() == count + 10 - 3 + 100);
    let again: Value = site.json(&format!("{undo} --dry-run")).await?;
    ensure!(again["changes"] == 0 && again["until"]["time"] == until, "{again}");
    site.kvctl(&format!("undo T --prefix k/ --at {until} --until {at}"))
        .exits(2, "must be earlier")
        .await?;
    site.run(&format!("undo T --key k/2 --at {at} --yes")).await?;
    ensure!(site.run("get k/2").await?.starts_with("good"));
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_job_is_reverted_and_later_writes_are_kept() -> anyhow::Result<()> {
    undo_bad_job(100).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_job_on_100_000_keys_is_reverted() -> anyhow::Result<()> {
    undo_bad_job(100_000).await
}

async fn damaged_keys(site: &Site) -> anyhow::Result<usize> {
    Ok(site.contents().await?.values().filter(|line| line["value"] == "bad").count())
}

/// Damages 4 of 10 keys before the last point, and the others and a new key after it. Returns the undo without `--until`.
async fn damage_across_a_point(site: &Site) -> anyhow::Result<String> {
    site.fill("k/", 10, "good").await?;
    let at = save(site).await?;
    site.fill("k/", 4, "bad").await?;
    save(site).await?;

    let rest = (4..=10).map(|number| BatchOp::put(format!("k/{number}"), "bad"));
    execute_with_retries(site.cluster.client(), rest.collect()).await?;
    Ok(format!("undo T --prefix k/ --yes --at {at}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_changed_around_the_end_are_undecided() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let undo = damage_across_a_point(&site).await?;
    let undo = format!("{undo} --until {}", now_ms());
    site.kvctl(&format!("{undo} --dry-run")).exits(0, "follow --once").await?;

    save(&site).await?;
    site.run("put k/later good").await?;
    let ended =
        site.kvctl(&format!("{undo} --plan P")).exits(4, "skipped 7 undecided keys").await?;
    ensure!(damaged_keys(&site).await? == 7);
    ensure!(std::fs::read_to_string(site.path("P"))?.contains(r#"{"undecided":"k/10"}"#));
    site.kvctl("undo --apply P --yes").exits(4, "undecided").await?;

    site.run(&format!("undo T --prefix k/ --yes {}", advice(&ended, "too, pass ")?)).await?;
    ensure!(damaged_keys(&site).await? == 0 && site.contents().await?.len() == 11);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_until_now_waits_for_a_point_that_has_all_writes() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let undo = damage_across_a_point(&site).await? + " --until now";

    let mut waiting = site.kvctl(&undo).spawn()?;
    waiting.wait_note("for the next recovery point").await?;
    save(&site).await?;
    waiting.wait().await?.check(0, "as after a conflict")?;
    ensure!(damaged_keys(&site).await? == 0);

    save(&site).await?;
    ensure!(!site.kvctl(&undo).exits(0, "nothing to do").await?.stderr.contains("waiting"));
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_until_now_without_an_archiver_says_how_to_save_a_point() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;
    let undo = damage_across_a_point(&site).await?;
    shift(&mut site, &clock, 20).await?;

    let ended = site.kvctl(&format!("{undo} --until now")).exits(4, "follow --once").await?;
    site.run(&advice(&ended, "a point with `kvctl ")?).await?;

    site.run(&format!("undo T --prefix k/ --yes {}", advice(&ended, "and pass ")?)).await?;
    ensure!(damaged_keys(&site).await? == 0);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_value_is_deleted_if_its_original_has_expired() -> anyhow::Result<()> {
    let (mut site, clock) = start_with_clock().await?;
    for (key, ttl) in [(0, "10m"), (1, "10m"), (2, "30m")] {
        site.run(&format!("put k/{key} good --ttl {ttl}")).await?;
    }
    let undo = format!("undo T --prefix k/ --yes --at {}", save(&site).await?);
    site.fill("k/", 3, "bad").await?;
    let until = save(&site).await?;
    site.run("put k/1 later").await?;

    shift(&mut site, &clock, 20).await?;
    site.kvctl(&format!("{undo} --until {until} --dry-run --plan P"))
        .exits(0, "1 key, to delete")
        .await?;

    shift(&mut site, &clock, 40).await?;
    site.run(&format!("{undo} --overwrite --delete-new")).await?;
    ensure!(damaged_keys(&site).await? == 2);

    site.run("undo --apply P --yes").await?;
    ensure!(site.contents().await?.into_keys().eq(["k/1"]));
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_advises_only_flags_that_it_accepts() -> anyhow::Result<()> {
    let site = Site::start().await?;
    damage_across_a_point(&site).await?;
    let undo = format!("undo T --prefix k/ --at {}", save(&site).await?);
    save(&site).await?;
    flip(&change_files(&site)[2])?;

    for flags in ["", "--until latest", "--delete-new"] {
        let ended = site.kvctl(&format!("{undo} {flags}")).exits(1, "is damaged").await?;
        ensure!(ended.stderr.contains("--skip-damaged") == flags.is_empty(), "{ended:?}");
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_write_is_undecided_until_the_next_point_or_backup() -> anyhow::Result<()> {
    for saving in [super::ONCE, "backup create T"] {
        let site = Site::start().await?;
        site.fill("k/", 2, "good").await?;
        site.run(saving).await?;
        site.fill("k/", 2, "bad").await?;
        let at = now_ms();
        site.run(saving).await?;

        site.fill("k/", 2, "bad").await?;
        let undo = format!("undo T --prefix k/ --yes --at {at} --until {}", now_ms());
        site.kvctl(&undo).exits(4, "follow --once").await?;

        site.run(saving).await?;
        let ended = site.kvctl(&undo).exits(4, "skipped 2 undecided keys").await?;
        site.run(&format!("undo T --prefix k/ --yes {}", advice(&ended, "too, pass ")?)).await?;
        ensure!(damaged_keys(&site).await? == 0);
        site.cluster.finish()?;
    }
    Ok(())
}
