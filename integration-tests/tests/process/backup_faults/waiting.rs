//! Commands wait for each other, and work with few resources.

use anyhow::ensure;
use integration_tests::cluster::find_binary;
use integration_tests::plain_http;
use integration_tests::shim::Calls;
use rustix::process::Signal;

use super::site::{PRUNE, Site};
use crate::histories::start;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_prunes_wait_for_each_other_and_a_signal_leaves_no_lock() -> anyhow::Result<()>
{
    let site = Site::start().await?;
    site.back_up("old").await?;
    site.back_up("new").await?;
    let prune = site.kvctl(PRUNE).held_at("T/verdicts", Calls::Syncs).await?;
    let mut create = site.kvctl("backup create T").spawn()?;
    create.wait_note("waiting: a prune").await?;
    prune.signal(Signal::TERM)?;
    prune.wait().await?.check(130, "incomplete")?;
    create.wait().await?.check(0, "")?;

    let create = site.kvctl("backup create T").held_at("T/backups", Calls::Reads).await?;
    let mut prune = site.kvctl(PRUNE).spawn()?;
    prune.wait_note("waiting: a backup").await?;
    create.resume().await?.check(0, "")?;
    prune.wait().await?.check(0, "")?;
    ensure!(site.states("").await? == "complete" && site.files("T/running").is_empty());
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_waits_for_readers_that_another_backup_occupies() -> anyhow::Result<()> {
    let site = Site::of(start(1, 1).await?)?;
    site.fill("k/", 80, vec![7; 64 << 10]).await?;
    let url = format!(
        "http://{}/v1/admin/contents?partition=0&bytes_per_second=1",
        site.cluster.addresses()[0]
    );
    let http = plain_http::client().build()?;
    let readers = futures_util::future::try_join_all((0..4).map(|_| http.get(&url).send())).await?;
    let mut create = site.kvctl("backup create T --timeout 2s --read-timeout 1s").spawn()?;
    create.wait_note("waiting for busy nodes").await?;
    drop(readers);
    create.wait().await?.check(0, "")?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cutover_needs_fewer_descriptors_than_partitions() -> anyhow::Result<()> {
    let (from, to) = (Site::of(start(1, 256).await?)?, Site::of(start(1, 256).await?)?);
    from.fill("k/", 500, "v").await?;
    let (kvctl, [one, other]) =
        (find_binary("kvctl", "KVCTL")?, [&from, &to].map(|it| it.cluster.addresses().remove(0)));
    std::os::unix::fs::symlink(kvctl, from.path("kvctl"))?;
    from.invoke(
        "prlimit".as_ref(),
        &format!("--nofile=200 ./kvctl mirror {one} {other} --cut-over"),
    )
    .exits(0, "")
    .await?;
    ensure!(to.contents().await? == from.contents().await?);
    from.cluster.finish().and(to.cluster.finish())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_writes_in_key_order_and_needs_no_temporary_space() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("{tag}", 400, vec![7; 64 << 10]).await?;
    site.run("backup create T").await?;
    for (temp_dir, flags, is_sorted) in
        [(".", "", true), ("missing", "--temp-space 1GiB", false), (".", "--temp-space 0", false)]
    {
        let other = site.other().await?;
        other
            .kvctl(&format!("restore T --concurrency 1 {flags}"))
            .env("TMPDIR", temp_dir)
            .exits(0, "records 400")
            .await?;
        let mut scan = kvapi::Scan::default().keys_only(true);
        let keys = other.cluster.client().next_page(&mut scan).await?.unwrap_or_default();
        let inversions = keys.windows(2).filter(|it| it[0].version > it[1].version).count();
        ensure!((inversions < 20) == is_sorted, "{inversions} inversions with {flags}");
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_that_it_waits_for_its_cluster() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.back_up("saved").await?;
    let empty = site.other().await?;
    empty.cluster.node(0).kill()?;

    let mut restore = empty.kvctl("restore T").spawn()?;
    restore.wait_note("waiting for a node").await?;
    empty.cluster.node(0).start()?;

    restore.wait().await?.check(0, "the cluster matches the backup")?;
    empty.cluster.finish()?;
    site.cluster.finish()
}
