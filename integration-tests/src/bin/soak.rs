//! The soak test: runs one cluster after another under every kind of fault, and prints a CSV line
//! for each.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use integration_tests::linearizability::{RunOptions, run};

/// Runs a soak test as a series of runs, and continues after a failed run. Under
/// `scripts/own-network` it also injects network faults.
#[derive(Debug, Parser)]
struct Arguments {
    /// Seed of the first run. Each further run adds 1.
    #[arg(long, env = "RINGKV_SEED")]
    seed: u64,
    /// Number of runs.
    #[arg(long, default_value_t = 72)]
    pieces: u64,
    /// Minimum duration of fault injection in each run.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Clients that send batches, each with up to 2,000 operations a second.
    #[arg(long, default_value_t = 6)]
    batch_clients: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Arguments { seed, pieces, seconds, batch_clients } = Arguments::parse();
    let mut exit = ExitCode::SUCCESS;
    println!(
        "seed,seconds,requests,batched_reads,batched_writes,transactions,faults,\
         faults_amid_moves,plans,verdict"
    );
    for seed in seed..seed + pieces {
        let options = RunOptions::soak(seed, Duration::from_secs(seconds));
        match run(&RunOptions { batch_clients, ..options }).await {
            Ok(report) => println!(
                "{seed},{},{},{},{},{},{},{},{},ok",
                report.load_duration.as_secs(),
                report.requests(),
                report.registers.reads,
                report.registers.writes,
                report.transactions.committed(),
                report.fault_count(),
                report.faults_during_moves,
                report.plans.len()
            ),
            Err(error) => {
                eprintln!("seed {seed}: {error:#}");
                println!("{seed},,,,,,,,,failed");
                exit = ExitCode::FAILURE;
            }
        }
    }
    exit
}
