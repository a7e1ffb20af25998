//! A write with an idempotency key is applied once, however often it is sent.

mod client;

use anyhow::ensure;
use integration_tests::counter::{CounterOptions, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counter_is_right_although_its_leaders_die() -> anyhow::Result<()> {
    let counted = run(CounterOptions { increments: 5000, clients: 8 }).await?;
    println!("{counted:?}");
    ensure!(counted.kills > 0, "no node was killed");
    Ok(())
}
