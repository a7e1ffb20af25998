//! Bulk work has no cliffs: its peer requests and syncs follow the number of leaders and the bytes,
//! and not the number of keys.

mod ranges;
mod reads;
mod scripts;
mod writes;

use integration_tests::cluster::Cluster;
use integration_tests::metrics;

const PEER_REQUESTS: &str = "ringkv_peer_requests_per_frame_sum";
const SYNCS: &str = "ringkv_disk_syncs_total";

/// How often [`count`] repeats its work.
pub const RUNS: usize = 3;

/// What some work has cost all nodes together.
#[derive(Clone, Copy, Debug)]
pub struct Counts {
    pub peer_requests: u64,
    pub syncs: u64,
}

/// Runs `work` [`RUNS`] times, and passes it the number of the run. Returns the least of each count,
/// which leaves out background work. The cluster must have several nodes.
pub async fn count(
    cluster: &Cluster,
    mut work: impl AsyncFnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Counts> {
    let mut least = Counts { peer_requests: u64::MAX, syncs: u64::MAX };

    for run in 0..RUNS {
        let before = totals(cluster).await?;
        work(run).await?;
        let after = totals(cluster).await?;

        least.peer_requests = least.peer_requests.min(after.peer_requests - before.peer_requests);
        least.syncs = least.syncs.min(after.syncs - before.syncs);
    }
    Ok(least)
}

async fn totals(cluster: &Cluster) -> anyhow::Result<Counts> {
    let [peer_requests, syncs] = metrics::totals(cluster, [PEER_REQUESTS, SYNCS]).await?;
    Ok(Counts { peer_requests: peer_requests as u64, syncs: syncs as u64 })
}
