//! This `kvctl` and that of the last release share a target, or a restore.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, find_binary, released_binary};
use integration_tests::shim::Calls;
use kvapi::{PutOptions, Ttl};

use super::site::{PRUNE, Site, flip, name_of};

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_finishes_the_restore_of_the_other() -> anyhow::Result<()> {
        Box::pin(super::check_shared_restores(released_binary("kvctl", "268dc24")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_old_prune_keeps_a_backup_until_its_reader_ends() -> anyhow::Result<()> {
        Box::pin(super::check_prune_beside_a_reader(released_binary("kvctl", "268dc24")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_restores_the_encrypted_points_of_the_other() -> anyhow::Result<()> {
        Box::pin(super::check_encrypted_points(released_binary("kvctl", "268dc24")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_of_the_newest_level_restores_into_the_old_release() -> anyhow::Result<()> {
        Box::pin(super::check_way_back("268dc24")).await
    }
}

async fn check_way_back(release: &str) -> anyhow::Result<()> {
    let site = Site::start().await?;
    let options = PutOptions {
        content_type: Some("text/plain".to_owned()),
        ttl: Some(Ttl::Millis(3_600_000)),
        ..PutOptions::default()
    };
    site.cluster.client().put(b"expiring", "v".into(), &options).await?;
    site.back_up("1").await?;

    let binary = Some(released_binary("kvnode", release)?);
    let options = ClusterOptions { nodes: 1, binary, is_secure: false, ..Default::default() };
    let old = Site::of(Cluster::start(options).await?)?;
    let restore = format!("restore {}", site.path("T").display());
    old.invoke(&released_binary("kvctl", release)?, &restore).exits(0, "").await?;

    let (restored, original) = (old.contents().await?, site.contents().await?);
    ensure!(restored.len() == 201 && restored == original, "{:?}", restored.get("expiring"));
    old.cluster.finish()?;
    site.cluster.finish()
}

async fn check_shared_restores(old: PathBuf) -> anyhow::Result<()> {
    let site = Site::start().await?;
    check_resumed_restores(&site, &old).await?;

    let other = site.other().await?;
    other.run("restore T --part 1/2").await?;
    other.invoke(&old, "restore T --part 2/2").exits(0, "").await?;
    ensure!(other.contents().await? == site.contents().await?);
    site.cluster.finish()
}

async fn check_prune_beside_a_reader(old: PathBuf) -> anyhow::Result<()> {
    let site = Site::start().await?;
    let first = site.back_up("1").await?;
    site.back_up("2").await?;

    let export = site.kvctl(&format!("backup export T {first}"));
    let reader = export.held_at("T/chunks", Calls::Reads).await?;
    site.invoke(&old, PRUNE).exits(0, "").await?;
    ensure!(site.files("T/backups").len() == 2);
    reader.resume().await?.check(0, "")?;

    site.invoke(&old, PRUNE).exits(0, "").await?;
    ensure!(site.files("T/backups").len() == 1);
    site.run("backup verify T").await?;
    site.cluster.finish()
}

async fn check_encrypted_points(old: PathBuf) -> anyhow::Result<()> {
    let new = find_binary("kvctl", "KVCTL")?;
    let site = Site::start().await?;
    site.run("backup init T --key-file K").await?;

    for (value, writer, reader) in [("1", &new, &old), ("2", &old, &new), ("3", &new, &old)] {
        site.fill("k/", 200, value).await?;
        site.invoke(writer, "backup follow T --once --key-file K").exits(0, "").await?;
        site.invoke(reader, &format!("{PRUNE} --key-file K")).exits(0, "").await?;

        let other = site.other().await?;
        other.invoke(reader, "restore T --at now --key-file K").exits(0, "").await?;
        ensure!(other.contents().await? == site.contents().await?);
    }
    site.cluster.finish()
}

/// Takes a backup in `T`. Each version then resumes a restore that the other version left unfinished.
async fn check_resumed_restores(site: &Site, old: &Path) -> anyhow::Result<()> {
    site.fill("k/", 400, "v").await?;
    let name = name_of(&site.json("backup create T --range-bytes 500").await?)?;
    let chunk = site.chunk(&name, "/ranges/9/chunks/0/id")?;

    let new = find_binary("kvctl", "KVCTL")?;
    for (first, second) in [(old, new.as_path()), (new.as_path(), old)] {
        let other = site.other().await?;
        flip(&chunk)?;
        other.invoke(first, "restore T").exits(1, "damaged").await?;

        // Verification clears the chunk's damage mark, which would keep the next restore from starting.
        flip(&chunk)?;
        site.run("backup verify T").await?;

        ensure!(other.invoke(second, "restore T").json().await?["is_resumed"] == true);
        ensure!(other.contents().await? == site.contents().await?);
    }
    Ok(())
}
