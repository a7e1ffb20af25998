//! Runs sequences of disk faults: `damage --seed 1 --sequences 10`, or
//! `damage --seed 1 --file wal,manifest --keep`.

use std::process::ExitCode;

use anyhow::ensure;
use clap::Parser;
use integration_tests::damage::{Sequence, run};
use integration_tests::wait::until_interrupted;

/// Causes disk faults in local clusters, and checks that they serve no wrong value and heal after
/// each fault. Needs root. KVNODE and KVCTL name the binaries.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of sequences. Each has a new cluster, and the next seed.
    #[arg(long, default_value_t = 1)]
    sequences: u64,
    #[command(flatten)]
    sequence: Sequence,
}

#[tokio::main]
async fn main() -> ExitCode {
    match until_interrupted(Box::pin(run_campaign(Arguments::parse()))).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("damage: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run_campaign(Arguments { sequences, mut sequence }: Arguments) -> anyhow::Result<()> {
    let mut failed_seeds = Vec::new();
    for _ in 0..sequences {
        if let Err(error) = Box::pin(run(&sequence)).await {
            println!("{error:#}");
            failed_seeds.push(sequence.seed);
        }
        println!();
        sequence.seed = sequence.seed.wrapping_add(1);
    }

    ensure!(failed_seeds.is_empty(), "of {sequences} sequences, the seeds {failed_seeds:?} failed");
    println!("all {sequences} sequences passed");
    Ok(())
}
