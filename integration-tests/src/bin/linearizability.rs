//! The long linearizability run: `linearizability --seed N --operations 20000`.

use clap::Parser;
use integration_tests::linearizability::{RunOptions, run};
use integration_tests::nemesis::{Cut, Fault};

/// Runs clients and faults against a cluster of real processes and checks what the clients saw.
#[derive(Debug, Parser)]
struct Arguments {
    /// Where all choices come from.
    #[arg(long, env = "RINGKV_SEED")]
    seed: u64,
    /// Operations to reach; further ones follow until there were enough faults.
    #[arg(long, default_value_t = 20_000)]
    operations: usize,
    /// Lets nodes join, drain and be given up meanwhile.
    #[arg(long)]
    plans: bool,
    /// Cuts the network instead of pausing processes; see `scripts/cuts`.
    #[arg(long)]
    cuts: bool,
    /// Runs the containers of `docker-compose.yml`.
    #[arg(long, requires = "cuts")]
    compose: bool,
    /// How often each kind of fault strikes at the least.
    #[arg(long, default_value_t = 6)]
    rounds: usize,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    println!("RINGKV_SEED={}", arguments.seed);
    let mut options = RunOptions::full(arguments.seed, arguments.operations);
    if arguments.cuts {
        // Packets cost more where they pass a switch.
        options.pace *= 4;
        options.batch_clients = 1;
        options.kinds = Cut::ALL.map(Fault::Network).to_vec();
        options.kinds.push(Fault::PowerOff);
    }
    options.faults_per_plan = arguments.plans.then_some(2);
    options.uses_compose = arguments.compose;
    options.faults_min = arguments.rounds * options.kinds.len();
    let report = run(&options).await?;
    println!("seed {}: linearizable\n{report:#?}", arguments.seed);
    Ok(())
}
