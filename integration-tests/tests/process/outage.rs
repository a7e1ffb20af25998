//! An absent node harms nothing else: not the other nodes' disks, not any node's memory when it
//! returns, and not the partitions that keep their majority.

mod disk;
mod lost_majority;
mod memory;
mod paused;

use std::time::Duration;

use integration_tests::cluster::Cluster;
use integration_tests::outage::Commits;
use integration_tests::outage::bulk::Bulk;

const MIB: u64 = 1 << 20;
/// In a cluster of three, the nodes that stay up and the absent node.
const OTHERS: [usize; 2] = [0, 1];
const ABSENT: usize = 2;
const VALUE_BYTES: usize = 64 << 10;
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(90);

/// Starts the absent node, and checks that it gets every value.
async fn return_with_all_data(cluster: &Cluster, bulk: &Bulk) -> anyhow::Result<()> {
    let commits = Commits::read(cluster).await?;
    cluster.node(ABSENT).start()?;
    commits.wait_applied(cluster, ABSENT, 0, CATCH_UP_DEADLINE).await?;
    cluster.wait_node_ready(ABSENT).await?;
    bulk.verify(cluster, ABSENT, 1).await
}
