//! The soak: one cluster after another under every kind of fault, with a line of CSV about each.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use integration_tests::linearizability::{RunOptions, run};

/// Runs pieces of a soak, and goes on after one that fails. Under `scripts/own-network` it cuts the network as well.
#[derive(Debug, Parser)]
struct Arguments {
    /// The seed of the first piece; the others count up from it.
    #[arg(long, env = "RINGKV_SEED")]
    seed: u64,
    /// Number of pieces.
    #[arg(long, default_value_t = 72)]
    pieces: u64,
    /// How long faults strike in each at the least.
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
        "seed,seconds,requests,batched_reads,batched_writes,faults,faults_amid_moves,plans,verdict"
    );
    for seed in seed..seed + pieces {
        let options = RunOptions::soak(seed, Duration::from_secs(seconds));
        match run(&RunOptions { batch_clients, ..options }).await {
            Ok(report) => println!(
                "{seed},{},{},{},{},{},{},{},ok",
                report.ran.as_secs(),
                report.requests(),
                report.registers.reads,
                report.registers.writes,
                report.strikes(),
                report.amid_moves,
                report.plans.len()
            ),
            Err(error) => {
                eprintln!("seed {seed}: {error:#}");
                println!("{seed},,,,,,,,failed");
                exit = ExitCode::FAILURE;
            }
        }
    }
    exit
}
