//! A restore installs the newest access that its target has.

use std::fs;

use anyhow::{Context, ensure};
use integration_tests::background::Background;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use serde_json::Value;

use super::{create_token, expect_reads, options, start};
use crate::mistakes::operator::{expect, expect_all};

/// Returns the name of a new backup.
async fn back_up(cluster: &Cluster, arguments: &str) -> anyhow::Result<String> {
    let line = format!("backup create {arguments} -o json");
    let summary = kvctl_ok(cluster, &Vec::from_iter(line.split(' '))).await?;

    let summary: Value = serde_json::from_str(&summary)?;
    Ok(summary["name"].as_str().context("the summary has no name")?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_backup_gets_the_newest_tokens_and_limits_of_an_encrypted_target()
-> anyhow::Result<()> {
    let (old, new) = tokio::try_join!(start(), Cluster::start_without_bootstrap(options()))?;
    let directory = old.directory().display();
    let target = format!("{directory}/T --key-file {directory}/key");
    let as_backup_job = format!("{target} --token-file {directory}/backup.token");

    let shop = create_token(&old, "shop").await?;
    let leaked = create_token(&old, "leaked").await?;
    let ops = kvctl_ok(&old, &["token", "create", "ops", "--admin"]).await?;
    let backup = kvctl_ok(&old, &["token", "create", "backup", "--read", ""]).await?;
    fs::write(old.directory().join("backup.token"), backup)?;
    expect_all(&old, &[("put shop/1 v", 0, ""), (&format!("backup init {target}"), 0, "")]).await?;
    let name = back_up(&old, &as_backup_job).await?;

    // No key changes while the archiver runs.
    let credentials = old.credentials().context("the cluster is not secure")?.directory.display();
    let follow =
        format!("backup follow {as_backup_job} --interval 200ms --credentials {credentials}");
    let archiver =
        Background::start(&find_binary("kvctl", "KVCTL")?, &Vec::from_iter(follow.split(' ')))?;
    archiver.wait_stdout("").await?;
    let late = create_token(&old, "late").await?;
    expect(&old, "token revoke leaked", 0, "").await?;
    kvctl_ok(&old, &["limit", "set", "", "--writes", "0", "--bytes", "0"]).await?;
    expect(&old, "limit set late/ --reads 0", 0, "").await?;

    let points = archiver.stdout().lines().count();
    wait_for("a point that began after the changes", READY_DEADLINE, async || {
        if archiver.stdout().lines().count() >= points + 2 {
            Ok(())
        } else {
            Err(archiver.stderr())
        }
    })
    .await?;
    drop(archiver);

    // An application that retries is not told that its token is wrong.
    expect(&new, "init --partitions 4 --filling", 0, "").await?;
    expect_reads(&new, &[(&shop, "shop/1", 503)]).await?;

    let printed =
        expect(&new, &format!("restore {target} {name}"), 0, "the cluster matches").await?;
    for line in [
        "token shop: read \"shop/\", write \"shop/\"",
        "token ops is left out: admin tokens need --admin-tokens",
        "rate limit \"\": unlimited reads and 0 writes per second",
        "quota \"\": 0 B",
    ] {
        ensure!(printed.contains(line), "{line} is missing from {printed}");
    }
    let reads = [
        (&*shop, "shop/1", 200),
        (&late, "late/1", 429),
        (&leaked, "leaked/1", 401),
        (&ops, "a", 401),
    ];
    expect_reads(&new, &reads).await?;

    old.finish()?;
    new.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_target_yields_the_list_of_a_successor_but_not_of_a_stranger() -> anyhow::Result<()>
{
    let (first, second, third) = tokio::try_join!(start(), start(), start())?;
    let target = first.directory().join("T").display().to_string();
    let kept = create_token(&first, "kept").await?;
    let leaked = create_token(&first, "leaked").await?;
    let ops = kvctl_ok(&first, &["token", "create", "ops", "--admin"]).await?;
    let name = back_up(&first, &target).await?;

    // The second part follows the first part's flag.
    let restore = format!("restore {target} {name}");
    expect(&second, &format!("{restore} --part 1/2 --admin-tokens"), 0, "installed 3 tokens")
        .await?;
    expect(&second, &format!("{restore} --part 2/2"), 0, "token ops: admin").await?;
    expect(&second, "token revoke leaked", 0, "").await?;
    let late = create_token(&second, "late").await?;
    back_up(&second, &target).await?;

    let stranger = create_token(&third, "stranger").await?;
    back_up(&third, &target).await?;
    expect(&third, "token revoke stranger", 0, "").await?;
    let own = create_token(&third, "kept").await?;

    let printed = expect(&third, &restore, 0, "token kept is left out").await?;
    ensure!(!printed.contains("stranger"), "{printed}");
    let reads = [
        (&*late, "late/1", 404),
        (&own, "kept/1", 404),
        (&kept, "kept/1", 401),
        (&leaked, "leaked/1", 401),
        (&stranger, "stranger/1", 401),
        (&ops, "a", 401),
    ];
    expect_reads(&third, &reads).await?;

    [first, second, third].into_iter().try_for_each(Cluster::finish)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_list_is_reported_and_never_replaced_by_an_older_one() -> anyhow::Result<()> {
    let (old, new) = tokio::try_join!(start(), start())?;
    let target = old.directory().join("T").display().to_string();
    let shop = create_token(&old, "shop").await?;
    for _ in 0..4 {
        back_up(&old, &target).await?;
    }

    let files = fs::read_dir(format!("{target}/access"))?.map(|entry| Ok(entry?.path()));
    let files = files.collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(files.len() == 3, "{files:?}");
    let newest = files.iter().max().context("there is no list")?;
    fs::write(newest, fs::read_to_string(newest)?.replace("shop/", "shoq/"))?;

    let verify = format!("backup verify {target}");
    let restore = format!("restore {target}");
    expect_all(
        &new,
        &[
            (&verify, 1, "its checksum does not match"),
            (&restore, 1, "pass --no-access"),
            (&format!("{restore} --no-access --part 1/2"), 0, ""),
            (&format!("{restore} --part 2/2"), 0, "were left out"),
        ],
    )
    .await?;
    expect_reads(&new, &[(&shop, "shop/1", 401)]).await?;

    back_up(&old, &target).await?;
    expect(&old, &verify, 0, "ok").await?;
    old.finish()?;
    new.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_nodes_have_the_access_and_an_open_destination_is_pointed_out() -> anyhow::Result<()>
{
    let open = Cluster::start(ClusterOptions { is_secure: false, ..options() });
    let (old, new) = tokio::try_join!(start(), open)?;
    create_token(&old, "shop").await?;
    create_token(&old, "leaked").await?;
    expect_all(&old, &[("limit set shop/ --reads 7", 0, ""), ("token revoke leaked", 0, "")])
        .await?;
    old.node(0).kill()?;

    let (target, output) = crate::offline_backup::backup(&[old.node(0).data_dir.clone()], &[])?;
    ensure!(output.status.success(), "{output:?}");

    let restore = format!("restore {}", target.path().display());
    let printed = expect(&new, &restore, 0, "the destination has no credentials").await?;
    ensure!(printed.contains("token shop:") && !printed.contains("leaked"), "{printed}");
    expect(&new, "limit ls", 0, "shop/ 7 unlimited").await?;
    old.finish()?;
    new.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;
    use tokio::process::Command;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_old_release_shares_a_target_but_neither_saves_nor_installs_access()
    -> anyhow::Result<()> {
        let binary = Some(released_binary("kvnode", "268dc24")?);
        let (old, new) =
            tokio::try_join!(Cluster::start(ClusterOptions { binary, ..options() }), start())?;
        let [of_old, of_new] =
            [&old, &new].map(|it| it.directory().join("T").display().to_string());

        let token_file = old.directory().join("backup.token");
        fs::write(
            &token_file,
            kvctl_ok(&old, &["token", "create", "backup", "--read", ""]).await?,
        )?;
        let create = format!("backup create {of_old} --token-file {}", token_file.display());
        expect(&old, &create, 0, "are not saved").await?;
        expect(&new, &format!("restore {of_old}"), 0, "has no tokens, rate limits or quotas")
            .await?;

        create_token(&new, "shop").await?;
        back_up(&new, &of_new).await?;
        back_up(&new, &of_new).await?;
        for line in ["backup prune T --keep-last 1 --yes", "backup verify T", "backup ls T"] {
            let mut kvctl = Command::new(released_binary("kvctl", "268dc24")?);
            let output = kvctl.args(line.split(' ')).current_dir(new.directory()).output().await?;
            ensure!(output.status.success(), "{line}: {output:?}");
        }

        let restore = format!("restore {of_new}");
        expect(&old, &restore, 4, "below feature level 19").await?;
        expect(&old, "get ringkv/restore", 3, "").await?;
        expect(&old, &format!("{restore} --no-access"), 0, "the cluster matches").await?;
        old.finish()?;
        new.finish()
    }
}
