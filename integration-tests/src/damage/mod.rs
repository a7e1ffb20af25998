//! The damage campaign: damages files of stopped nodes, and checks that the cluster serves no wrong
//! value and heals without an operator.
//!
//! Invariants:
//! - Every trial has a cluster of its own.
//! - Every key keeps an intact copy.
//! - The harness restarts nodes as a supervisor would, and starts scrubs. It repairs nothing.
//!
//! Reading order: `trial` and `verdict`; [`files`] and `manifest`; `oracle` and `workload`; then
//! `scenario`, which causes the damage, and `supervisor` and `healing`, which observe its effects.

pub mod files;
mod healing;
mod manifest;
mod oracle;
mod scenario;
mod supervisor;
mod trial;
mod verdict;
mod workload;

use std::path::PathBuf;

use rand::SeedableRng;
use rand::rngs::SmallRng;

pub use trial::{Damage, FileKind, Filter, Scenario, Trial};
pub use verdict::{Diagnosis, Summary, Verdict};

use self::oracle::WrongValue;
use self::scenario::Setup;
use self::workload::Workload;

/// A trial's verdict, with what you need to investigate it.
#[derive(Clone, Debug)]
pub struct Report {
    pub verdict: Verdict,
    /// What was done to the nodes, in order.
    pub faults: Vec<String>,
    /// The nodes' data and logs, if they were [kept](Trial::keeps_failure).
    pub directory: Option<PathBuf>,
}

/// Runs a trial and returns its verdict. Prints the faults, and the directory if it is kept.
pub async fn run(trial: Trial) -> Verdict {
    let report = run_with_report(trial).await;
    println!("{trial}: {}", report.faults.join("; "));
    if let Some(directory) = &report.directory {
        println!("data and logs are kept in {}", directory.display());
    }
    report.verdict
}

/// Runs a trial.
pub async fn run_with_report(trial: Trial) -> Report {
    let mut setup = match Box::pin(Setup::start(trial)).await {
        Ok(setup) => setup,
        Err(error) => {
            return Report { verdict: verdict_of(error), faults: Vec::new(), directory: None };
        }
    };
    let verdict = Box::pin(damage_and_observe(&mut setup)).await.unwrap_or_else(verdict_of);

    let directory = if trial.keeps_failure && !verdict.is_healed() {
        Some(setup.cluster.keep())
    } else {
        setup.cluster.discard();
        None
    };
    Report { verdict, faults: setup.faults, directory }
}

async fn damage_and_observe(setup: &mut Setup) -> anyhow::Result<Verdict> {
    let mut workload = Workload::new(Purpose::Workload.rng(setup.trial.seed));
    setup.write_history(&mut workload).await?;
    setup.cause_damage(&mut workload).await?;
    healing::observe(setup, &mut workload).await
}

fn verdict_of(error: anyhow::Error) -> Verdict {
    match error.downcast::<WrongValue>() {
        Ok(WrongValue(detail)) => Verdict::WrongValue(detail),
        Err(error) => Verdict::Inconclusive(format!("{error:#}")),
    }
}

/// What random numbers are drawn for. Each purpose has its own generator, so that neither a filter
/// nor the outcome of a write changes the other choices.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Combination,
    Workload,
    Faults,
}

impl Purpose {
    fn rng(self, seed: u64) -> SmallRng {
        SmallRng::seed_from_u64(xxhash_rust::xxh3::xxh3_64_with_seed(&[self as u8], seed))
    }
}

#[cfg(test)]
mod tests;
