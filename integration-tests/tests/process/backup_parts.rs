//! Several `kvctl` processes share one backup or restore.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, READY_DEADLINE, find_binary};
use integration_tests::plans::{kvctl, kvctl_ok};
use integration_tests::wait::wait_for;
use kvapi::batch::{BatchOp, OpKind};
use kvapi::{GetOptions, PutOptions, Ttl};
use rand::Rng;
use serde_json::{Value, json};
use tempfile::tempdir;
use tokio::process::Command;

use crate::histories::{start, stderr};

async fn run(cluster: &Cluster, line: &str) -> anyhow::Result<Value> {
    let arguments: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    Ok(serde_json::from_str(&kvctl_ok(cluster, &arguments).await?)?)
}

async fn fails(cluster: &Cluster, line: &str, code: i32, message: &str) -> anyhow::Result<()> {
    let output = kvctl(cluster, &line.split(' ').collect::<Vec<_>>()).await?;
    ensure!(output.status.code() == Some(code) && stderr(&output).contains(message), "{output:?}");
    Ok(())
}

/// Writes incompressible values of 64 KiB, of which every fifth expires in an hour.
async fn fill(cluster: &Cluster, prefix: &str, count: usize) -> anyhow::Result<()> {
    for number in 0..count {
        let mut value = vec![0; 64 << 10];
        rand::rng().fill_bytes(&mut value);
        let ttl = number.is_multiple_of(5).then_some(Ttl::Millis(3_600_000));
        let (key, options) =
            (format!("{prefix}{number}"), PutOptions { ttl, ..Default::default() });
        cluster.client().put(key.as_bytes(), value.into(), &options).await?;
    }
    Ok(())
}

/// Starts a command, and kills it once `is_ready` holds.
async fn kill_when(
    cluster: &Cluster,
    line: &str,
    is_ready: impl AsyncFn() -> bool,
) -> anyhow::Result<()> {
    let mut command = Command::new(find_binary("kvctl", "KVCTL")?);
    command.args(["--endpoints", &cluster.addresses().join(",")]).args(line.split(' '));
    let mut child =
        command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
    wait_for("the command to start", READY_DEADLINE, async || {
        is_ready().await.then_some(()).ok_or("it has not".to_owned())
    })
    .await?;
    Ok(child.kill().await?)
}

fn backups(target: &Path) -> usize {
    std::fs::read_dir(target.join("backups")).map_or(0, Iterator::count)
}

/// Returns the files of jobs whose names contain `kind`.
fn job_files(target: &Path, kind: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(target.join("jobs")).into_iter().flatten().flatten();
    let matching = entries.filter(|entry| entry.file_name().to_string_lossy().contains(kind));
    matching.map(|entry| entry.path()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_workers_create_one_backup_that_three_workers_restore() -> anyhow::Result<()> {
    let (cluster, target) = (start(3, 8).await?, tempdir()?);
    let path = target.path().display();
    // One partition is larger than a range, and the others share ranges.
    fill(&cluster, "{large}", 100).await?;
    fill(&cluster, "small", 100).await?;
    let create = |part| format!("backup create {path} --job night --part {part}/4");
    let slowed = format!("{} --bytes-per-second 1MiB", create(2));
    kill_when(&cluster, &slowed, async || job_files(target.path(), "").len() >= 2).await?;
    let lines: Vec<_> = (0..4).map(create).collect();
    let outputs = try_join_all(lines.iter().map(|line| run(&cluster, line))).await?;
    let backup = outputs.iter().find(|it| it["name"].is_string()).context("no backup")?;
    ensure!(backup["records"] == 200 && backups(target.path()) == 1, "{outputs:?}");
    ensure!(backup["cut"] == "instant", "{backup}");
    ensure!(run(&cluster, &create(2)).await?["name"] == backup["name"]);
    let whole = run(&cluster, &format!("backup create {}", tempdir()?.path().display())).await?;
    ensure!(whole["sum"] == backup["sum"], "{whole} differs from {backup}");

    let other = start(4, 16).await?;
    let restore = |part: &str| format!("restore {path} --part {part}");
    let get_marker = async || other.client().get(b"ringkv/restore", GetOptions::default()).await;
    let has_marker = async || get_marker().await.is_ok_and(|it| it.into_value().is_some());
    kill_when(&other, &restore("1/3"), has_marker).await?;
    fails(&other, &restore("1/2"), 4, "--part NUMBER/3").await?;
    let (first, third) = (restore("1/3"), restore("3/3"));
    tokio::try_join!(run(&other, &first), run(&other, &third))?;
    ensure!(run(&other, &first).await?["remaining_parts"] == json!([2]) && has_marker().await);
    let restored = run(&other, &restore("2/3")).await?;
    ensure!(restored["digest"] == backup["sum"] && !has_marker().await, "{restored}");
    fails(&other, &first, 4, "the restore is complete").await?;
    other.finish()?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_parts_have_one_cut_even_if_the_first_cut_is_lost() -> anyhow::Result<()> {
    let (cluster, target) = (start(1, 8).await?, tempdir()?);
    let create =
        |part: &str| format!("backup create {} --atomic --part {part}", target.path().display());
    let write_all = async |value: &str| {
        let put = |number| BatchOp {
            key: Some(format!("k{number}")),
            value: Some(value.to_owned()),
            ..BatchOp::new(OpKind::Put)
        };
        cluster.client().txn((0..50).map(put).collect()).await
    };
    let sum_now = async || {
        let line = format!("backup create {}", tempdir()?.path().display());
        anyhow::Ok(run(&cluster, &line).await?["sum"].clone())
    };

    // The first transaction runs between two parts, and the first part has no cut.
    cluster.client().put(b"k0", "0".into(), &PutOptions::default()).await?;
    ensure!(run(&cluster, &create("1/2")).await?["remaining_parts"] == json!([2]));
    fails(&cluster, &create("2/3"), 4, "the job has 2 parts").await?;
    ensure!(backups(target.path()) == 0);
    write_all("1").await?;
    let backup = run(&cluster, &create("2/2")).await?;
    ensure!(backup["cut"] == "atomic" && backup["sum"] == sum_now().await?, "{backup}");

    // The second part reads the cut of the first.
    run(&cluster, &create("1/2")).await?;
    write_all("2").await?;
    ensure!(run(&cluster, &create("2/2")).await?["sum"] == backup["sum"]);

    // A restart drops the cut, so the second worker reads both parts.
    run(&cluster, &create("1/2")).await?;
    write_all("3").await?;
    cluster.node(0).kill()?;
    cluster.restart(0).await?;
    ensure!(run(&cluster, &create("2/2")).await?["sum"] == sum_now().await?);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_part_whose_chunks_were_pruned_is_read_again() -> anyhow::Result<()> {
    let (cluster, target) = (start(1, 4).await?, tempdir()?);
    let path = target.path().display();
    fill(&cluster, "k", 20).await?;
    run(&cluster, &format!("backup create {path} --part 1/2")).await?;
    let pruned = run(&cluster, &format!("backup prune {path} --keep-last 1 --yes")).await?;
    ensure!(pruned["chunks"].as_u64() > Some(0), "{pruned}");
    ensure!(run(&cluster, &format!("backup create {path} --part 2/2")).await?["records"] == 20);
    run(&cluster, &format!("backup verify {path}")).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_listed_as_unfinished_until_a_worker_has_recorded_its_backup() -> anyhow::Result<()>
{
    let (cluster, target) = (start(1, 4).await?, tempdir()?);
    let path = target.path().display();
    let create = |part| format!("backup create {path} --job at_night --part {part}/2");
    let list = format!("backup ls {path}");
    fill(&cluster, "k", 20).await?;
    run(&cluster, &create(1)).await?;
    let jobs = run(&cluster, &list).await?["unfinished_jobs"].take();
    ensure!(jobs[0]["name"] == "at_night" && jobs[0]["remaining_parts"] == json!([2]), "{jobs}");
    let output = kvctl(&cluster, &list.split(' ').collect::<Vec<_>>()).await?;
    ensure!(stderr(&output).contains("job at_night lacks part 2 of 2"), "{output:?}");
    fails(&cluster, &format!("backup verify {path}"), 3, "job at_night lacks part 2 of 2").await?;

    // The last worker dies after writing the manifest.
    let part = job_files(target.path(), ".part.").pop().context("no part")?;
    let contents = std::fs::read(&part)?;
    let backup = run(&cluster, &create(2)).await?;
    std::fs::remove_file(job_files(target.path(), ".done.").pop().context("not done")?)?;
    std::fs::write(part, contents)?;
    ensure!(run(&cluster, &create(2)).await?["sum"] == backup["sum"]);
    run(&cluster, &format!("backup verify {path}")).await?;
    ensure!(run(&cluster, &list).await?["unfinished_jobs"].is_null());

    let attempt = job_files(target.path(), ".attempt.").pop().context("no attempt")?;
    std::fs::write(attempt, "corrupt")?;
    ensure!(run(&cluster, &list).await?["backups"][0]["sum"] == backup["sum"]);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_takes_over_from_one_that_died_while_taking_the_cut() -> anyhow::Result<()> {
    let (cluster, target) = (start(1, 4).await?, tempdir()?);
    let create = |part| format!("backup create {} --part {part}/2", target.path().display());
    fill(&cluster, "k", 20).await?;
    run(&cluster, &create(1)).await?;
    // Leave only what the worker had written before it took the cut.
    job_files(target.path(), ".part.").iter().try_for_each(std::fs::remove_file)?;
    let path = job_files(target.path(), ".attempt.").pop().context("no attempt")?;
    let mut attempt: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    attempt["cut"] = Value::Null;
    std::fs::write(path, attempt.to_string())?;

    ensure!(run(&cluster, &create(2)).await?["remaining_parts"] == json!([1]));
    ensure!(run(&cluster, &create(1)).await?["records"] == 20);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_restore_reads_no_range_again_and_still_compares_all() -> anyhow::Result<()> {
    let (cluster, other, target) = (start(1, 4).await?, start(1, 2).await?, tempdir()?);
    let path = target.path().display();
    fill(&cluster, "k", 100).await?;
    let backup = run(&cluster, &format!("backup create {path}")).await?;
    let name = backup["name"].as_str().context("no name")?;
    let manifest: Value =
        serde_json::from_slice(&std::fs::read(format!("{path}/backups/{name}.json"))?)?;
    let chunk = |range: Option<&Value>| {
        let id = range.and_then(|range| range["chunks"][0]["id"].as_str()).context("no chunk")?;
        anyhow::Ok(format!("{path}/chunks/{}/{id}", &id[..2]))
    };
    let ranges = manifest["ranges"].as_array().context("no ranges")?;
    let (first, last, hidden) =
        (chunk(ranges.first())?, chunk(ranges.last())?, format!("{path}/hidden"));

    // A chunk of the right size passes the check before the restore.
    std::fs::rename(&last, &hidden)?;
    std::fs::File::create(&last)?.set_len(std::fs::metadata(&hidden)?.len())?;
    fails(&other, &format!("restore {path}"), 1, "damaged").await?;
    std::fs::rename(&hidden, &last)?;
    std::fs::remove_file(first)?;
    let restored = run(&other, &format!("restore {path}")).await?;
    ensure!(restored["is_resumed"] == true && restored["digest"] == backup["sum"], "{restored}");
    other.finish()?;
    cluster.finish()
}
