//! Watches servers from outside: their disk writes, Raft terms and commit indexes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvapi::admin::NODE_PATH;
use kvapi::{NodeInfo, ReplicaInfo};

use super::Run;
use crate::cluster::{Cluster, wait};
use crate::http;

/// Time between two samples.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for servers to become quiet.
const QUIET_TIMEOUT: Duration = Duration::from_secs(300);
/// Idle servers write less than this between two samples. A compaction writes far more.
const IDLE_BYTES: u64 = 256 << 10;

impl Run<'_> {
    /// Waits until flushes and compactions have ended.
    pub(super) fn settle(&self, cluster: &Cluster) -> Result<()> {
        let written = || Ok(cluster.usage().write_call_bytes);
        self.last_change(written, IDLE_BYTES, self.sizes.quiet)
            .context("compactions do not settle")?;
        Ok(())
    }

    /// Waits until `counter` has changed by at most `slack` per sample for the duration `quiet`.
    /// Returns the time of the last larger change.
    pub(super) fn last_change(
        &self,
        counter: impl Fn() -> Result<u64>,
        slack: u64,
        quiet: Duration,
    ) -> Result<Instant> {
        let started = Instant::now();
        let (mut last, mut changed) = (counter()?, started);
        while changed.elapsed() < quiet {
            ensure!(started.elapsed() < QUIET_TIMEOUT, "still busy after {QUIET_TIMEOUT:?}");
            self.sleep(POLL_INTERVAL)?;
            let now = counter()?;
            if now.abs_diff(last) > slack {
                changed = Instant::now();
            }
            last = now;
        }
        Ok(changed)
    }

    /// Waits for the leadership changes that follow a start to end. Returns [`terms`].
    pub(super) fn stable_terms(&self, cluster: &Cluster) -> Result<u64> {
        self.last_change(|| terms(cluster), 0, self.sizes.quiet).context("elections do not end")?;
        terms(cluster)
    }
}

/// Returns the sum of all partitions' Raft terms. Each election or leadership transfer increases
/// the sum.
pub fn terms(cluster: &Cluster) -> Result<u64> {
    sum_over_partitions(cluster, |replica| replica.term)
}

/// Returns the sum of all partitions' commit indexes.
pub fn commits(cluster: &Cluster) -> Result<u64> {
    sum_over_partitions(cluster, |replica| replica.commit_index)
}

/// Sums `value` over all partitions, using the highest value among each partition's replicas.
fn sum_over_partitions(cluster: &Cluster, value: fn(&ReplicaInfo) -> u64) -> Result<u64> {
    let (path, mut highest) = (format!("{NODE_PATH}?replicas=true"), BTreeMap::new());
    for address in cluster.addresses() {
        let replicas = wait(&format!("the node at {address}"), || {
            serde_json::from_str::<NodeInfo>(&http::get(address, &path).ok()?).ok()?.replicas
        })?;
        for replica in replicas {
            let entry = highest.entry(replica.partition).or_insert(0);
            *entry = value(&replica).max(*entry);
        }
    }
    Ok(highest.values().sum())
}
