//! The damage campaign: causes a sequence of disk faults on one cluster, and checks that the cluster
//! serves no wrong value and heals after each fault. Mounting the nodes' volumes needs root.
//!
//! Invariants:
//! - A fault begins only after the previous fault has healed. The first failure ends the sequence.
//! - Every key keeps an intact copy, except in a discard.
//! - The harness restarts processes as a supervisor would, and starts scrubs. Its only repair is the
//!   discard that `kvctl status` advises.
//!
//! Reading order: `sequence`; [`files`] and `manifest`; `oracle` and `workload`; `volume`, `backups`
//! and `testbed`; then `file_faults`, `volume_faults` and `discard`, which cause the faults, and
//! `supervisor` and `healing`, which observe their effects.

mod backups;
mod discard;
mod file_faults;
pub mod files;
mod healing;
mod manifest;
mod oracle;
mod sequence;
mod supervisor;
mod testbed;
mod volume;
mod volume_faults;
mod workload;

use std::time::Instant;

use anyhow::{Context, anyhow};
use rand::SeedableRng;
use rand::rngs::SmallRng;

pub use sequence::{Damage, FileKind, Sequence};

use self::healing::Observer;
use self::oracle::WrongValue;
use self::sequence::{Fault, Scenario};
use self::supervisor::Supervisor;
use self::testbed::Testbed;
use self::workload::Workload;

/// Runs a sequence on a new cluster. Prints a line for each fault, and a summary.
pub async fn run(sequence: &Sequence) -> anyhow::Result<()> {
    let faults = sequence.choose_faults()?;
    let started = Instant::now();
    let mut testbed = Box::pin(Testbed::start(sequence.heal_deadline())).await?;
    let mut workload = Workload::new(Purpose::Workload.rng(sequence.seed));

    let mut result = Box::pin(run_faults(&mut testbed, &mut workload, &faults)).await;
    if let Err(error) = result {
        result = Err(Box::pin(explain(&testbed, &mut workload, error)).await);
    }

    let verdict = match &result {
        Ok(()) => "all faults healed, and the backup and the mirror match",
        Err(error) if error.is::<WrongValue>() => "WRONG VALUE",
        Err(_) => "FAILED",
    };
    println!("{sequence}: {verdict} ({:.0?})", started.elapsed());

    if result.is_err() && sequence.keep {
        println!("data and logs are kept in {}", testbed.keep()?.display());
    } else {
        testbed.discard();
    }
    result.map_err(|error| anyhow!("{error:#}\nrepeat it with: make damage DAMAGE='{sequence}'"))
}

async fn run_faults(
    testbed: &mut Testbed,
    workload: &mut Workload,
    faults: &[Fault],
) -> anyhow::Result<()> {
    testbed.write(workload, 100).await?;
    testbed.compact(&testbed::ALL_NODES).await?;

    for (number, fault) in (1..).zip(faults) {
        let name = format!("fault {number} of {}, {fault}", faults.len());
        testbed.cluster.annotate_logs(&name)?;

        let started = Instant::now();
        let result = Box::pin(run_fault(testbed, workload, fault)).await;
        let verdict = if result.is_ok() { "healed" } else { "FAILED" };
        let notes = testbed.take_notes().join("; ");
        println!("{name}: {verdict} ({:.1?}; {notes})", started.elapsed());
        result.context(name)?;
    }

    let supervisor = Supervisor::new(testbed);
    let mut observer = Observer::new(testbed, &supervisor, workload);
    Box::pin(observer.restart_and_check()).await.context("after the last restart")?;
    testbed.backups.check(workload).await
}

async fn run_fault(
    testbed: &mut Testbed,
    workload: &mut Workload,
    fault: &Fault,
) -> anyhow::Result<()> {
    testbed.backups.restart_stopped()?;
    testbed.backdate_replaced_stores()?;
    workload.expire_pending();

    match fault.scenario {
        Scenario::One | Scenario::Lagging | Scenario::Join | Scenario::All => {
            file_faults::damage_stopped_nodes(testbed, workload, fault).await?;
        }
        Scenario::Discard => discard::lose_keys(testbed, workload, fault).await?,
        Scenario::LowDisk => volume_faults::damage_low_disk(testbed, workload, fault).await?,
        Scenario::FullDisk => volume_faults::fill_disk(testbed, workload, fault).await?,
        Scenario::LateMount => volume_faults::mount_late(testbed).await?,
        Scenario::WrongMount => volume_faults::mount_wrong_volume(testbed, fault).await?,
        Scenario::LostVolume => volume_faults::lose_volume(testbed, fault)?,
        Scenario::MissingVolume => volume_faults::start_without_volume(testbed, fault).await?,
    }

    let mut supervisor = Supervisor::new(testbed);
    supervisor.may_lose_last_writes =
        fault.is_killed && fault.defect.is_some_and(|defect| defect.file == FileKind::Wal);
    Box::pin(Observer::new(testbed, &supervisor, workload).heal(fault)).await?;
    testbed.drain_joined_node().await
}

/// Adds the cluster's state to an error, or returns a wrong value that the cluster serves.
async fn explain(
    testbed: &Testbed,
    workload: &mut Workload,
    error: anyhow::Error,
) -> anyhow::Error {
    if error.is::<WrongValue>() {
        return error;
    }
    let supervisor = Supervisor::new(testbed);
    let mut observer = Observer::new(testbed, &supervisor, workload);
    match supervisor.during(Box::pin(observer.diagnose())).await {
        Ok(diagnosis) => anyhow!("{error:#}\n{diagnosis}"),
        Err(found) => found.context(format!("{error:#}")),
    }
}

/// What random numbers are drawn for. Each purpose has its own generator, so that the outcome of a
/// write does not change the other choices.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Sequence,
    Workload,
    Fault,
}

impl Purpose {
    fn rng(self, seed: u64) -> SmallRng {
        SmallRng::seed_from_u64(xxhash_rust::xxh3::xxh3_64_with_seed(&[self as u8], seed))
    }
}

#[cfg(test)]
mod tests;
