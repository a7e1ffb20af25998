//! This `kvctl` and that of an earlier release share a target, or a restore.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, find_binary, released_binary};
use integration_tests::shim::Calls;
use kvapi::{PutOptions, Ttl};

use super::site::{PRUNE, Site, flip, name_of};

mod from_232a3e8 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_finishes_the_restore_of_the_other() -> anyhow::Result<()> {
        Box::pin(super::check_shared_restores(released_binary("kvctl", "232a3e8")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_old_prune_keeps_a_backup_until_its_reader_ends() -> anyhow::Result<()> {
        Box::pin(super::check_prune_beside_a_reader(released_binary("kvctl", "232a3e8")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_restores_the_encrypted_points_of_the_other() -> anyhow::Result<()> {
        Box::pin(super::check_encrypted_points(released_binary("kvctl", "232a3e8")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_of_the_newest_level_restores_into_the_old_release() -> anyhow::Result<()> {
        Box::pin(super::check_way_back("232a3e8")).await
    }
}

mod from_ba342b4 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_finishes_the_restore_of_the_other() -> anyhow::Result<()> {
        Box::pin(super::check_shared_restores(released_binary("kvctl", "ba342b4")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_old_prune_keeps_a_backup_until_its_reader_ends() -> anyhow::Result<()> {
        Box::pin(super::check_prune_beside_a_reader(released_binary("kvctl", "ba342b4")?)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_restores_the_encrypted_points_of_the_other() -> anyhow::Result<()> {
        Box::pin(super::check_encrypted_points(released_binary("kvctl", "ba342b4")?)).await
    }
}

/// This release has no pages, shared restores, encryption or recovery points.
mod from_f6fbd81 {
    use anyhow::ensure;
    use integration_tests::cluster::{Cluster, ClusterOptions, released_binary};
    use integration_tests::shim::Calls;
    use serde_json::json;

    use crate::backup_faults::site::{PRUNE, Site};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_old_prune_stops_at_pins_and_at_pages() -> anyhow::Result<()> {
        let (site, old) = (Site::start().await?, released_binary("kvctl", "f6fbd81")?);
        for value in ["1", "2"] {
            site.fill("k/", 200, value).await?;
            site.run("backup create T").await?;
        }
        site.invoke(&old, "backup verify T").exits(0, "").await?;
        let reader =
            site.kvctl("backup verify T").skewed("-1d").held_at("T/chunks", Calls::Reads).await?;
        site.invoke(&old, PRUNE).exits(4, "nothing was changed").await?;
        reader.resume().await?.check(0, "")?;
        let restore = format!("restore T {}", site.back_up("3").await?);
        let files = site.files("T/chunks");
        for line in [PRUNE, &restore, "backup verify T"] {
            site.invoke(&old, line).exits(1, "manifest format 2 is not supported").await?;
        }
        ensure!(site.files("T/chunks") == files);
        site.cluster.finish()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_backup_from_the_future_does_not_displace_a_newer_one() -> anyhow::Result<()> {
        let (binary, old) =
            (Some(released_binary("kvnode", "f6fbd81")?), released_binary("kvctl", "f6fbd81")?);
        let site = Site::of(
            Cluster::start(ClusterOptions {
                nodes: 1,
                binary,
                is_secure: false,
                ..ClusterOptions::default()
            })
            .await?,
        )?;
        site.invoke(&old, "backup create T").skewed("+1d").exits(0, "").await?;
        site.kvctl("backup follow T").exits(2, "feature level 16").await?;
        site.age("T/backups", 1)?;
        site.fill("k/", 200, "v").await?;
        let created = site.kvctl("backup create T").skewed("-1d").exits(0, "").await?;
        ensure!(!created.stderr.contains("warning"), "{created:?}");
        ensure!(
            site.json(PRUNE).await?["deleted"] == json!([])
                && site.exported("backup export T").await?.len() == 200
        );
        site.cluster.finish()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn either_version_finishes_the_restore_of_the_other() -> anyhow::Result<()> {
        let (site, old) = (Site::start().await?, released_binary("kvctl", "f6fbd81")?);
        super::check_resumed_restores(&site, &old).await?;

        let other = site.other().await?;
        other.run("restore T --part 1/2").await?;
        other.invoke(&old, "restore T --part 2/2").exits(4, "restore marker").await?;
        site.cluster.finish()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_old_kvctl_writes_no_plaintext_and_prunes_no_changes() -> anyhow::Result<()> {
        let (site, old) = (Site::start().await?, released_binary("kvctl", "f6fbd81")?);
        site.run("backup init E --key-file K").await?;
        site.invoke(&old, "backup create E").exits(4, "nothing was changed").await?;
        site.back_up("1").await?;
        std::fs::remove_dir_all(site.path("T/backups"))?;
        for value in ["2", "3"] {
            site.fill("k/", 200, value).await?;
            site.run("backup follow T --once").await?;
        }
        site.invoke(&old, PRUNE).exits(0, "").await?;
        ensure!(site.exported("backup export T --at now").await? == site.contents().await?);
        site.cluster.finish()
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
