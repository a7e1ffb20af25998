//! Records writes, to verify their durability after faults. Every key is written once, so an
//! acknowledged write must stay readable forever.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;

use crate::caller::Caller;
use crate::cluster::{Cluster, Node, READY_DEADLINE};
use crate::history::{Call, Outcome};
use crate::wait::wait_for;

/// Number of concurrent readers during a check.
const READERS: usize = 8;
/// Timeout of one read. The cluster is healthy during a check.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of attempts per read.
const READ_ATTEMPTS: usize = 20;

/// The outcome of a key's only write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteStatus {
    /// The key must exist with this version.
    Acknowledged(u64),
    /// The key must be absent.
    NotApplied,
    /// The key may exist or be absent.
    Unknown,
}

/// All writes of a run: the value and status of each key.
#[derive(Debug, Default)]
pub struct Ledger {
    writes: Mutex<BTreeMap<String, (u64, WriteStatus)>>,
}

/// The number of writes with each status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub acknowledged: usize,
    pub not_applied: usize,
    pub unknown: usize,
}

impl Ledger {
    /// Records the outcome of a key's write.
    pub fn record(&self, key: String, value: u64, outcome: Outcome) -> anyhow::Result<()> {
        let status = match outcome {
            Outcome::Written(version) => WriteStatus::Acknowledged(version),
            Outcome::NotApplied => WriteStatus::NotApplied,
            Outcome::Unknown => WriteStatus::Unknown,
            Outcome::Found { .. }
            | Outcome::Holds(_)
            | Outcome::Absent
            | Outcome::Stored
            | Outcome::Deleted
            | Outcome::Refused(_)
            | Outcome::Exists => bail!("{outcome:?} is not an outcome of a put"),
        };
        let before = self.writes().insert(key, (value, status));
        ensure!(before.is_none(), "a key of the ledger was written twice");
        Ok(())
    }

    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for (_, status) in self.writes().values() {
            match status {
                WriteStatus::Acknowledged(_) => totals.acknowledged += 1,
                WriteStatus::NotApplied => totals.not_applied += 1,
                WriteStatus::Unknown => totals.unknown += 1,
            }
        }
        totals
    }

    /// Waits until `count` more writes are acknowledged.
    ///
    /// # Errors
    /// Fails if that takes longer than [`READY_DEADLINE`].
    pub async fn wait_acknowledged(&self, count: usize) -> anyhow::Result<()> {
        let goal = self.totals().acknowledged + count;
        wait_for(&format!("{goal} acknowledged writes"), READY_DEADLINE, async || {
            let totals = self.totals();
            if totals.acknowledged >= goal { Ok(()) } else { Err(format!("{totals:?}")) }
        })
        .await
    }

    /// Reads every key through a node, and compares it with the ledger.
    ///
    /// # Errors
    /// Lists up to ten keys that do not match.
    pub async fn check_through(&self, addresses: &[String], node: usize) -> anyhow::Result<()> {
        self.check(addresses, node, is_consistent).await
    }

    /// Like [`Ledger::check_through`], but for another cluster to which the data was copied.
    /// Versions must be higher there.
    pub async fn check_copy(&self, addresses: &[String], node: usize) -> anyhow::Result<()> {
        let is_copied = |value, status, outcome| match (status, outcome) {
            (WriteStatus::Acknowledged(before), Outcome::Found { version, .. }) => {
                version > before
                    && is_consistent(value, WriteStatus::Acknowledged(version), outcome)
            }
            _ => is_consistent(value, status, outcome),
        };
        self.check(addresses, node, is_copied).await
    }

    async fn check(
        &self,
        addresses: &[String],
        node: usize,
        is_valid: fn(u64, WriteStatus, Outcome) -> bool,
    ) -> anyhow::Result<()> {
        let totals = self.totals();
        ensure!(totals.acknowledged > 0, "no acknowledged write to check: {totals:?}");
        let all: Vec<(String, (u64, WriteStatus))> =
            self.writes().iter().map(|(key, status)| (key.clone(), *status)).collect();
        let mut readers = JoinSet::new();
        for part in all.chunks(all.len().div_ceil(READERS).max(1)) {
            let part = part.to_vec();
            let mut caller = Caller::new(addresses);
            readers.spawn(async move {
                let mut wrong = Vec::new();
                for (key, (value, status)) in part {
                    let outcome = read(&mut caller, node, &key).await?;
                    if !is_valid(value, status, outcome) {
                        wrong.push(format!("{key}: {status:?}, but a read returned {outcome:?}"));
                    }
                }
                anyhow::Ok(wrong)
            });
        }
        let mut wrong = Vec::new();
        while let Some(part) = readers.join_next().await {
            wrong.extend(part??);
        }
        wrong.truncate(10);
        ensure!(
            wrong.is_empty(),
            "{} through node {node}, among others:\n{}",
            "keys do not match the ledger",
            wrong.join("\n")
        );
        Ok(())
    }

    /// Checks every key through each running node.
    pub async fn check_everywhere(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let running = cluster.nodes().iter().filter(|node| node.is_started());
        let running: Vec<String> = running.map(Node::client_address).collect();
        for node in 0..running.len() {
            self.check_through(&running, node).await?;
        }
        Ok(())
    }

    fn writes(&self) -> MutexGuard<'_, BTreeMap<String, (u64, WriteStatus)>> {
        self.writes.lock()
    }
}

fn is_consistent(value: u64, status: WriteStatus, outcome: Outcome) -> bool {
    match (status, outcome) {
        (WriteStatus::Acknowledged(version), outcome) => {
            outcome == Outcome::Found { value, version }
        }
        (WriteStatus::NotApplied, outcome) => outcome == Outcome::Absent,
        (WriteStatus::Unknown, Outcome::Found { value: found, version: _ }) => found == value,
        (WriteStatus::Unknown, outcome) => outcome == Outcome::Absent,
    }
}

async fn read(caller: &mut Caller, node: usize, key: &str) -> anyhow::Result<Outcome> {
    let mut last = String::new();
    for _ in 0..READ_ATTEMPTS {
        let result = caller.call(node, key.as_bytes(), Call::Get, READ_TIMEOUT).await?;
        match result.outcome {
            Outcome::Found { .. } | Outcome::Absent => return Ok(result.outcome),
            _ => last = result.reason,
        }
    }
    bail!("{key} cannot be read through node {node}: {last}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_must_be_consistent_with_the_status_of_its_write() {
        let found = |value, version| Outcome::Found { value, version };
        let table = [
            (WriteStatus::Acknowledged(3), found(7, 3), true),
            (WriteStatus::Acknowledged(3), found(7, 4), false),
            (WriteStatus::Acknowledged(3), found(8, 3), false),
            (WriteStatus::Acknowledged(3), Outcome::Absent, false),
            (WriteStatus::NotApplied, Outcome::Absent, true),
            (WriteStatus::NotApplied, found(7, 3), false),
            (WriteStatus::Unknown, Outcome::Absent, true),
            (WriteStatus::Unknown, found(7, 9), true),
            (WriteStatus::Unknown, found(8, 9), false),
        ];
        for (status, outcome, expected) in table {
            assert_eq!(is_consistent(7, status, outcome), expected, "{status:?} {outcome:?}");
        }
    }
}
