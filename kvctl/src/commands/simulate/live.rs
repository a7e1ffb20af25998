//! Fetches the ring of a live cluster, and the size and request rate of each partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use kvapi::balance::Measure;
use kvapi::{Client, PartitionStats};
use placement::simulate::{Load, PartitionLoads};
use placement::{BalanceBy, PartitionId, Ring};
use studies::LiveCluster;

use crate::commands::status::fetch_balance;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;

/// Queries every node for the statistics of the partitions that it leads.
pub fn fetch(globals: &Globals) -> Result<LiveCluster, Failure> {
    // `simulate` is otherwise offline, so endpoints and credentials are not resolved yet.
    let mut globals = globals.clone();
    globals.resolve_security()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| Failure::new(Exit::CheckFailed, format!("cannot start: {error}")))?;
    runtime.block_on(query(&globals.client()))
}

async fn query(client: &Client) -> Result<LiveCluster, Failure> {
    let document = client.ring().await?;
    let nodes = &document.directory.nodes;
    let responses = nodes.iter().map(|node| client.partition_stats(&node.client_address));
    let responses = join_all(responses).await;

    let mut notes = Vec::new();
    let mut last_error = None;
    let mut reported = BTreeMap::new();
    for (node, response) in nodes.iter().zip(responses) {
        match response {
            Ok(list) => collect(&mut reported, &list.partitions),
            Err(error) => {
                notes.push(format!("cannot get partition statistics from {}: {error}", node.name));
                last_error = Some(error);
            }
        }
    }
    if let Some(error) = last_error
        && notes.len() == nodes.len()
    {
        let hint = "omit --from-cluster to use generated keys";
        return Err(Failure::from(error).with_hint(hint));
    }

    let ring = Ring::new(Arc::new(document.snapshot));
    let mut loads = PartitionLoads::new(ring.partition_bits());
    for (partition, stats) in &reported {
        if !loads.add_to(*partition, load_of(stats)?) {
            let reason = format!("a node reports partition {partition}, which is not in the ring");
            return Err(Failure::new(Exit::CheckFailed, reason));
        }
    }

    let unreported = ring.partition_bits().count() as usize - reported.len();
    if unreported > 0 {
        notes.push(format!(
            "{unreported} partitions were not reported by any node and count as empty"
        ));
    }
    let unreported = ring
        .partition_bits()
        .partitions()
        .filter(|partition| !reported.contains_key(partition))
        .collect();

    let measures = fetch_balance(client).await.unwrap_or_default().balanced_by;
    let balanced_by = BalanceBy {
        bytes: measures.contains(&Measure::Bytes),
        requests: measures.contains(&Measure::Requests),
    };

    Ok(LiveCluster { ring, loads, unreported, balanced_by, notes })
}

/// Merges one node's statistics. A partition is reported twice if its leader has just changed; the
/// larger entry is kept as the more complete.
fn collect(reported: &mut BTreeMap<PartitionId, PartitionStats>, list: &[PartitionStats]) {
    for stats in list {
        let known = reported.entry(stats.partition).or_insert(*stats);
        if (stats.keys, stats.bytes) > (known.keys, known.bytes) {
            *known = *stats;
        }
    }
}

fn load_of(stats: &PartitionStats) -> Result<Load, Failure> {
    let rate = stats.reads_per_second + stats.writes_per_second;
    if !(0.0..=1e12).contains(&rate) {
        let reason = format!("partition {} reports {rate} requests per second", stats.partition);
        return Err(Failure::new(Exit::CheckFailed, reason));
    }
    let millirequests = (rate * 1000.0).round() as u64;
    Ok(Load { keys: stats.keys, bytes: stats.bytes, millirequests })
}
