//! Tests of snapshot transfers between complete nodes: paused, corrupt and interrupted.

use std::path::PathBuf;

use kvcore::cluster::TransferLimits;

use super::*;

const KEYS: usize = 24;

fn value() -> Vec<u8> {
    vec![7; 32 << 10]
}

fn short_logs() -> Settings {
    Settings {
        log_cache_bytes: 4 << 10,
        log_truncate_bytes: 16 << 10,
        log_retain_bytes_max: 64 << 10,
        ..Settings::default()
    }
}

/// Returns two running nodes whose logs are truncated past the position of the stopped third node,
/// and that node's configuration.
async fn third_is_behind(faults: Faults) -> (Cluster, NodeConfig) {
    let mut cluster = cluster_with(&short_logs(), faults).await;
    let stopped = cluster.nodes.pop().unwrap();
    let back = NodeConfig {
        peer_listen: stopped.peer_address(),
        settings: short_logs(),
        ..config("n3", cluster.dir.path())
    };
    stopped.stop().await;
    for round in 0..3 {
        for key in 0..KEYS {
            write(&cluster.nodes[round % 2], &format!("large-{key}"), &value()).await;
        }
    }
    wait_for("logs are truncated", async || {
        let summaries = cluster.nodes[0].fresh_summaries().await;
        let partitions = summaries.iter().filter(|summary| summary.group != GroupId::CLUSTER);
        let untouched = partitions.filter(|it| it.applied.get() > 4 && it.first.get() <= 2).count();
        if untouched == 0 { Ok(()) } else { Err(untouched) }
    })
    .await;
    (cluster, back)
}

async fn has_everything(node: &Node) {
    wait_for("the transfers are complete", async || {
        for key in 0..KEYS {
            let name = Bytes::from(format!("large-{key}"));
            let options = within(TIMEOUT);
            let served = node.router().read(name, Consistency::Stale, options).await;
            let found = served.map_err(|error| error.to_string())?.value;
            if found.is_none_or(|record| record.value != value()) {
                return Err(format!("no large-{key}"));
            }
        }
        Ok(())
    })
    .await;
}

fn pause(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.transfers().set(TransferLimits { bytes_per_second: 0, moves_per_node: 4 });
    }
}

/// Returns the bytes of chunks on disk for each transfer that has begun.
fn received_bytes(config: &NodeConfig) -> Vec<u64> {
    let Ok(transfers) = std::fs::read_dir(config.data_dir.join("incoming")) else {
        return Vec::new();
    };
    let length = |path: PathBuf| std::fs::metadata(path).map_or(0, |found| found.len());
    transfers.map(|transfer| length(transfer.unwrap().path().join("TAIL"))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_voter_that_is_behind_catches_up_although_transfers_are_paused() {
    let (cluster, back) = third_is_behind(Faults::NONE).await;
    pause(&cluster);
    let node = Node::start(back).await.unwrap();
    has_everything(&node).await;
    stop_all(cluster.nodes.into_iter().chain([node])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn corrupt_chunks_are_fetched_again() {
    // Each of the two sources corrupts as many chunks as one chunk may be retried.
    let faults = Faults { corrupt_chunks: 3, ..Faults::NONE };
    let (cluster, back) = third_is_behind(faults).await;
    let node = Node::start(back).await.unwrap();
    has_everything(&node).await;
    stop_all(cluster.nodes.into_iter().chain([node])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_receiver_with_a_full_disk_stores_nothing_and_resumes_when_it_has_space() {
    let (cluster, back) = third_is_behind(Faults::NONE).await;
    let full = NodeConfig { disk_reserve_bytes: u64::MAX / 2, ..back.clone() };
    let node = Node::start(full).await.unwrap();
    let rejected = wait_for("a leader is notified of the full disk", async || {
        for leader in &cluster.nodes {
            for (_, _, transfer) in leader.core().transfers().await {
                if transfer.last_failure.is_some() {
                    return Ok(transfer);
                }
            }
        }
        Err("no failure")
    })
    .await;
    assert_eq!(rejected.last_failure, Some(kvcore::message::TransferFailure::DiskFull));
    assert!(rejected.next_attempt.is_some());
    assert_eq!(received_bytes(&back), Vec::<u64>::new());
    node.stop().await;
    let node = Node::start(back).await.unwrap();
    has_everything(&node).await;
    stop_all(cluster.nodes.into_iter().chain([node])).await;
}
