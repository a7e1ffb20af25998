//! What the nodes spend on a stage of a move: CPU time, and bytes read from and written to the disk.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::cluster::{Cluster, Node};

/// The totals of all running nodes at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    at: Instant,
    cpu: Duration,
    read_bytes: u64,
    written_bytes: u64,
}

impl Costs {
    pub fn sample(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut costs =
            Self { at: Instant::now(), cpu: Duration::ZERO, read_bytes: 0, written_bytes: 0 };
        for node in cluster.nodes().iter().filter(|node| node.is_started()) {
            costs.cpu += node.cpu_time()?;
            costs.read_bytes += io_counter(node, "read_bytes")?;
            costs.written_bytes += io_counter(node, "write_bytes")?;
        }
        Ok(costs)
    }

    /// Prints what was spent since this sample, and returns a new sample.
    pub fn print(self, stage: &str, cluster: &Cluster) -> anyhow::Result<Self> {
        let now = Self::sample(cluster)?;
        println!(
            "{stage}: {:.1?}, {:.1?} of CPU time, {} MiB read, {} MiB written",
            now.at - self.at,
            now.cpu.saturating_sub(self.cpu),
            now.read_bytes.saturating_sub(self.read_bytes) >> 20,
            now.written_bytes.saturating_sub(self.written_bytes) >> 20,
        );
        Ok(now)
    }
}

fn io_counter(node: &Node, name: &str) -> anyhow::Result<u64> {
    let pid = node.pid().with_context(|| format!("{} is not running", node.name))?;
    let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let value = counters.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value.with_context(|| format!("the kernel does not count {name}"))?.parse()?)
}
