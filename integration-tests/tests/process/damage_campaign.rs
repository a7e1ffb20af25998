//! A short sequence of the damage campaign, which `RINGKV_SEED` chooses. `RINGKV_DAMAGE` adds
//! arguments of `make damage`, such as `--faults 20`.

use clap::Parser;
use integration_tests::damage::{Sequence, run};
use integration_tests::linearizability::seed_from_environment;
use integration_tests::wait::until_interrupted;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_heals_after_each_fault_of_a_sequence() -> anyhow::Result<()> {
    let seed = seed_from_environment()?;
    let extra = std::env::var("RINGKV_DAMAGE").unwrap_or_default();
    let arguments = format!("damage --seed {seed} --faults 2 --keep {extra}");
    let sequence = Sequence::try_parse_from(arguments.split_whitespace())?;

    until_interrupted(Box::pin(run(&sequence))).await
}
