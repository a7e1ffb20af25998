//! Faults at chosen disk calls: the power fails before the N-th sync, or the N-th read, write or
//! sync fails.
//!
//! The tests try a sample of N, or every N with `RINGKV_EVERY_CALL=1`.

mod store;

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use anyhow::{Context, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::history::Outcome;
use integration_tests::ledger::Ledger;
use integration_tests::linearizability::seed_from_environment;
use integration_tests::plans::kvctl_ok;
use integration_tests::power_cut::{Loss, lose_unsynced};
use integration_tests::shim::{Calls, Fault, Shim};
use integration_tests::wait::wait_for;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

/// Set in the child process to the directory of the store that it must use.
const HOME_VARIABLE: &str = "RINGKV_STORE_HOME";
/// The child process's name in the shim.
const NAME: &str = "store";

#[test]
fn a_store_keeps_its_promises_at_whichever_sync_the_power_fails() -> anyhow::Result<()> {
    check_store(&[Fault::Kill], 12)
}

#[test]
fn a_store_keeps_its_promises_whichever_call_fails() -> anyhow::Result<()> {
    check_store(&[Calls::Reads, Calls::Writes, Calls::Syncs].map(Fault::FailOnce), 50)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_survives_power_loss_at_any_sync_of_startup_and_snapshot_install()
-> anyhow::Result<()> {
    const VICTIM: usize = 2;
    let mut random = SmallRng::seed_from_u64(seed_from_environment()?);
    let shim = Shim::build()?;
    let arguments =
        ["--log-truncate-bytes=4KiB", "--log-retain-bytes-max=8KiB"].map(str::to_owned).into();
    let options = ClusterOptions {
        partitions: 1,
        arguments,
        preload: Some(shim.clone()),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options).await?;
    let (node, ledger) = (cluster.node(VICTIM), Ledger::default());
    let mut caller = Caller::new(&cluster.addresses()[..VICTIM]);
    for (faults_fired, after) in fault_points(16, &mut random).enumerate() {
        node.kill()?;
        // Write more than the other nodes retain in their logs, so that the victim needs a
        // snapshot.
        for number in 0..40 {
            let key = format!("{after}-{number}-{}", "k".repeat(1000));
            let version = caller.put_with_retries(key.as_bytes(), number).await?;
            ledger.record(key, number, Outcome::Written(version))?;
        }
        for other in 0..VICTIM {
            wait_for("a truncated log", READY_DEADLINE, async || {
                let info = cluster.info(other).await.map_err(|error| format!("{error:#}"))?;
                (info.log_bytes < 32_000).then_some(()).ok_or(info.log_bytes.to_string())
            })
            .await?;
        }

        shim.arm(&node.name, &node.data_dir, Fault::Kill, after)?;
        node.start()?;
        wait_caught_up_or_dead(&cluster, VICTIM).await?;
        let metrics = cluster.http_get(VICTIM, "/metrics").await;
        let has_fired = shim.disarm(&node.name)?;
        node.kill()?;
        let loss = if random.random() { Loss::Tail } else { Loss::Sectors };
        lose_unsynced(&node.data_dir, loss, &mut random)?;
        cluster.restart(VICTIM).await.with_context(|| format!("{loss:?} after {after} syncs"))?;
        wait_caught_up_or_dead(&cluster, VICTIM).await?;
        node.check_running()?;
        let compared = kvctl_ok(&cluster, &["scrub"]).await?;
        ensure!(compared.contains("identical"), "{loss:?} after {after} syncs: {compared}");
        if !has_fired {
            ensure!(faults_fired > 0, "the power never failed at a sync");
            let metrics = String::from_utf8(metrics?)?;
            let received = |line: &str| {
                line.starts_with("ringkv_snapshot_received_bytes_total") && !line.ends_with(" 0")
            };
            ensure!(
                metrics.lines().any(received),
                "the node received no snapshot, so the test proves nothing"
            );
            println!("it takes at most {after} syncs");
            break;
        }
    }
    ledger.check_through(&cluster.addresses(), VICTIM).await?;
    cluster.finish()
}

/// Waits until a node has caught up with node 0's applied index, or has exited.
async fn wait_caught_up_or_dead(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let applied = async |node| {
        let info = cluster.info(node).await.map_err(|error| format!("{error:#}"))?;
        Ok::<_, String>(info.replicas.unwrap_or_default().first().map(|it| it.applied_index))
    };
    wait_for("the node to catch up", READY_DEADLINE, async || {
        if cluster.node(node).check_running().is_err() {
            return Ok(());
        }
        let (own, other) = (applied(node).await?, applied(0).await?);
        if own >= other { Ok(()) } else { Err(format!("{own:?} of {other:?}")) }
    })
    .await
}

/// Returns the call counts after which to inject a fault: every `one_in`-th, or all with
/// `RINGKV_EVERY_CALL`.
fn fault_points(one_in: u32, random: &mut SmallRng) -> impl Iterator<Item = u32> + use<> {
    let step = if std::env::var_os("RINGKV_EVERY_CALL").is_some() { 1 } else { one_in };
    (random.random_range(0..step)..).step_by(step as usize)
}

/// The shim can only be loaded into a new process, so the test re-executes itself to run the store
/// workload.
fn check_store(faults: &[Fault], one_in: u32) -> anyhow::Result<()> {
    if let Some(home) = std::env::var_os(HOME_VARIABLE) {
        store::run(home.as_ref());
    }
    let mut random = SmallRng::seed_from_u64(seed_from_environment()?);
    let shim = Shim::build()?;
    let mut failures = Vec::new();
    for &fault in faults {
        for after in fault_points(one_in, &mut random) {
            match inject_fault(&shim, fault, after, &mut random) {
                Ok(true) => {}
                Ok(false) => {
                    ensure!(after >= one_in, "{fault:?} rarely fires, so the test proves nothing");
                    println!("{fault:?}: there are at most {after} calls");
                    break;
                }
                Err(error) => failures.push(format!("{fault:?} after {after} calls: {error:#}")),
            }
            ensure!(failures.len() < 100, "{}", failures.join("\n"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs up to two processes in turn on a new store until the fault fires, then a third process that
/// checks the store. Returns whether the fault fired.
fn inject_fault(
    shim: &Shim,
    fault: Fault,
    after: u32,
    random: &mut SmallRng,
) -> anyhow::Result<bool> {
    let home = tempfile::Builder::new().prefix("ringkv-store-").tempdir()?;
    let disk = home.path().join(store::DISK);
    fs::create_dir(&disk)?;
    let mut process = Command::new(std::env::current_exe()?);
    process
        .args([
            "--exact",
            "--nocapture",
            std::thread::current().name().context("the test thread has no name")?,
        ])
        .env(HOME_VARIABLE, home.path())
        .envs(shim.environment(NAME)?);
    shim.arm(NAME, &disk, fault, after)?;
    let mut output = process.output()?;
    if output.status.success() {
        output = process.output()?;
    }
    let has_fired = shim.disarm(NAME)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_expected = match fault {
        Fault::Kill => output.status.signal() == Some(Signal::KILL.as_raw()),
        Fault::NoSpace | Fault::Hang(_) => false,
        Fault::FailOnce(_) | Fault::FailFromThenOn(_) => {
            output.status.code() == Some(storage::EXIT_STORE_FAILED)
                && stderr.contains("Input/output error")
                && !stderr.contains("damaged")
                && !stderr.contains("room")
        }
    };
    ensure!(
        output.status.success() || has_fired && is_expected,
        "{}: {}",
        output.status,
        stderr.trim()
    );
    if fault == Fault::Kill {
        let loss = if random.random_ratio(1, 4) { Loss::Tail } else { Loss::Sectors };
        lose_unsynced(&disk, loss, random)?;
    }
    let output = process.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "at the next start, {}: {}", output.status, stderr.trim());
    Ok(has_fired)
}
