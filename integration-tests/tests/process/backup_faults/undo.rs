//! `kvctl undo` and `kvctl backup export`.

use std::cell::Cell;
use std::fs;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::shim::Fault;
use integration_tests::wait::hold;
use kvapi::batch::{BatchOp, OpKind, TtlField};
use kvapi::{PutOptions, Ttl};
use serde_json::{Value, json};

use super::site::{Site, flip};
use crate::histories::start;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_prefix_comes_back_under_live_writes_and_no_newer_write_is_lost()
-> anyhow::Result<()> {
    const KEYS: usize = 5000;
    let site = Site::of(start(3, 8).await?)?;
    site.fill("user/", KEYS, "old").await?;
    site.run("backup create T").await?;
    let (acknowledged, is_over) = (Cell::new(0), Cell::new(false));
    let key = |write: usize| format!("user/{}", write * 7919 % KEYS);
    let write = async {
        while !is_over.get() {
            let (key, value) = (key(acknowledged.get()), acknowledged.get().to_string());
            site.cluster.client().put(key.as_bytes(), value.into(), &PutOptions::default()).await?;
            acknowledged.set(acknowledged.get() + 1);
            hold(Duration::from_millis(2)).await;
        }
        anyhow::Ok(())
    };
    let repair = async {
        site.kvctl("del --prefix user/ --yes").spawn()?.wait().await?;
        // The write in flight may have preceded the deletion.
        let first_newer = acknowledged.get() + 1;
        let undone = site.kvctl("undo T --prefix user/ --yes").spawn()?.wait().await?;
        is_over.set(true);
        ensure!(
            matches!(undone.code, Some(0 | 4)) && undone.stdout.contains("written"),
            "{undone:?}"
        );
        Ok(first_newer)
    };
    let (((), first_newer), live) = (tokio::try_join!(write, repair)?, site.contents().await?);
    ensure!(live.len() == KEYS && first_newer < acknowledged.get());
    for write in (first_newer..acknowledged.get()).rev().take(KEYS) {
        ensure!(live[&key(write)]["value"] == json!(write.to_string()), "write {write} is lost");
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_flag_does_more_and_every_undo_can_be_reverted() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let options = PutOptions {
        content_type: Some("image/png".to_owned()),
        ttl: Some(Ttl::Millis(3_600_000)),
        ..PutOptions::default()
    };
    site.cluster.client().put(b"k/1\xff\x1b", vec![0xfe; 1 << 20].into(), &options).await?;
    site.back_up("good").await?;
    let good = site.contents().await?;
    for line in ["del --prefix k/1 --yes", "put k/2 bad --ttl 1h", "put k/new bad"] {
        site.run(line).await?;
    }
    let bad = site.contents().await?;
    site.kvctl("undo T --yes").exits(2, "--prefix").await?;
    site.kvctl("undo T --prefix typo --yes").exits(0, "No key matches").await?;
    site.kvctl("restore T").exits(4, "kvctl undo").await?;
    site.kvctl("undo T --prefix k/").exits(2, "112 keys, to recreate").await?;
    site.run("undo T --prefix k/ --dry-run --yes").await?;
    ensure!(site.contents().await? == bad && site.files("") == site.files("T"));
    site.other().await?.kvctl("undo T --prefix k/ --yes").exits(4, "another cluster").await?;
    for (flags, written) in [
        ("--key k/1", 1),
        ("--prefix k/", 112),
        ("--prefix k/ --overwrite", 113),
        ("--prefix k/ --overwrite --delete-new", 114),
    ] {
        let undone = site.json(&format!("undo T {flags} --yes --plan {written}")).await?;
        ensure!(
            undone["applied"]["written"] == written
                && (site.contents().await? == good) == (written == 114),
            "{undone}"
        );
        site.run(&format!("undo --revert {written} --yes --plan {written}-reverted")).await?;
        ensure!(site.contents().await? == bad, "{flags}");
    }
    site.run("undo --revert 114-reverted --yes").await?;
    ensure!(site.contents().await? == good);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_after_the_preview_or_after_the_undo_are_left_alone() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.back_up("good").await?;
    for line in ["del --prefix k/1 --yes", "put k/2 bad", "put k/3 bad", "put k/new bad"] {
        site.run(line).await?;
    }
    site.run("undo T --prefix k/ --overwrite --delete-new --dry-run --plan P").await?;
    for line in ["put k/1 newer", "put k/10 good", "put k/2 newer", "put k/new newer"] {
        site.run(line).await?;
    }
    site.cluster
        .client()
        .txn(vec![BatchOp {
            ttl: Some(TtlField::Seconds(3600.0)),
            ..BatchOp::on(OpKind::Touch, "k/3")
        }])
        .await?;
    let mut wanted = site.contents().await?;
    site.other().await?.kvctl("undo --apply P --yes").exits(4, "another cluster").await?;
    let undone: Value = serde_json::from_str(
        &site.kvctl("undo --apply P --yes -o json").exits(4, "newer writes").await?.stdout,
    )?;
    let conflicts = json!({"count": 4, "examples": ["k/1", "k/2", "k/3", "k/new"]});
    ensure!(
        undone["applied"] == json!({"written": 109, "unneeded": 1, "conflicts": conflicts}),
        "{undone}"
    );

    site.run("put k/11 good").await?;
    wanted.extend(site.contents().await?.remove_entry("k/11"));
    site.kvctl("undo --revert P --yes").exits(4, "rewritten 1 key").await?;
    site.kvctl("undo --apply P --yes").exits(0, "already been applied").await?;
    ensure!(site.contents().await? == wanted);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_that_dies_at_any_write_of_its_journal_is_resumed_and_reverted()
-> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 1100, "v").await?;
    site.run("backup create T").await?;
    site.run("del --all --yes").await?;
    site.kvctl("undo T --prefix k/ --dry-run --plan P").exits(0, "too large to be atomic").await?;
    let plan = fs::read(site.path("P"))?;
    fs::write(site.path("P"), &plan[..plan.len() - 6])?;
    site.kvctl("undo --apply P --yes").exits(2, "truncated").await?;
    for after in 0..4 {
        fs::write(site.path("P"), &plan)?;
        let torn = Fault::FailOnce(integration_tests::shim::Calls::Writes);
        site.kvctl("undo --apply P --yes")
            .faulty("P", torn, after)?
            .exits(1, "resume with")
            .await?;
        if after == 1 {
            site.kvctl("undo --apply P --dry-run").exits(0, "may already have changed").await?;
        }
        if after < 3 {
            ensure!(site.json("undo --apply P --yes").await?["applied"]["written"] == 1100);
        }
        ensure!(site.contents().await?.len() == 1100);
        site.run("undo --revert P --yes").await?;
        ensure!(site.contents().await?.is_empty());
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_key_is_revived_only_with_a_ttl() -> anyhow::Result<()> {
    let site = Site::start().await?;
    while site.json("backup create T").await?["records"] == 0 {
        site.run("put session v --ttl 2s").await?;
    }
    hold(Duration::from_millis(2500)).await;
    site.kvctl("undo T --key session --yes").exits(0, "expired 1 key").await?;
    ensure!(
        site.contents().await?.is_empty()
            && site.other().await?.json("restore T").await?["records_expired"] == 1
    );
    site.run("undo T --key session --ttl 1h --yes").await?;
    ensure!(site.contents().await?["session"]["expires_at_ms"].is_u64());
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_needs_no_cluster_and_reads_only_the_pages_of_a_tag_or_key() -> anyhow::Result<()>
{
    let site = Site::start().await?;
    site.fill("{user7}/", 20, "v").await?;
    let (name, live) = (site.back_up("v").await?, site.contents().await?);
    site.cluster.node(0).kill()?;
    let mut parts = site.exported("backup export T --part 1/2").await?;
    parts.extend(site.exported("backup export T --part 2/2").await?);
    ensure!(parts == live && site.exported("backup export T --prefix k/1").await?.len() == 111);
    site.kvctl("backup export T --key k/").exits(3, "does not have").await?;
    let far_page = if placement::key_hash(b"{user7}") >> 63 == 0 { 2 } else { 0 };
    flip(&site.chunk(&name, &format!("/pages/{far_page}/chunk/id"))?)?;
    site.kvctl("backup export T --prefix k/").exits(1, "damaged").await?;
    ensure!(site.exported("backup export T --prefix {user7}/1").await?.len() == 11);
    ensure!(site.exported("backup export T --key {user7}/1").await?.len() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_write_says_what_to_do_before_resuming() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.back_up("small").await?;
    site.run("del k/1").await?;
    site.run("undo T --key k/1 --dry-run --plan P").await?;
    site.kvctl("undo T --key k/1 --plan P").exits(2, "--apply").await?;
    fs::write(
        site.path("P"),
        fs::read_to_string(site.path("P"))?.replace("small", &"x".repeat(2 << 20)),
    )?;
    site.kvctl("undo --apply P --yes").exits(2, "line from the plan; then resume with").await?;
    site.cluster.finish()
}
