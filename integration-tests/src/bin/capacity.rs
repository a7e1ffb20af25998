//! Clusters with more data than memory: `capacity --case outage --gibibytes 4 --memory-mebibytes
//! 1024`.

use clap::Parser;
use integration_tests::capacity::{Options, run};
use integration_tests::wait::until_interrupted;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    until_interrupted(Box::pin(run(&Options::parse()))).await
}
