//! Grows a cluster of 120 real nodes to 121, then kills and restarts a zone:
//! `fleet --nodes 120 --partitions 4096`.

use clap::Parser;
use integration_tests::fleet::{Options, run};
use integration_tests::wait::until_interrupted;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    until_interrupted(Box::pin(run(&Options::parse()))).await
}
