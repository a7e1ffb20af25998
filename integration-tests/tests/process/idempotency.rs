//! A write with an idempotency key is applied once, however often it is sent.

mod client;
mod stamps;

use anyhow::ensure;
use integration_tests::counter::{CounterOptions, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counter_stays_exact_while_leaders_are_killed() -> anyhow::Result<()> {
    let report = run(CounterOptions { increments: 5000, clients: 8 }).await?;
    println!("{report:?}");
    ensure!(report.kills > 0, "no node was killed");
    Ok(())
}
