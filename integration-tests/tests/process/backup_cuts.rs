//! Backups, offline backups and a mirror's cutover keep transactions whole.

pub mod bank;
mod export;
mod fallback;

use std::fs;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::plain_http;
use integration_tests::plans::{kvctl, kvctl_ok, signal};
use integration_tests::wait::wait_for;
use kvapi::{Client, ClientError, PutOptions};
use rand::Rng;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::{TempDir, tempdir};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::histories::{start, stderr};
use crate::larger_than_memory::metric;
use crate::offline_backup;
use bank::{TOTAL, Transfers, open_accounts, scan, total};

/// How many backups a test takes to find one that splits a transaction.
const SPLIT_ATTEMPTS_MAX: usize = 60;
/// Timeout for a slowed backup to end.
const BACKUP_DEADLINE: Duration = Duration::from_secs(90);

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Checks that `kvctl backup create -o json` has succeeded, and returns its summary.
fn summary_of(output: &Output) -> anyhow::Result<Value> {
    ensure!(output.status.success(), "{output:?}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

async fn create(cluster: &Cluster, target: &TempDir, flags: &[&str]) -> anyhow::Result<Output> {
    let path = text(target.path());
    kvctl(cluster, &[&["backup", "create", &path, "-o", "json"], flags].concat()).await
}

/// Restores the newest backup into a new cluster, even if it may split transactions.
async fn restore(target: &TempDir) -> anyhow::Result<Cluster> {
    let cluster = start(1, 2).await?;
    kvctl_ok(&cluster, &["restore", &text(target.path()), "--allow-incomplete"]).await?;
    Ok(cluster)
}

async fn restored_total(target: &TempDir) -> anyhow::Result<i64> {
    let cluster = restore(target).await?;
    let total = total(&cluster).await?;
    cluster.finish().map(|()| total)
}

/// Checks that a backup has a cut, and that its restore has the right total.
async fn check_whole(output: &Output, target: &TempDir) -> anyhow::Result<()> {
    let summary = summary_of(output)?;
    ensure!(summary["cut"] != "none" && !stderr(output).contains("split"), "{output:?}");
    let total = restored_total(target).await?;
    ensure!(total == TOTAL, "the total is {total}, not {TOTAL}: {summary}");
    Ok(())
}

/// Restarts a node with a reserve that is larger than any disk.
fn fill_disk(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    cluster.node(node).kill()?;
    cluster.set_own_arguments(node, &["--disk-reserve-bytes", "1000000GiB"]);
    cluster.node(node).start()
}

/// Takes backups under transfers until one restores to a wrong total. Returns its output, and the
/// list of backups.
async fn find_split(cluster: &Cluster, flags: &[&str]) -> anyhow::Result<(Output, String)> {
    open_accounts(cluster).await?;
    let (_transfers, target) = (Transfers::start(cluster).await?, tempdir()?);
    for _ in 0..SPLIT_ATTEMPTS_MAX {
        let output = create(cluster, &target, flags).await?;
        summary_of(&output)?;
        if restored_total(&target).await? != TOTAL {
            let listing = kvctl_ok(cluster, &["backup", "ls", &text(target.path())]).await?;
            return Ok((output, listing));
        }
    }
    bail!("none of {SPLIT_ATTEMPTS_MAX} backups has split a transaction")
}

async fn wait_cuts_kept(cluster: &Cluster, count: u32) -> anyhow::Result<()> {
    for node in cluster.running() {
        wait_for(&format!("{count} kept cuts"), READY_DEADLINE, async || {
            match metric(cluster, node, "ringkv_backup_cuts_kept").await {
                Ok(kept) if kept == f64::from(count) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await?;
    }
    Ok(())
}

/// Writes 24 MiB of incompressible values, which a slowed backup needs six seconds for.
async fn put_large_values(cluster: &Cluster) -> anyhow::Result<()> {
    for number in 0..384 {
        let (key, mut value) = (format!("large/{number}"), vec![0; 64 << 10]);
        rand::rng().fill_bytes(&mut value);
        cluster.client().put(key.as_bytes(), value.into(), &PutOptions::default()).await?;
    }
    Ok(())
}

/// Starts a backup at the lowest rate.
fn spawn_slowed(cluster: &Cluster, target: &TempDir, flags: &[&str]) -> anyhow::Result<Child> {
    let mut command = Command::new(find_binary("kvctl", "KVCTL")?);
    command.args(["--endpoints", &cluster.addresses().join(",")]);
    command.args(["backup", "create", "-o", "json", "--bytes-per-second", "1MiB"]);
    // With more transfers, all partitions may have been requested before the first chunk exists.
    command.args(["--concurrency", "3"]).args(flags);
    command.arg(target.path()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command.spawn().context("cannot start kvctl")
}

/// Stops a backup once it has written a chunk. Returns the names of its chunks.
async fn stop_midway(backup: &Child, target: &TempDir) -> anyhow::Result<Vec<String>> {
    let list = || -> std::io::Result<Vec<String>> {
        let mut names = Vec::new();
        for directory in fs::read_dir(target.path().join("chunks"))? {
            for file in fs::read_dir(directory?.path())? {
                names.push(file?.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    };
    wait_for("a first chunk", READY_DEADLINE, async || match list() {
        Ok(names) if !names.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    signal(backup, Signal::STOP)?;
    Ok(list()?)
}

async fn wait_output(backup: Child) -> anyhow::Result<Output> {
    Ok(timeout(BACKUP_DEADLINE, backup.wait_with_output()).await.context("kvctl continues")??)
}

/// Checks that a backup has started over for `reason`, and has kept the chunks of its first pass.
fn check_started_over(
    output: &Output,
    target: &TempDir,
    reason: &str,
    chunks: &[String],
) -> anyhow::Result<()> {
    let summary = summary_of(output)?;
    ensure!(stderr(output).contains(reason), "{output:?}");
    let name = summary["name"].as_str().context("a name")?;
    let manifest = fs::read_to_string(target.path().join(format!("backups/{name}.json")))?;
    ensure!(chunks.iter().all(|it| manifest.contains(it)), "{chunks:?} are not all in {manifest}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_backup_under_transfers_restores_to_the_right_total() -> anyhow::Result<()> {
    let (cluster, target) = (start(3, 16).await?, tempdir()?);
    for flags in [&["--atomic"], &["--per-partition"]] {
        let output = create(&cluster, &target, flags).await?;
        let summary = summary_of(&output)?;
        ensure!(summary["cut"] == "none" && !stderr(&output).contains("warning"), "{output:?}");
    }
    open_accounts(&cluster).await?;
    let transfers = Transfers::start(&cluster).await?;
    for flags in [&["--atomic"][..], &["--atomic"], &[]] {
        check_whole(&create(&cluster, &target, flags).await?, &target).await?;
        transfers.wait_for_commits().await?;
    }
    drop(transfers);
    let listed = kvctl_ok(&cluster, &["backup", "ls", &text(target.path())]).await?;
    let cuts: Vec<_> = listed.lines().filter_map(|line| line.split_whitespace().last()).collect();
    ensure!(cuts == ["CUT", "none", "none", "atomic", "atomic", "instant"], "{listed}");
    wait_cuts_kept(&cluster, 0).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_per_partition_backup_splits_transactions_and_warns_of_it() -> anyhow::Result<()> {
    let cluster = start(1, 64).await?;
    let (output, listing) = find_split(&cluster, &["--per-partition"]).await?;
    ensure!(listing.contains("may split transactions"), "{listing}");
    let summary = summary_of(&output)?;
    ensure!(summary["cut"] == "none" && summary["may_split_transactions"] == true, "{summary}");
    ensure!(stderr(&output).contains("may split transactions"), "{output:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_without_its_barrier_is_noticed() -> anyhow::Result<()> {
    let options = ClusterOptions {
        partitions: 64,
        binary: Some(find_binary("kvnode-faults", "KVNODE_FAULTS")?),
        arguments: vec!["--fault".to_owned(), "cut-without-barrier".to_owned()],
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options).await?;
    let summary = summary_of(&find_split(&cluster, &["--atomic"]).await?.0)?;
    ensure!(summary["cut"] == "atomic", "{summary}");
    cluster.finish()
}

/// Writes `step/000000`, `step/000001` and so on, each after the previous one is acknowledged.
async fn write_in_order(client: Client) -> Result<(), ClientError> {
    for number in 0_u64.. {
        let key = format!("step/{number:06}");
        client.put(key.as_bytes(), "v".into(), &PutOptions::default()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_backup_has_no_later_write_without_an_earlier_one() -> anyhow::Result<()> {
    let (cluster, target) = (start(3, 16).await?, tempdir()?);
    let client = cluster.routing_client(READY_DEADLINE).await?;
    let writer = tokio::spawn(write_in_order(client.clone()));
    let mut count = 0;
    for flags in [&[][..], &["--instant"]] {
        let next = format!("step/{:06}", count + 20);
        wait_for("further writes", READY_DEADLINE, async || {
            let found = client.get(next.as_bytes(), Default::default()).await;
            let found = found.map_err(|error| error.to_string())?.into_value();
            found.map(drop).ok_or(format!("{next} is absent"))
        })
        .await?;
        let summary = summary_of(&create(&cluster, &target, flags).await?)?;
        ensure!(summary["cut"] == "instant", "{summary}");
        let restored = restore(&target).await?;
        let mut keys: Vec<_> =
            scan(&restored, "step/").await?.into_iter().map(|it| it.key).collect();
        keys.sort();
        let gap = (0..keys.len()).find(|number| keys[*number] != format!("step/{number:06}"));
        ensure!(gap.is_none(), "of {} keys, number {gap:?} is missing", keys.len());
        ensure!(keys.len() > count + 20, "{next} is missing");
        count = keys.len();
        restored.finish()?;
    }
    writer.abort();
    if let Ok(written) = writer.await {
        written.context("a write has failed")?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_token_that_reads_all_keys_allows_a_cut() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 1, partitions: 4, is_secure: true, ..Default::default() };
    let (cluster, target) = (Cluster::start(options).await?, tempdir()?);
    open_accounts(&cluster).await?;
    let token_file = text(&cluster.directory().join("reader.token"));
    fs::write(
        &token_file,
        kvctl_ok(&cluster, &["token", "create", "reader", "--read", ""]).await?,
    )?;
    let read_account = async || {
        let read = kvctl_ok(&cluster, &["get", "account/00", "--token-file", &token_file]).await;
        read.map_err(|error| error.to_string())
    };
    wait_for("the token to be accepted", READY_DEADLINE, read_account).await?;

    let summary = summary_of(&create(&cluster, &target, &["--token-file", &token_file]).await?)?;
    ensure!(summary["cut"] == "instant", "{summary}");

    let token = kvctl_ok(&cluster, &["token", "create", "teller", "--read", "account/"]).await?;
    fs::write(&token_file, token)?;
    wait_for("the token to be accepted", READY_DEADLINE, read_account).await?;
    let denied = create(&cluster, &target, &["--token-file", &token_file]).await?;
    ensure!(stderr(&denied).contains("can read all keys"), "{denied:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_fail_a_cut_with_advice_that_works() -> anyhow::Result<()> {
    let (mut cluster, target) = (start(3, 2).await?, tempdir()?);
    open_accounts(&cluster).await?;
    // A replica must not lag when its disk fills, or it could not serve the last backup.
    kvctl_ok(&cluster, &["scrub"]).await?;
    fill_disk(&mut cluster, 1)?;
    check_whole(&create(&cluster, &target, &[]).await?, &target).await?;
    fill_disk(&mut cluster, 2)?;
    let failed = create(&cluster, &target, &["--read-timeout", "30s"]).await?;
    let error = stderr(&failed);
    ensure!(error.contains("disk-full") && error.contains("--per-partition"), "{failed:?}");
    summary_of(&create(&cluster, &target, &["--per-partition"]).await?)?;
    ensure!(restored_total(&target).await? == TOTAL);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_read_without_the_cut_header_raises_an_alarm() -> anyhow::Result<()> {
    let (cluster, target) = (start(1, 2).await?, tempdir()?);
    let has_alarm = async || {
        let alarms = [cluster.info(0).await?.alarms, cluster.status(0).await?.alarms].concat();
        anyhow::Ok(alarms.iter().any(|alarm| alarm.code == "backup-without-cut"))
    };
    open_accounts(&cluster).await?;
    for flags in [&[][..], &["--per-partition"], &["--stale"]] {
        summary_of(&create(&cluster, &target, flags).await?)?;
    }
    ensure!(!has_alarm().await?, "this kvctl has raised the alarm");

    let url = format!("http://{}/v1/admin/contents?partition=0", cluster.node(0).client_address());
    let response = plain_http::client().build()?.get(url).send().await?.error_for_status()?;
    ensure!(response.headers().get("kv-cut").is_some_and(|it| it == "needed"), "{response:?}");
    wait_for("the alarm", READY_DEADLINE, async || match has_alarm().await {
        Ok(true) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_takes_a_new_cut_after_a_rolling_restart_and_reuses_its_chunks()
-> anyhow::Result<()> {
    let (cluster, target) = (start(3, 16).await?, tempdir()?);
    put_large_values(&cluster).await?;
    open_accounts(&cluster).await?;
    let transfers = Transfers::start(&cluster).await?;
    let backup = spawn_slowed(&cluster, &target, &[])?;
    let chunks = stop_midway(&backup, &target).await?;
    for node in cluster.running() {
        cluster.node(node).terminate(READY_DEADLINE).await?;
        cluster.restart(node).await?;
    }
    // Changed accounts make the new ranges differ, so that only patches can reuse the chunks.
    transfers.wait_for_commits().await?;
    signal(&backup, Signal::CONT)?;
    let output = wait_output(backup).await?;
    drop(transfers);
    check_started_over(&output, &target, "still has the cut; starting over", &chunks)?;
    check_whole(&output, &target).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_starts_over_with_a_cut_if_the_first_transaction_runs_meanwhile()
-> anyhow::Result<()> {
    let (cluster, target) = (start(1, 16).await?, tempdir()?);
    put_large_values(&cluster).await?;
    let backup = spawn_slowed(&cluster, &target, &["--atomic"])?;
    let chunks = stop_midway(&backup, &target).await?;
    open_accounts(&cluster).await?;
    signal(&backup, Signal::CONT)?;
    let output = wait_output(backup).await?;
    check_started_over(&output, &target, "a transaction has written to", &chunks)?;
    check_whole(&output, &target).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_is_released_after_an_interrupt_an_error_and_a_success() -> anyhow::Result<()> {
    let cluster = start(3, 16).await?;
    put_large_values(&cluster).await?;
    open_accounts(&cluster).await?;
    for code in [130, 1, 0] {
        let target = tempdir()?;
        let backup = spawn_slowed(&cluster, &target, &[])?;
        stop_midway(&backup, &target).await?;
        wait_cuts_kept(&cluster, 1).await?;
        match code {
            130 => signal(&backup, Signal::INT)?,
            // A file takes the place of the manifests' directory.
            1 => {
                let manifests = target.path().join("backups");
                if manifests.is_dir() {
                    fs::remove_dir(&manifests)?;
                }
                fs::write(manifests, "")?;
            }
            _ => {}
        }
        signal(&backup, Signal::CONT)?;
        let output = wait_output(backup).await?;
        ensure!(output.status.code() == Some(code), "{output:?}");
        wait_cuts_kept(&cluster, 0).await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offline_backup_of_nodes_killed_under_transfers_has_the_right_total()
-> anyhow::Result<()> {
    let cluster = start(3, 16).await?;
    open_accounts(&cluster).await?;
    let transfers = Transfers::start(&cluster).await?;
    // All nodes stop before the first is reaped, so that transfers are in every phase.
    cluster.nodes().iter().try_for_each(|node| node.signal(Signal::STOP))?;
    cluster.nodes().iter().try_for_each(|node| node.kill())?;
    drop(transfers);
    let directories: Vec<_> = cluster.nodes().iter().map(|node| node.data_dir.clone()).collect();

    let created = offline_backup::backup(&directories, &[])?;
    ensure!(!stderr(&created.1).contains("transaction"), "{:?}", created.1);
    let restored = offline_backup::restored(&created).await?;
    let total = total(&restored).await?;
    ensure!(total == TOTAL, "the total is {total}, not {TOTAL}");

    let (_, minority) = offline_backup::backup(&directories[..1], &["--partial".as_ref()])?;
    ensure!(stderr(&minority).contains("may split transactions"), "{minority:?}");
    restored.finish().and(cluster.finish())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cutover_under_transfers_has_the_right_total() -> anyhow::Result<()> {
    let (from, to) = tokio::try_join!(start(3, 16), start(1, 4))?;
    open_accounts(&from).await?;
    let transfers = Transfers::start(&from).await?;
    let addresses = [&from, &to].map(|cluster| cluster.addresses().join(","));
    kvctl_ok(&from, &["mirror", &addresses[0], &addresses[1], "--cut-over"]).await?;
    drop(transfers);
    kvctl_ok(&from, &["reopen"]).await?;
    let totals = [total(&from).await?, total(&to).await?];
    ensure!(totals == [TOTAL; 2], "the totals are {totals:?}, not {TOTAL}");
    let alarms = from.status(0).await?.alarms;
    ensure!(alarms.iter().all(|alarm| alarm.code != "backup-without-cut"), "{alarms:?}");
    from.finish().and(to.finish())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_with_4096_partitions_are_backed_up_under_transfers() -> anyhow::Result<()> {
    let (cluster, target) = (start(3, 4096).await?, tempdir()?);
    open_accounts(&cluster).await?;
    let transfers = Transfers::start(&cluster).await?;
    let output = create(&cluster, &target, &[]).await?;
    transfers.wait_for_commits().await?;
    drop(transfers);
    for node in cluster.running() {
        let seconds = metric(&cluster, node, "ringkv_backup_hold_seconds").await?;
        println!("the last hold of {} took {seconds} s", cluster.node(node).name);
    }
    check_whole(&output, &target).await?;
    wait_cuts_kept(&cluster, 0).await?;
    cluster.finish()
}
