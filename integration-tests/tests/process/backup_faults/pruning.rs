//! Nothing deletes what is needed, or what is not ringkv's.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use integration_tests::cluster::find_binary;
use integration_tests::shim::{Calls, Fault};
use rustix::process::Signal;
use serde_json::json;

use super::site::{PRUNE, Site, flip, name_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_reader_pins_its_backup() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let (old, _, other) =
        (site.back_up("old").await?, site.back_up("new").await?, site.other().await?);
    for command in
        ["restore", "backup verify", "backup export", "undo --prefix k/ --other-cluster --yes"]
    {
        let reader =
            other.kvctl(&format!("{command} T {old}")).held_at("T/chunks", Calls::Reads).await?;
        ensure!(site.json(PRUNE).await?["protected"][&old] == "in-use", "{command}");
        reader.resume().await?.check(0, "")?;
    }
    site.kvctl("backup export T")
        .faulty("T", Fault::FailFromThenOn(Calls::Writes), 0)?
        .exits(0, "cannot be pinned")
        .await?;
    let killed =
        site.kvctl(&format!("backup verify T {old}")).held_at("T/chunks", Calls::Reads).await?;
    killed.signal(Signal::KILL)?;
    site.age("T/running", 1)?;
    ensure!(
        site.json(PRUNE).await?["deleted"] == json!([old]) && site.files("T/running").is_empty()
    );
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_that_starts_during_a_prune_keeps_its_backup() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let (first, second, _) =
        (site.back_up("1").await?, site.back_up("2").await?, site.back_up("3").await?);
    // The dry run has written and deleted its lock. The prune has written its lock, and now announces its deletions.
    let prune = site.kvctl(PRUNE).held_after("T/running", Calls::Syncs, 3).await?;
    let mut reader = site.kvctl(&format!("backup export T {second}")).spawn()?;
    reader.wait_note("waiting: a prune").await?;
    prune.resume().await?.check(0, &format!("deleted {first} kept"))?;
    reader.wait().await?.check(0, "200 keys exported")?;
    ensure!(site.states("").await? == "complete complete");
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_and_recent_backups_and_those_of_unfinished_restores_stay() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let (kept, restored, _) =
        (site.back_up("1").await?, site.back_up("2").await?, site.back_up("3").await?);
    ensure!(site.json("backup prune T --keep-within 1h --yes").await?["deleted"] == json!([]));
    site.kvctl("backup keep T typo").exits(3, "not found").await?;
    site.run(&format!("backup keep T {kept}")).await?;
    site.age("T/kept", 9000)?;
    let other = site.other().await?;
    other.run(&format!("restore T {restored} --part 1/2")).await?;
    ensure!(
        site.json(PRUNE).await?["protected"]
            == json!({&kept: "kept", &restored: "unfinished-restore"})
    );
    other.kvctl(&format!("restore T {restored} --part 2/2")).exits(0, "matches the backup").await?;
    site.run(&format!("backup keep T {kept} --remove")).await?;
    ensure!(
        site.json("backup prune T --keep-within 1ms --yes").await?["deleted"]
            == json!([kept, restored])
    );
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_files_are_neither_deleted_nor_in_the_way() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let foreign = [
        "jobs/nightly.sh",
        "jobs/db.done",
        "running/pg.pid",
        "unfinished/pg.dump",
        "reserve",
        "backups/notes.json",
        "chunks/ab/notes",
        "kept/notes",
        "damaged/photo",
        "verdicts/jury",
    ];
    let foreign = foreign.map(|it| site.path("T").join(it));
    for path in &foreign {
        path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, "mine"))?;
    }
    for hours in [0, 9000] {
        site.age("T", hours)?;
        site.back_up("old").await?;
        site.back_up("new").await?;
        ensure!(site.json(PRUNE).await?["chunks"].as_u64() > Some(0));
    }
    site.run("backup verify T").await?;
    ensure!(
        foreign.iter().all(|it| fs::read(it).is_ok_and(|it| it == b"mine")),
        "{:?}",
        site.files("T")
    );
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_deleted_while_the_chunks_of_a_backup_are_unknown() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let (_, _, newest) =
        (site.back_up("1").await?, site.back_up("2").await?, site.back_up("3").await?);
    let (files, page) = (site.files("T/chunks"), site.chunk(&newest, "/pages/1/chunk/id")?);
    flip(&page)?;
    site.kvctl(PRUNE).exits(1, "cannot read the manifest").await?;
    flip(&page)?;
    fs::rename(site.path(&format!("T/backups/{newest}.json")), site.path("T/backups/good.json"))?;
    site.kvctl(PRUNE).exits(1, "cannot read the manifest").await?;
    fs::create_dir(site.path("T/backups/saved"))?;
    fs::rename(
        site.path("T/backups/good.json"),
        site.path(&format!("T/backups/saved/{newest}.json")),
    )?;
    site.kvctl(PRUNE).exits(1, "subdirectory").await?;
    ensure!(site.files("T/chunks") == files);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_dies_while_it_repeats_a_pruned_part_still_creates_the_backup()
-> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 200, "v").await?;
    site.run("backup create T --job j --part 1/2").await?;
    let chunk = site.files("T/chunks").remove(0);
    site.run(PRUNE).await?;
    let second = "backup create T --job j --part 2/2";
    let killed = site
        .kvctl(second)
        .faulty(chunk.with_file_name(""), Fault::Kill, 0)?
        .spawn()?
        .wait()
        .await?;
    ensure!(killed.code.is_none() && killed.stderr.contains("a part lacks chunks"), "{killed:?}");
    fs::remove_file(chunk)?;
    name_of(&site.json(second).await?)?;
    ensure!(site.exported("backup export T").await? == site.contents().await?);
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_that_is_written_is_private_in_any_directory_and_under_any_umask() -> anyhow::Result<()>
{
    let site = Site::start().await?;
    let mode = |path| fs::metadata(path).map_or(0, |it| it.permissions().mode() & 0o777);
    site.fill("k/", 10, "v").await?;
    let script = format!(
        "set -e; umask 0; kvctl={}; mkdir -p out/T/chunks; cd out
        $kvctl backup create new
        $kvctl backup create T
        $kvctl backup follow T --once
        $kvctl export keys
        $kvctl export - >piped-keys
        $kvctl backup export T >saved-keys
        $kvctl del k/1
        $kvctl undo T --key k/1 --yes",
        find_binary("kvctl", "KVCTL")?.display()
    );
    fs::write(site.path("script"), script)?;
    site.invoke("sh".as_ref(), "script").exits(0, "").await?;

    let readable: Vec<_> =
        site.files("out").into_iter().filter(|it| mode(it.clone()) != 0o600).collect();
    ensure!(readable.is_empty(), "{readable:?}");
    let directories = ["new", "T", "T/chunks", "T/backups", "T/changes"];
    let modes = directories.map(|name| mode(site.path("out").join(name)));
    ensure!(modes == [0o700, 0o777, 0o700, 0o700, 0o700], "{modes:?}");
    site.cluster.finish()
}
