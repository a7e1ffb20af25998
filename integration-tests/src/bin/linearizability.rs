//! The long linearizability run: `linearizability --seed N --operations 20000`.

use clap::Parser;
use integration_tests::linearizability::{RunOptions, run};
use integration_tests::list_append::WorkloadOptions;
use integration_tests::nemesis::{Fault, NetworkFault};

/// Runs clients and faults against a cluster of real processes, and checks the history for
/// linearizability.
#[derive(Debug, Parser)]
struct Arguments {
    /// Seed for all random choices.
    #[arg(long, env = "RINGKV_SEED")]
    seed: u64,
    /// Minimum number of operations. The run continues until it has also injected enough faults.
    #[arg(long, default_value_t = 20_000)]
    operations: usize,
    /// Join, drain and evict nodes during the run.
    #[arg(long)]
    plans: bool,
    /// Also run transactions, and check them for strict serializability.
    #[arg(long)]
    transactions: bool,
    /// Use the Rust and Python clients and redis-py, directly and behind proxies, and freeze nodes for up
    /// to 70 s, with running and with stopped clocks.
    #[arg(long, conflicts_with_all = ["plans", "transactions", "cuts"])]
    libraries: bool,
    /// Inject network faults instead of pausing processes; see `scripts/cuts`.
    #[arg(long)]
    cuts: bool,
    /// Use the containers of `docker-compose.yml`.
    #[arg(long, requires = "cuts")]
    compose: bool,
    /// Minimum number of times that each kind of fault is injected.
    #[arg(long, default_value_t = 6)]
    rounds: usize,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    println!("RINGKV_SEED={}", arguments.seed);
    let mut options = RunOptions::full(arguments.seed, arguments.operations);
    if arguments.libraries {
        let seconds = [1, 2, 4, 8, 20, 70];
        options = RunOptions::with_libraries(arguments.seed, &seconds, &seconds);
    }
    if arguments.cuts {
        // Lower the load, because packets cost more CPU time when they pass through the virtual
        // switch.
        options.pace *= 4;
        options.batch_clients = 1;
        options.kinds = NetworkFault::ALL.map(Fault::Network).to_vec();
        options.kinds.push(Fault::PowerOff);
    }
    options.faults_per_plan = arguments.plans.then_some(2);
    options.transactions = arguments.transactions.then(|| WorkloadOptions::paced(arguments.seed));
    options.uses_compose = arguments.compose;
    options.faults_min = arguments.rounds * options.kinds.len();
    let report = run(&options).await?;
    println!("seed {}: linearizable\n{report:#?}", arguments.seed);
    Ok(())
}
