//! The clock shim, which shifts and stops the clocks of nodes.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, Node};
use integration_tests::shim::Shim;
use integration_tests::wait::hold;
use integration_tests::wire::{Exchange, Request, Wire};
pub use test_faults::clock::{Clock, now_ms};

/// TTLs follow `CLOCK_BOOTTIME`, which nodes read through the vDSO.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ttl_outlasts_a_pause_only_if_the_clocks_stop() -> anyhow::Result<()> {
    const PAUSE: Duration = Duration::from_millis(2100);
    let preload = Some(Shim::build()?);
    let options =
        ClusterOptions { partitions: 4, has_own_clocks: true, preload, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let mut wire = Wire::new(cluster.node(0).client_address());
    let mut status_of = async |request| match wire.exchange(&request, 5 * PAUSE).await {
        Exchange::Responded(reply) => Ok(reply.status),
        Exchange::NotSent(reason) | Exchange::Lost(reason) => Err(anyhow::anyhow!(reason)),
    };
    ensure!(status_of(Request::new("PUT", "/v1/kv/key?ttl=2")).await? == 204);

    let pauses = [Node::pause_with_clocks, Node::pause];
    for (pause, expected) in pauses.into_iter().zip([200, 404]) {
        cluster.nodes().iter().try_for_each(pause)?;
        hold(PAUSE).await;
        cluster.nodes().iter().try_for_each(Node::resume)?;

        let status = status_of(Request::get("/v1/kv/key")).await?;
        ensure!(status == expected, "expected {expected}, got {status}");
    }
    cluster.finish()
}
