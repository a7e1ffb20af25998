//! This `kvctl` and that of the last release share a target, or a restore.

mod from_f6fbd81 {
    use anyhow::ensure;
    use integration_tests::cluster::{Cluster, ClusterOptions, released_binary};
    use integration_tests::shim::Calls;
    use serde_json::json;

    use crate::backup_faults::site::{PRUNE, Site, flip, name_of};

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
        site.fill("k/", 400, "v").await?;
        let name = name_of(&site.json("backup create T --range-bytes 500").await?)?;
        let (chunk, new) = (
            site.chunk(&name, "/ranges/9/chunks/0/id")?,
            integration_tests::cluster::find_binary("kvctl", "KVCTL")?,
        );
        for (first, second) in [(&old, &new), (&new, &old)] {
            let other = site.other().await?;
            flip(&chunk)?;
            other.invoke(first, "restore T").exits(1, "damaged").await?;
            flip(&chunk)?;
            ensure!(other.invoke(second, "restore T").json().await?["is_resumed"] == true);
            ensure!(other.contents().await? == site.contents().await?);
        }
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
