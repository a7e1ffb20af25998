//! Transactions, atomic batches and single-key requests together are strictly serializable under
//! faults.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, find_binary};
use integration_tests::history::RunClock;
use integration_tests::hot_keys::HotKeys;
use integration_tests::linearizability::{RunOptions, run, seed_from_environment};
use integration_tests::list_append::{VIOLATION, Workload, WorkloadOptions};
use integration_tests::nemesis::{Fault, Nemesis};
use integration_tests::network::Links;
use integration_tests::wait::{hold, wait_for};
use rand::SeedableRng;
use rand::rngs::SmallRng;

/// How long a contended workload runs before its history is checked.
const ROUND: Duration = Duration::from_millis(500);
/// Timeout for a deliberate fault to cause an anomaly.
const DETECTION_DEADLINE: Duration = Duration::from_secs(60);
/// The time without a fault in which the clients commit transactions that the next fault can lose.
const BETWEEN_FAULTS: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_ignore_locks_are_detected() -> anyhow::Result<()> {
    check_detected("locks-ignored").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_do_not_lock_the_keys_that_they_read_are_detected() -> anyhow::Result<()>
{
    check_detected("read-keys-unlocked").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_transactions_without_a_second_pass_are_detected() -> anyhow::Result<()> {
    check_detected("reads-unvalidated").await
}

/// Runs nodes with a deliberate fault until the checker finds an anomaly.
async fn check_detected(fault: &str) -> anyhow::Result<()> {
    let mut seed = seed_from_environment()?;
    let cluster = Cluster::start(ClusterOptions {
        binary: Some(find_binary("kvnode-faults", "KVNODE_FAULTS")?),
        arguments: vec!["--fault".to_owned(), fault.to_owned()],
        partitions: 4,
        ..ClusterOptions::default()
    })
    .await?;
    let error = wait_for(&format!("an anomaly from {fault}"), DETECTION_DEADLINE, async || {
        seed += 1;
        let workload = Workload::start(&cluster, WorkloadOptions::contended(seed));
        hold(ROUND).await;
        match workload.stop_and_check(&cluster).await {
            Ok(verdict) => Err(format!("{verdict:?}")),
            // On a busy machine, a round may commit nothing.
            Err(error) if error.to_string().contains("empty-transaction-graph") => {
                Err(error.to_string())
            }
            Err(error) => Ok(format!("{error:#}")),
        }
    })
    .await?;
    println!("noticed: {error}");
    ensure!(error.starts_with(VIOLATION), "the run failed for another reason: {error}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_stay_strictly_serializable_under_kills_pauses_and_cut_links() -> anyhow::Result<()> {
    let seed = seed_from_environment()?;
    let options = ClusterOptions { partitions: 8, is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_without_bootstrap(options).await?;
    let links = Links::bootstrap(&mut cluster).await?;
    let kinds = vec![Fault::KillLeader, Fault::PauseBriefly, Fault::CutLinks];
    let mut nemesis =
        Nemesis::new(&cluster, kinds.clone(), SmallRng::seed_from_u64(seed)).with_links(&links);

    // The load that detects the deliberate faults must find nothing here. It also meets one fault.
    let mut contended = Some(Workload::start(&cluster, WorkloadOptions::contended(seed + 1)));
    let paced = Workload::start(&cluster, WorkloadOptions::paced(seed));
    hold(ROUND).await;
    for _ in &kinds {
        nemesis.inject_next(&HotKeys::default(), RunClock::start()).await?;
        hold(BETWEEN_FAULTS).await;
        if let Some(contended) = contended.take() {
            println!("contended: {:?}", contended.stop_and_check(&cluster).await?);
        }
    }
    println!("paced: {:?}", paced.finish(&cluster).await?);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_stay_strictly_serializable_through_power_cuts_and_no_decision_remains()
-> anyhow::Result<()> {
    let seed = seed_from_environment()?;
    let report = run(&RunOptions {
        transactions: Some(WorkloadOptions {
            waits_for_decisions: true,
            ..WorkloadOptions::paced(seed)
        }),
        faults_min: Fault::ALL.len(),
        ..mostly_transactions(seed)
    })
    .await?;
    println!("{report:#?}");
    ensure!(report.transactions.unknown > 0, "no fault has interrupted a transaction");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_stay_strictly_serializable_through_joins_a_drain_a_rollback_and_a_repair()
-> anyhow::Result<()> {
    let report = run(&RunOptions {
        kinds: vec![Fault::Kill, Fault::KillLeader, Fault::PowerOff],
        // A join precedes each of the other three plans.
        faults_min: 6,
        faults_per_plan: Some(1),
        deadline: Duration::from_secs(480),
        ..mostly_transactions(seed_from_environment()?)
    })
    .await?;
    println!("{report:#?}");
    for change in ["Join", "Drain", "Rollback", "Loss"] {
        ensure!(report.plans.iter().any(|plan| plan.contains(change)), "no plan is a {change}");
    }
    Ok(())
}

/// Returns the options of a run with few other clients, which ends after its faults.
fn mostly_transactions(seed: u64) -> RunOptions {
    RunOptions {
        transactions: Some(WorkloadOptions::paced(seed)),
        clients: 2,
        pace: Duration::from_millis(150),
        operations_min: 0,
        unknown_min: 0,
        ..RunOptions::small(seed)
    }
}
