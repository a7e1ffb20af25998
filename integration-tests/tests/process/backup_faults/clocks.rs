//! The clock of `kvctl`'s machine decides nothing.

use anyhow::ensure;
use integration_tests::shim::Calls;
use serde_json::json;

use super::site::{PRUNE, Site, name_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_keys_are_copied_whatever_the_local_time() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.run("put session v --ttl 30m").await?;
    site.back_up("v").await?;
    site.run("export keys.jsonl").await?;
    let (other, wanted) = (site.other().await?, site.contents().await?);
    let mirror = format!(
        "mirror {} {} --cut-over",
        site.cluster.addresses()[0],
        other.cluster.addresses()[0]
    );
    for offset in ["+2h", "-1h"] {
        for line in
            ["restore T", "import keys.jsonl", "undo T --prefix= --other-cluster --yes", &mirror]
        {
            let ended = other.kvctl(line).skewed(offset).exits(0, "").await?;
            ensure!(
                other.contents().await? == wanted && !ended.stderr.contains("starting it again"),
                "{line} at {offset}: {ended:?}"
            );
            other.run("del --all --yes").await?;
        }
        site.run("read-only off").await?;
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_locks_and_jobs_ignore_the_local_time() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 200, "v").await?;
    let first = name_of(&site.kvctl("backup create T").skewed("+1d").json().await?)?;
    site.kvctl("backup create T --part 1/2").skewed("-1d").json().await?;
    let second = name_of(&site.kvctl("backup create T --part 2/2").skewed("+1d").json().await?)?;
    let third =
        site.kvctl("backup create T").skewed("-1d").held_at("T/backups", Calls::Reads).await?;
    site.kvctl(&format!("{PRUNE} --lock-timeout 0s"))
        .skewed("+1d")
        .exits(4, "a backup has been running")
        .await?;
    third.resume().await?.check(0, "")?;
    ensure!(site.json(PRUNE).await?["deleted"] == json!([first, second]));
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_that_run_hours_apart_create_a_backup() -> anyhow::Result<()> {
    let site = Site::start().await?;
    for part in 1..=3 {
        site.fill("k/", 200, part.to_string()).await?;
        site.run(&format!("backup create T --part {part}/3")).await?;
        site.age("T/jobs", 2)?;
    }
    ensure!(site.exported("backup export T").await? == site.contents().await?);
    site.cluster.finish()
}
