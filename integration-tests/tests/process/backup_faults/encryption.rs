//! Encrypted targets.

use std::fs;

use anyhow::ensure;
use integration_tests::cluster::{READY_DEADLINE, find_binary};

use super::site::{PAGED, PRUNE, Site};

const CHUNKS: &str = "T/ringkv-encrypted/chunks";

/// Returns whether any file of a target has the text `secret`, as it is or in a zstd frame.
fn leaks(site: &Site, target: &str) -> bool {
    let has_secret = |bytes: &[u8]| bytes.windows(6).any(|it| it == b"secret");
    site.files(target).iter().flat_map(fs::read).any(|file| {
        let frames = (0..file.len())
            .map(|start| &file[start..])
            .filter(|it| it.starts_with(b"\x28\xb5\x2f\xfd"));
        has_secret(&file) || frames.flat_map(zstd::decode_all).any(|it| has_secret(&it))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_commands_work_and_no_key_or_value_is_stored() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let run = async |line: &str| site.run(&format!("{line} --key-file K")).await;
    site.fill("secret/", 200, "secret").await?;
    site.run(&format!("backup create plain {PAGED}")).await?;
    site.kvctl("backup init plain --key-file K").exits(4, "not encrypted").await?;
    site.kvctl("backup create T --key-file K").exits(2, "is not encrypted").await?;
    for line in ["backup init T", "backup init T", &format!("backup create T {PAGED}")] {
        run(line).await?;
    }
    ensure!(site.json(&format!("backup create T {PAGED} --key-file K")).await?["written"] == 0);
    let plain = site.files("plain/chunks");
    ensure!(
        site.files(CHUNKS)
            .iter()
            .all(|it| plain.iter().all(|plain| plain.file_name() != it.file_name()))
    );
    for line in
        ["backup follow T --once", "backup create T --part 1/2", "backup create T --part 2/2"]
    {
        run(line).await?;
    }
    site.fill("secret/", 300, "secret 2").await?;
    run("backup follow T --once").await?;
    ensure!(leaks(&site, "plain") && !leaks(&site, "T"));
    site.run("del secret/7").await?;
    for line in [PRUNE, "backup verify T", "undo T --at now --prefix secret/ --yes"] {
        run(line).await?;
    }
    let (other, contents) = (site.other().await?, site.contents().await?);
    other.run("restore T --at now --key-file K").await?;
    ensure!(
        other.contents().await? == contents && site.states("--key-file K").await? == "complete"
    );

    site.cluster.node(0).terminate(READY_DEADLINE).await?;
    run("backup init prepared").await?;
    for target in ["new", "prepared"] {
        let line = format!(
            "backup {} --to {target} --key-file K",
            site.cluster.node(0).data_dir.display()
        );
        site.invoke(&find_binary("kvnode", "KVNODE")?, &line).exits(0, "").await?;
        ensure!(
            !leaks(&site, target)
                && site.exported(&format!("backup export {target} --key-file K")).await?
                    == contents
        );
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_or_removed_key_is_no_damage_but_a_swapped_file_is() -> anyhow::Result<()> {
    let site = Site::start().await?;
    site.fill("k/", 200, "v").await?;
    let id = site.json("backup init T --key-file old").await?["key"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    site.run("backup create T --range-bytes 500 --key-file old").await?;
    site.kvctl(&format!("backup key remove T {id} --key-file old"))
        .exits(4, "cannot remove itself")
        .await?;
    site.kvctl("backup key add T T/K --key-file old").exits(2, "outside").await?;
    site.run("backup key add T K --key-file old").await?;
    site.run(&format!("backup key remove T {id} --key-file K")).await?;
    let files = site.files("T");
    for line in [
        PRUNE,
        "backup verify T",
        "backup create T",
        "backup follow T",
        "restore T --skip-damaged",
        "backup ls T",
    ] {
        site.kvctl(line).exits(6, "is encrypted").await?;
        site.kvctl(&format!("{line} --key-file old")).exits(6, "wrong key").await?;
    }
    ensure!(site.files("T") == files);
    let chunks = site.files(CHUNKS);
    let intact = fs::read(&chunks[0])?;
    for damaged in [&fs::read(&chunks[1])?, &intact[..intact.len() - 1], &[]] {
        fs::write(&chunks[0], damaged)?;
        site.kvctl("backup verify T --key-file K").exits(1, "cannot decrypt").await?;
    }
    site.run("backup create T --range-bytes 500 --key-file K").await?;
    site.run("backup verify T --key-file K").await?;
    fs::remove_dir_all(site.path("T/ringkv-encrypted/keys"))?;
    site.kvctl("backup init T --key-file K").exits(1, "are missing").await?;
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_stops_if_its_target_gets_another_master_key() -> anyhow::Result<()> {
    let site = Site::start().await?;
    for (flags, message) in [("", "is encrypted"), ("--key-file K", "initialized again")] {
        let mut follower =
            site.kvctl(&format!("backup follow T --interval 500ms -o json {flags}")).spawn()?;
        follower.wait_json(|_| true).await?;
        site.run("backup init new --key-file K").await?;
        fs::rename(site.path("T"), site.path(message))?;
        fs::rename(site.path("new"), site.path("T"))?;
        tokio::time::timeout(READY_DEADLINE, follower.wait()).await??.check(6, message)?;
    }
    site.cluster.finish()
}
