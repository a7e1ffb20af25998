//! A drain must not stall writes when the CPUs are busy.
//!
//! Writes stall if a thread with a low priority holds one of the store's locks while it waits for a
//! CPU. How long they stall depends on the machine, so the test checks the cause: no thread has a
//! low priority.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, Node};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{kvctl_ok, serve};

/// Returns the names of a node's threads, grouped by nice value.
fn threads_by_niceness(node: &Node) -> anyhow::Result<BTreeMap<i32, Vec<String>>> {
    /// The position of the nice value among the fields after the name in `stat`.
    const NICE_FIELD: usize = 16;
    let pid = node.pid().context("the node is not running")?;
    let mut threads: BTreeMap<i32, Vec<String>> = BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have ended meanwhile.
        let Ok(stat) = fs::read_to_string(task?.path().join("stat")) else { continue };
        let Some((name, fields)) = stat.rsplit_once(") ") else { continue };
        let nice: i32 = fields.split(' ').nth(NICE_FIELD).context("stat is too short")?.parse()?;
        threads.entry(nice).or_default().push(name.to_owned());
    }
    Ok(threads)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_threads_have_the_same_priority_during_a_drain() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 4, zones: 4, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let ledger = Arc::new(Ledger::default());
    let writes = Load::start(&cluster.addresses()[..3], &LoadOptions::default(), &ledger);
    kvctl_ok(&cluster, &["drain", "n4"]).await?;
    serve(&cluster, 0).await?;
    writes.stop().await?;
    for node in cluster.nodes() {
        let threads = threads_by_niceness(node)?;
        ensure!(threads.len() == 1, "{}: {threads:?}", node.name);
    }
    cluster.finish()
}
