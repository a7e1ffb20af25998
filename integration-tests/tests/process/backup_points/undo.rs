//! An undo of the changes between two times.

use anyhow::ensure;
use kvapi::batch::BatchOp;
use kvapi::bulk::execute_with_retries;
use serde_json::Value;

use super::save;
use crate::backup_faults::site::Site;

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
