//! A cluster whose write capacity is set by its disks, not by the machine.
//!
//! A fixed delay for each sync would not limit the capacity, because any number of writes can share
//! a sync. So these disks have a fixed bandwidth.

use integration_tests::cluster::{Cluster, ClusterOptions, Node};
use integration_tests::shim::Shim;
use kvapi::InitRequest;

/// With the default, nodes would treat the long syncs as stalls and transfer their leaderships.
const ELECTION_TIMEOUT_MS: u64 = 4000;

/// Starts three nodes without TLS. Each node stores every write.
pub async fn start(partitions: u32, bytes_per_second: usize) -> anyhow::Result<Cluster> {
    let shim = Shim::build()?;
    let options = ClusterOptions {
        partitions,
        preload: Some(shim.clone()),
        is_secure: false,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_without_bootstrap(options).await?;

    let mut request = InitRequest::new(cluster.nodes().iter().map(Node::peer_address).collect());
    request.partitions = partitions;
    request.election_timeout_ms = Some(ELECTION_TIMEOUT_MS);
    cluster.client().init(&request).await?;
    cluster.wait_ready().await?;

    for node in cluster.nodes() {
        shim.limit_bandwidth(&node.name, bytes_per_second)?;
    }

    Ok(cluster)
}
