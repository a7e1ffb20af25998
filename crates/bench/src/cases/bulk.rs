//! Loads and deletes many keys in large batches, on ringkv or Kvrocks.
//!
//! `kvapi::Client` is not used, because it adds an `Idempotency-Key` to each batch. That would
//! store an expiring row for each key and change what the cases measure.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use kvapi::batch::{
    BATCH_OPS_MAX, BATCH_PATH, BatchAnswer, BatchOp, BatchRequest, OpKind, TtlField, is_for_now,
};
use kvapi::paths::encode_key64;
use loadgen::Plan;

use super::Run;
use crate::cluster::{Cluster, System};
use crate::{http, redis};

/// Batches in flight.
const THREADS: usize = 4;
/// Maximum total size of the values in a batch.
const BATCH_BYTES: usize = 1 << 20;
/// How long a batch is retried, and the pause between attempts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a batch is retried after a 507. A flush may free enough WAL files for more writes.
const FULL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// The action applied to each key.
#[derive(Clone, Copy)]
pub enum Action {
    /// Store the plan's value.
    Put,
    /// Store the plan's value with this TTL. Only for ringkv.
    PutWithTtl(Duration),
    /// Store what the function returns for the key's number.
    PutWith(fn(&Plan, u64) -> Bytes),
    /// Delete the key.
    Delete,
}

/// The error returned when writes keep failing with 507.
#[derive(Debug)]
pub struct DiskFull;

impl std::fmt::Display for DiskFull {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("writes are rejected with 507: the disk is full")
    }
}

impl Run<'_> {
    /// Applies an action to a range of a plan's keys. Temporary errors are retried.
    pub(super) fn bulk(
        &self,
        cluster: &Cluster,
        plan: &Plan,
        keys: Range<u64>,
        action: Action,
    ) -> Result<()> {
        let step = (BATCH_BYTES / plan.value(0).len()).clamp(1, BATCH_OPS_MAX) as u64;
        let (next, has_failed) = (AtomicU64::new(keys.start), AtomicBool::new(false));
        let work = |thread: usize| {
            let address = &cluster.addresses()[thread % cluster.addresses().len()];
            let mut reported = Instant::now();
            loop {
                self.session.check_interrupted()?;
                let first = next.fetch_add(step, Ordering::Relaxed);
                if first >= keys.end || has_failed.load(Ordering::Relaxed) {
                    return Ok(());
                }
                if thread == 0 && reported.elapsed() >= PROGRESS_INTERVAL {
                    eprintln!("  ... {first} keys");
                    reported = Instant::now();
                }
                let batch = first..keys.end.min(first + step);
                let sent = match cluster.system == System::Ringkv {
                    true => self.send_until_applied(address, operations(plan, batch, action)),
                    false => send_redis(address, plan, batch, action),
                };
                sent.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
            }
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..THREADS).map(|it| scope.spawn(move || work(it))).collect();
            threads.into_iter().try_for_each(|it| it.join().expect("the loader does not panic"))
        })
    }

    fn send_until_applied(&self, address: &str, mut ops: Vec<BatchOp>) -> Result<()> {
        let (started, mut full_since) = (Instant::now(), None);
        loop {
            let status = match send(address, &mut ops) {
                Ok(None) => return Ok(()),
                Ok(Some(507))
                    if full_since.get_or_insert_with(Instant::now).elapsed() >= FULL_TIMEOUT =>
                {
                    bail!(DiskFull)
                }
                Ok(Some(status)) if !is_for_now(status) => bail!("a batch failed with {status}"),
                other => other,
            };
            if started.elapsed() >= RETRY_TIMEOUT {
                bail!("a batch still fails after {RETRY_TIMEOUT:?}: {:?}", status?);
            }
            self.sleep(RETRY_PAUSE)?;
        }
    }
}

/// Returns the batch operations for a range of keys.
pub fn operations(plan: &Plan, keys: Range<u64>, action: Action) -> Vec<BatchOp> {
    let operation = |number| {
        let value = value(plan, number, action);
        BatchOp {
            key: Some(String::from_utf8_lossy(&key(plan, number)).into_owned()),
            value_b64: value.as_deref().map(encode_key64),
            ttl: match action {
                Action::PutWithTtl(ttl) => Some(TtlField::Seconds(ttl.as_secs_f64())),
                Action::Put | Action::PutWith(_) | Action::Delete => None,
            },
            ..BatchOp::new(if value.is_some() { OpKind::Put } else { OpKind::Delete })
        }
    };
    keys.map(operation).collect()
}

/// Sends a batch once and leaves the failed operations in `ops`. Returns their highest status, if
/// any failed.
pub fn send(address: &str, ops: &mut Vec<BatchOp>) -> Result<Option<u16>> {
    let request = BatchRequest { ops: std::mem::take(ops), atomic: false };
    let json = serde_json::to_vec(&request)?;
    *ops = request.ops;
    let response = http::request(address, "POST", BATCH_PATH, &json)?;
    if response.status != 200 {
        return Ok(Some(response.status));
    }
    let batch_response: BatchAnswer =
        serde_json::from_str(&response.body).context("invalid batch response")?;
    let mut statuses = batch_response.results.iter().map(|result| result.status);
    let worst = statuses.clone().max().filter(|status| *status >= 300);
    ops.retain(|_| statuses.next().is_none_or(|status| status >= 300));
    Ok(worst)
}

fn send_redis(address: &str, plan: &Plan, keys: Range<u64>, action: Action) -> Result<()> {
    let mut arguments =
        vec![Bytes::from(if matches!(action, Action::Delete) { "DEL" } else { "MSET" })];
    for number in keys {
        arguments.push(key(plan, number).into());
        arguments.extend(value(plan, number, action));
    }
    redis::execute(address, &arguments.iter().map(Bytes::as_ref).collect::<Vec<_>>())
}

fn key(plan: &Plan, number: u64) -> Vec<u8> {
    let mut key = Vec::new();
    plan.write_key(number, &mut key);
    key
}

fn value(plan: &Plan, number: u64, action: Action) -> Option<Bytes> {
    match action {
        Action::Put | Action::PutWithTtl(_) => Some(plan.value(number)),
        Action::PutWith(value) => Some(value(plan, number)),
        Action::Delete => None,
    }
}
