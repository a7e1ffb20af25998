//! Damages the files of stopped nodes: `damage --seed 1 --trials 100`, or
//! `damage --seed 1 --file wal,manifest --keep`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use integration_tests::damage::{Filter, Report, Summary, Trial, run_with_report};
use integration_tests::wait::until_interrupted;

/// Damages files in local clusters, and checks that they serve no wrong value and heal without an
/// operator. KVNODE and KVCTL name the binaries.
#[derive(Debug, Parser)]
struct Arguments {
    /// Seed of the first trial. Each further trial takes the next number.
    #[arg(long, env = "RINGKV_SEED")]
    seed: u64,
    /// Number of trials.
    #[arg(long, default_value_t = 100)]
    trials: u64,
    #[command(flatten)]
    filter: Filter,
    /// Time that a cluster has to heal.
    #[arg(long, default_value_t = Trial::HEAL_DEADLINE.as_secs())]
    heal_seconds: u64,
    /// Keep the data directories and logs of trials that do not heal.
    #[arg(long)]
    keep: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    match until_interrupted(run_campaign(Arguments::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("damage: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run_campaign(arguments: Arguments) -> anyhow::Result<()> {
    let mut summary = Summary::default();

    for number in 0..arguments.trials {
        let trial = Trial::choose(arguments.seed.wrapping_add(number), &arguments.filter);
        let mut trial = trial.context("the filters leave no trial that keeps every key intact")?;
        trial.heal_deadline = Duration::from_secs(arguments.heal_seconds);
        trial.keeps_failure = arguments.keep;

        let started = Instant::now();
        let report = run_with_report(trial).await;
        print_report(&trial, &report, started.elapsed());
        summary.record(&trial, &report.verdict);
    }

    println!("\n{summary}");
    ensure!(summary.has_passed(), "the campaign has failed");
    Ok(())
}

/// Prints a line for the trial, and indents the details of a failure below it.
fn print_report(trial: &Trial, report: &Report, elapsed: Duration) {
    let verdict = report.verdict.to_string();
    let mut lines = verdict.lines();
    let headline = lines.next().unwrap_or_default();
    println!("{trial}: {headline} ({elapsed:.1?}; {})", report.faults.join("; "));

    for line in lines {
        println!("    {line}");
    }
    if let Some(directory) = &report.directory {
        println!("    data and logs are kept in {}", directory.display());
    }
}
