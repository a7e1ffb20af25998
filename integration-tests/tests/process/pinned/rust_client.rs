//! The Rust programs in the last release's manual still compile and run.

use anyhow::anyhow;
use integration_tests::cluster::{Cluster, ClusterOptions};

#[rustfmt::skip]
#[path = "../../../fixtures/268dc24/names.rs"]
#[allow(dead_code)] // Nothing in it is called.
#[allow(clippy::useless_conversion)] // That manual converts operations with `into`.
mod names;

#[rustfmt::skip]
#[path = "../../../fixtures/268dc24/tour.rs"]
#[allow(dead_code)] // The file has a `main` function.
mod tour;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_of_the_last_release_pass() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let node = format!("http://{}", cluster.node(0).client_address());
    tour::run(&node).await.map_err(|error| anyhow!("{error}"))?;
    cluster.finish()
}
