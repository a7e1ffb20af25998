//! Client histories are linearizable under faults.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::find_binary;
use integration_tests::linearizability::{RunOptions, run, seed_from_environment};
use integration_tests::nemesis::Fault;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_keys_stay_linearizable_while_processes_die_and_hang() -> anyhow::Result<()> {
    let report = run(&RunOptions::small(seed_from_environment()?)).await?;
    println!("{report:#?}");
    ensure!(report.late_reads > 0, "no read was waiting for a node that was resumed");
    ensure!(report.follower_reads > 0, "no follower served a read");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_keys_stay_linearizable_while_three_nodes_join_and_leave() -> anyhow::Result<()> {
    let report = run(&RunOptions::with_plans(seed_from_environment()?)).await?;
    println!("{report:#?}");
    ensure!(report.plans.len() >= 2, "only {} plans reached the serving phase", report.plans.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_libraries_stay_linearizable_through_short_freezes() -> anyhow::Result<()> {
    check_libraries(&[1, 8], &[3]).await
}

/// The longest freeze outlasts the idempotency window of a minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_libraries_stay_linearizable_through_long_freezes() -> anyhow::Result<()> {
    check_libraries(&[3, 70], &[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_libraries_stay_linearizable_through_long_freezes_with_stopped_clocks()
-> anyhow::Result<()> {
    check_libraries(&[], &[1, 8, 70]).await
}

async fn check_libraries(running: &[u64], stopped: &[u64]) -> anyhow::Result<()> {
    let report =
        run(&RunOptions::with_libraries(seed_from_environment()?, running, stopped)).await?;
    println!("{report:#?}");

    let longest_write = report.libraries.values().map(|usage| usage.longest_write).max();
    ensure!(longest_write > Some(Duration::from_millis(1500)), "no client has given up an attempt");
    ensure!(report.late_reads > 0, "no read was waiting for a node that was resumed");
    Ok(())
}

/// Switches nodes between the current binary and an earlier one, beside other faults.
pub(crate) async fn check_version_changes(previous: PathBuf) -> anyhow::Result<()> {
    let kinds = vec![Fault::ChangeVersion, Fault::KillLeader, Fault::PauseLeader, Fault::Transfer];
    let options = RunOptions {
        binary: Some(previous),
        faults_min: 4 * kinds.len(),
        kinds,
        unknown_min: 20,
        ..RunOptions::small(seed_from_environment()?)
    };
    println!("{:#?}", run(&options).await?);
    Ok(())
}

/// The checker is only useful if it detects a store that is incorrect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_reads_that_no_majority_has_confirmed_are_detected() -> anyhow::Result<()> {
    check_detected(
        "reads-unconfirmed",
        RunOptions {
            is_legacy: true,
            kinds: vec![Fault::PauseLeader],
            faults_min: 5,
            operations_min: 1000,
            ..RunOptions::small(seed_from_environment()?)
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_reads_from_followers_that_do_not_query_their_leader_are_detected()
-> anyhow::Result<()> {
    check_detected(
        "follower-unasked",
        RunOptions {
            kinds: vec![],
            faults_min: 0,
            operations_min: 5000,
            ..RunOptions::small(seed_from_environment()?)
        },
    )
    .await
}

/// Runs nodes with a deliberate fault, and checks that a violation is detected.
async fn check_detected(fault: &str, options: RunOptions) -> anyhow::Result<()> {
    let options = RunOptions {
        binary: Some(find_binary("kvnode-faults", "KVNODE_FAULTS")?),
        arguments: vec!["--fault".to_owned(), fault.to_owned()],
        is_violation_expected: true,
        unknown_min: 0,
        ..options
    };
    match run(&options).await {
        Ok(report) => anyhow::bail!("the checker missed {fault}: {report:#?}"),
        Err(error) => {
            let message = format!("{error:#}");
            println!("noticed: {message}");
            // A search that times out also finds no linearization, but proves nothing.
            let is_violation =
                message.contains("no order of the operations") || message.contains("was known");
            ensure!(is_violation, "the run failed for another reason: {message}");
            Ok(())
        }
    }
}
