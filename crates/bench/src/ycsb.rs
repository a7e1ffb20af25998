//! The YCSB workloads that are more than a mix of gets and puts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use bytes::Bytes;
use kvapi::Scan;
use loadgen::{Client, Completion, Kind, Operation, Plan};

use crate::etcd;
use crate::session::Load;

const SCAN_KEYS_MAX: u64 = 100;

/// What the gets and puts of a plan stand for.
#[derive(Clone, Debug)]
pub enum Workload {
    Plain,
    /// D: a put inserts a key, and gets prefer the newest keys.
    ReadLatest(KeyCount),
    /// E: a put inserts a key, and a get lists up to a hundred keys with their values.
    Scans(KeyCount),
    /// F: a put first reads its key.
    ReadModifyWrite,
}

/// The number of keys in one cluster, including those that are being inserted.
pub type KeyCount = Arc<AtomicU64>;

pub enum Scanner {
    Ringkv(kvapi::Client),
    Etcd(etcd::Connection),
    Unsupported,
}

/// Performs a workload with a client for gets and puts.
pub struct WorkloadClient<C> {
    client: C,
    scanner: Scanner,
    workload: Workload,
    plan: Arc<Plan>,
}

impl<C> WorkloadClient<C> {
    pub fn new(client: C, scanner: Scanner, load: &Load, plan: &Arc<Plan>) -> Self {
        Self { client, scanner, workload: load.workload.clone(), plan: Arc::clone(plan) }
    }
}

impl<C: Client> Client for WorkloadClient<C> {
    async fn perform(&mut self, index: u64, mut operation: Operation) -> (Completion, u64) {
        match (&self.workload, operation.kind) {
            (Workload::Plain, _) | (Workload::ReadModifyWrite, Kind::Get) => {}
            (Workload::ReadLatest(keys) | Workload::Scans(keys), Kind::Put) => {
                operation.key = keys.fetch_add(1, Ordering::Relaxed);
            }
            (Workload::ReadLatest(keys), Kind::Get) => {
                operation.key = keys.load(Ordering::Relaxed) - 1 - operation.key;
            }
            (Workload::Scans(_), Kind::Get) => {
                let mut start = Vec::new();
                self.plan.write_key(operation.key, &mut start);

                let scanned = self.scanner.scan(start.into(), 1 + index % SCAN_KEYS_MAX).await;
                return (scanned.map_or(Completion::Rejected, |()| Completion::Done), 0);
            }
            (Workload::ReadModifyWrite, Kind::Put) => {
                let read =
                    self.client.perform(index, Operation { kind: Kind::Get, ..operation }).await;
                if !matches!(read, (Completion::Done, _)) {
                    return read;
                }
            }
        }

        self.client.perform(index, operation).await
    }
}

impl Scanner {
    async fn scan(&mut self, start: Bytes, keys: u64) -> Result<()> {
        match self {
            Self::Ringkv(client) => {
                let mut scan = Scan::default().after(start).page_keys(keys.try_into()?);
                client.next_page(&mut scan).await?;
                Ok(())
            }
            Self::Etcd(connection) => connection.scan(&start, keys).await,
            Self::Unsupported => anyhow::bail!("the system has no ordered scans"),
        }
    }
}
