//! A share of the damage campaign, which `RINGKV_SEED` chooses. `make damage` runs more trials.

use anyhow::{Context, ensure};
use integration_tests::damage::{Filter, Scenario, Trial, run};
use integration_tests::linearizability::seed_from_environment;

async fn check_heals(scenarios: &[Scenario]) -> anyhow::Result<()> {
    let filter = Filter { scenarios: scenarios.to_vec(), ..Filter::default() };
    let trial = Trial::choose(seed_from_environment()?, &filter).context("there is no trial")?;

    let verdict = run(Trial { keeps_failure: true, ..trial }).await;
    ensure!(verdict.is_healed(), "{verdict}\nrepeat it with: make damage DAMAGE='{trial}'");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_damaged_node_heals_without_an_operator() -> anyhow::Result<()> {
    check_heals(&[Scenario::One, Scenario::Lagging, Scenario::Join]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_that_are_damaged_at_different_keys_lose_no_key() -> anyhow::Result<()> {
    check_heals(&[Scenario::All]).await
}
