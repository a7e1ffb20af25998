//! Increments a counter under faults: `counter --increments 100000`.

use clap::Parser;
use integration_tests::counter::{CounterOptions, run};

/// Increments a counter of a local cluster while its leaders are killed and paused.
#[derive(Debug, Parser)]
struct Arguments {
    /// Total number of increments.
    #[arg(long, default_value_t = 100_000)]
    increments: u64,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 32)]
    clients: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { increments, clients } = Arguments::parse();
    println!("{:#?}", run(CounterOptions { increments, clients }).await?);
    Ok(())
}
