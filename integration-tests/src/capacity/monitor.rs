//! Monitors the node processes during a run: samples their memory, and detects exits.

use std::time::{Duration, Instant};

use super::cgroup::Cgroups;
use crate::cluster::{Cluster, Node};
use crate::outage::peak_resident_bytes;
use crate::wait::hold;

const POLL: Duration = Duration::from_millis(500);
/// Time between progress lines.
const PROGRESS: Duration = Duration::from_secs(15);

/// The peak memory of each node, across its restarts.
pub struct Monitor<'a> {
    nodes: &'a [Node],
    cgroups: &'a Cgroups,
    peak_mebibytes: Vec<u64>,
}

impl<'a> Monitor<'a> {
    /// Creates a monitor for the cluster's current nodes.
    pub fn new(cluster: &'a Cluster, cgroups: &'a Cgroups) -> Self {
        Self { nodes: cluster.nodes(), cgroups, peak_mebibytes: vec![0; cluster.nodes().len()] }
    }

    /// Samples memory and prints progress. Returns only if a node exits unexpectedly.
    pub async fn watch(&mut self, progress: impl Fn() -> Option<String>) -> anyhow::Error {
        let mut reported = Instant::now();
        loop {
            hold(POLL).await;
            for (node, peak) in self.nodes.iter().zip(&mut self.peak_mebibytes) {
                if let Err(exited) = node.check_running() {
                    return exited;
                }
                *peak = (peak_resident_bytes(node).unwrap_or(0) >> 20).max(*peak);
            }
            if reported.elapsed() >= PROGRESS
                && let Some(progress) = progress()
            {
                let resident =
                    self.nodes.iter().map(|node| node.resident_bytes().unwrap_or(0) >> 20);
                println!("... {progress}; resident MiB {:?}", resident.collect::<Vec<_>>());
                reported = Instant::now();
            }
        }
    }

    /// Prints each node's peak resident memory and OOM kills.
    pub fn report(&self) {
        println!("== memory");
        for (Node { name, .. }, peak) in self.nodes.iter().zip(&self.peak_mebibytes) {
            let kills =
                self.cgroups.oom_kills(name).map_or("unknown".to_owned(), |it| it.to_string());
            println!("{name}: peak resident memory {peak} MiB, OOM kills {kills}");
        }
    }
}
