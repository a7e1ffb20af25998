//! `kvctl export` writes a snapshot, or needs a flag.

use std::fs;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::{kvctl, kvctl_ok};
use integration_tests::shim::Fault;
use serde_json::Value;

use super::bank::{TOTAL, Transfers, open_accounts};
use super::fallback::read_token;
use super::wait_cuts_kept;
use crate::backup_faults::site::Site;
use crate::histories::{start, stderr};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_export_under_transfers_has_the_right_total() -> anyhow::Result<()> {
    let site = Site::of(start(3, 16).await?)?;
    site.fill("other/", 20, "1").await?;
    site.fill("a", 20, "1").await?;
    open_accounts(&site.cluster).await?;

    let _transfers = Transfers::start(&site.cluster).await?;
    for _ in 0..10 {
        let accounts = site.exported("export - account/").await?;
        let balance = |line: &Value| line["value"].as_str()?.parse::<i64>().ok();
        let total = accounts.values().map(balance).sum::<Option<i64>>();
        ensure!(total == Some(TOTAL), "the total is {total:?}, not {TOTAL}");
    }

    wait_cuts_kept(&site.cluster, 0).await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_needs_a_flag_beyond_one_page_of_a_tag_and_holds_no_writes() -> anyhow::Result<()>
{
    let options = ClusterOptions { nodes: 1, partitions: 4, is_secure: true, ..Default::default() };
    let site = Site::of(Cluster::start(options).await?)?;
    let cluster = &site.cluster;
    site.fill("t/{small}", 1000, "v").await?;
    site.fill("t/{large}", 1001, "v").await?;
    let token_file = read_token(cluster, "tenant", "t/").await?;

    for (arguments, code, keys) in [
        (&["t/{small}"][..], 0, 1000),
        (&["t/{large}"], 6, 0),
        (&["t/"], 6, 0),
        (&["t/", "--no-snapshot"], 0, 2001),
        (&["t/", "--partial"], 0, 2001),
    ] {
        let line = [&["export", "--token-file", &token_file, "-"], arguments].concat();
        let output = kvctl(cluster, &line).await?;
        let lines = String::from_utf8_lossy(&output.stdout).lines().count();

        ensure!(
            (output.status.code(), lines) == (Some(code), keys),
            "{line:?}: {}",
            stderr(&output)
        );
        ensure!(stderr(&output).contains("--no-snapshot") == (code != 0), "{}", stderr(&output));
    }
    ensure!(!cluster.node(0).log().contains("took a cut"));

    ensure!(kvctl_ok(cluster, &["export", "-", "t/{large}"]).await?.lines().count() == 1001);
    ensure!(cluster.node(0).log().contains("took a cut"));
    site.cluster.finish()
}

/// Starts an export to `out/keys` that fails after some of its keys.
async fn interrupt(site: &Site, flags: &str) -> anyhow::Result<()> {
    fs::create_dir_all(site.path("out"))?;
    let export = site.kvctl(&format!("export out/keys {flags}"));
    export.faulty("out", Fault::NoSpace, 4)?.exits(1, "to resume").await.map(drop)
}

/// Returns the values of the finished export, and deletes it.
fn take_values(site: &Site) -> anyhow::Result<Vec<String>> {
    ensure!(site.files("out") == [site.path("out/keys")], "{:?}", site.files("out"));
    let text = fs::read_to_string(site.path("out/keys"))?;
    fs::remove_file(site.path("out/keys"))?;

    let value = |line| {
        let line: Value = serde_json::from_str(line)?;
        Ok(line["value"].as_str().context("no value")?[..1].to_owned())
    };
    text.lines().map(value).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_resumes_at_its_cut_and_needs_a_flag_without_it() -> anyhow::Result<()> {
    const KEYS: usize = 800;
    let site = Site::start().await?;
    let fill = async |digit: &str| site.fill("k/", KEYS, digit.repeat(1000)).await;

    fill("1").await?;
    interrupt(&site, "").await?;
    fill("2").await?;
    site.kvctl("export out/keys").exits(0, "resuming").await?;
    ensure!(take_values(&site)? == ["1"; KEYS]);
    wait_cuts_kept(&site.cluster, 0).await?;

    interrupt(&site, "").await?;
    site.cluster.node(0).kill()?;
    site.cluster.restart(0).await?;
    fill("3").await?;
    site.kvctl("export out/keys").exits(4, "still has the cut").await?;
    site.kvctl("export out/keys --no-snapshot").exits(0, "resuming").await?;
    let values = take_values(&site)?;
    ensure!(values.len() == KEYS && values[0] == "2" && values[KEYS - 1] == "3");

    interrupt(&site, "--no-snapshot").await?;
    site.kvctl("export out/keys").exits(4, "has no cut").await?;
    site.cluster.finish()
}
