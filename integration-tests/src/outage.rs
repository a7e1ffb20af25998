//! Tools for tests in which a node is down while data is overwritten: [disks of a given
//! size](volume), a [bulk load](bulk), and measurements of the catch-up.

pub mod bulk;
pub mod volume;

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

use anyhow::Context;
use kvapi::ReplicaInfo;
use placement::PartitionId;

use crate::cluster::{Cluster, Node, READY_DEADLINE};
use crate::wait::wait_for;

/// The commit index of every partition at one point in time.
#[derive(Debug)]
pub struct Commits(HashMap<PartitionId, u64>);

impl Commits {
    /// Reads each partition's highest commit index among the running nodes.
    pub async fn read(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut commits = HashMap::new();
        for node in cluster.running() {
            let query = async || replicas(cluster, node).await;
            for replica in wait_for("commit indexes", READY_DEADLINE, query).await? {
                let index = commits.entry(replica.partition).or_insert(0);
                *index = replica.commit_index.max(*index);
            }
        }
        Ok(Self(commits))
    }

    /// Returns the number of committed entries across all partitions.
    pub fn entries(&self) -> u64 {
        self.0.values().sum()
    }

    /// Waits until a node that holds every partition has applied all but `missing_max` of the
    /// entries.
    pub async fn wait_applied(
        &self,
        cluster: &Cluster,
        node: usize,
        missing_max: u64,
        deadline: Duration,
    ) -> anyhow::Result<()> {
        let what = format!("{} to catch up", cluster.node(node).name);
        wait_for(&what, deadline, async || {
            cluster.node(node).check_running().map_err(|error| error.to_string())?;
            let mut missing = self.0.clone();
            for replica in replicas(cluster, node).await? {
                if let Some(entries) = missing.get_mut(&replica.partition) {
                    *entries = entries.saturating_sub(replica.applied_index);
                }
            }
            let entries: u64 = missing.values().sum();
            if entries <= missing_max {
                return Ok(());
            }
            let partitions = missing.values().filter(|it| **it > 0).count();
            Err(format!("{entries} entries of {partitions} partitions are missing"))
        })
        .await
    }
}

/// Returns a node's peak resident memory since its last start, as recorded by the kernel.
pub fn peak_resident_bytes(node: &Node) -> anyhow::Result<u64> {
    let pid = node.pid().with_context(|| format!("{} is not running", node.name))?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = line.and_then(|line| line.split_whitespace().next());
    let kibibytes: u64 = kibibytes.with_context(|| format!("{} has exited", node.name))?.parse()?;
    Ok(kibibytes << 10)
}

async fn replicas(cluster: &Cluster, node: usize) -> Result<Vec<ReplicaInfo>, String> {
    let info = cluster.info(node).await.map_err(|error| format!("{error:#}"))?;
    Ok(info.replicas.unwrap_or_default())
}
