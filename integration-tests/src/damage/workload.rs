//! Writes and reads the keys of a sequence, and compares every response with the oracle.
//!
//! No request is retried. Do not cancel a write, because the oracle would miss its outcome.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::{join_all, try_join_all};
use kvapi::Outcome;
use kvapi::batch::{BATCH_PATH, BatchAnswer, BatchOp, OpResult, VersionField};
use kvapi::paths::kv_path;
use kvapi::txn::TXN_PATH;
use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde::Deserialize;
use serde_json::json;

use super::oracle::{Change, Oracle, WrongValue};
use crate::cluster::Node;
use crate::wire::{Exchange, Request, Wire};

/// The kinds of key, with their prefixes and numbers. The small values fill several blocks in the
/// table of each partition, and all keys fit in one batch.
const KEYS: [(&str, usize); 3] = [(SMALL, 600), (LARGE, 80), (COUNTER, 60)];
const SMALL: &str = "small/";
const LARGE: &str = "large/";
const COUNTER: &str = "counter/";
/// Sizes of the values. Large values go to blob files.
const SMALL_BYTES: std::ops::Range<usize> = 100..900;
const LARGE_BYTES: std::ops::Range<usize> = 4200..8000;

/// Number of transactions in each call of [`Workload::write`], and of keys in a transaction.
const TRANSACTIONS: usize = 2;
const TRANSACTION_KEYS: usize = 3;

/// How much longer than the node the client waits, so that it gets the node's partial results.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The connections read concurrently, because a round trip is slow on a busy machine.
const STALE_READS_PER_CONNECTION: usize = 50;
/// Time for all stale reads on one connection.
const STALE_READS_TIMEOUT: Duration = Duration::from_secs(10);

/// The only client of a sequence.
#[derive(Debug)]
pub struct Workload {
    oracle: Oracle,
    rng: SmallRng,
    /// Number of values generated so far, which makes each value unique.
    values: u64,
}

/// The result of reading all keys through several nodes.
#[derive(Debug, Default)]
pub struct Reads {
    /// The keys that at least one node has returned, or reported as absent.
    pub readable: BTreeSet<String>,
    /// Number of keys that no node has returned.
    pub unreadable: usize,
    /// An error, if any read has failed.
    pub error: Option<String>,
}

/// An operation with its expected effect.
#[derive(Debug)]
struct Write {
    key: String,
    op: BatchOp,
    /// `None` if the operation's condition must fail.
    change: Option<Change>,
}

/// The response to a batch or a transaction.
#[derive(Debug)]
enum Response {
    Results(Vec<OpResult>),
    /// A condition of the transaction has failed, or a counter is not a number.
    Rejected(String),
    NotApplied(String),
    Unknown(String),
}

impl Workload {
    pub fn new(rng: SmallRng) -> Self {
        let numbered = |(prefix, count)| (0..count).map(move |it| format!("{prefix}{it:03}"));
        Self { oracle: Oracle::new(KEYS.into_iter().flat_map(numbered)), rng, values: 0 }
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.oracle.keys()
    }

    /// Returns the current value of a small key that is far from both ends of its partition.
    pub fn choose_inner_value(&self, rng: &mut SmallRng) -> Option<&str> {
        let mut keys = self.oracle.writable_keys();
        keys.retain(|key| key.starts_with(SMALL) && self.oracle.entry(key).value.is_some());

        let third = keys.len() / 3;
        let key = keys[third..2 * third].choose(rng)?;
        self.oracle.entry(key).value.as_deref()
    }

    /// See [`Oracle::expire_pending`].
    pub fn expire_pending(&mut self) {
        self.oracle.expire_pending();
    }

    /// Reads keys that may have been discarded, and returns how many of them are lost. Every other
    /// key must keep its value. If a read fails, the oracle stays unchanged.
    pub async fn accept_losses(
        &mut self,
        node: &Node,
        keys: &[String],
        timeout: Duration,
    ) -> anyhow::Result<usize> {
        let gets: Vec<BatchOp> = keys.iter().map(BatchOp::get).collect();
        let values = request(node, BATCH_PATH, &gets, timeout).await.into_values(keys.len());
        let values: Result<Vec<_>, _> = values.into_iter().collect();
        let values = values.map_err(anyhow::Error::msg)?;

        let mut lost = 0;
        for (key, value) in keys.iter().zip(values) {
            if value.is_none() && self.oracle.entry(key).value.is_some() {
                self.oracle.record_applied(Change { key: key.clone(), value: None }, None);
                lost += 1;
            }
        }
        Ok(lost)
    }

    /// Writes `percent` of the keys through a node, in a few transactions and a batch. Returns an
    /// error's description if any write has no definite result.
    pub async fn write(
        &mut self,
        node: &Node,
        percent: usize,
        timeout: Duration,
    ) -> Result<Option<String>, WrongValue> {
        let mut keys = self.oracle.writable_keys();
        keys.shuffle(&mut self.rng);
        keys.truncate(keys.len() * percent / 100);
        let (in_transactions, in_batch) =
            keys.split_at(keys.len().min(TRANSACTIONS * TRANSACTION_KEYS));

        let mut error = None;
        for keys in in_transactions.chunks(TRANSACTION_KEYS) {
            let writes = keys.iter().map(|key| self.valid_write(key)).collect();
            error = self.send(node, TXN_PATH, writes, timeout).await?.or(error);
        }
        if !in_batch.is_empty() {
            let writes = in_batch.iter().map(|key| self.any_write(key)).collect();
            error = self.send(node, BATCH_PATH, writes, timeout).await?.or(error);
        }
        Ok(error)
    }

    /// Reads all keys through each of the nodes, linearizably. If that reveals a pending write, it
    /// reads again, so that the write has been applied to every readable key when it returns.
    pub async fn read(&mut self, nodes: &[&Node], timeout: Duration) -> Result<Reads, WrongValue> {
        let keys: Vec<String> = self.oracle.keys().cloned().collect();
        let gets: Vec<BatchOp> = keys.iter().map(BatchOp::get).collect();

        loop {
            let requests = nodes.iter().map(|node| request(node, BATCH_PATH, &gets, timeout));
            let responses = join_all(requests).await;

            let mut seen = Vec::new();
            let mut error = None;
            for (node, response) in nodes.iter().zip(responses) {
                let source = format!("a linearizable read through {}", node.name);
                for (key, result) in keys.iter().zip(response.into_values(keys.len())) {
                    match result {
                        Ok(value) => {
                            self.oracle.check(&source, key, value.as_deref())?;
                            seen.push((key, value));
                        }
                        Err(reason) => error = Some(format!("{source} of {key} fails: {reason}")),
                    }
                }
            }

            let mut has_learned = false;
            for (key, value) in &seen {
                has_learned |= self.oracle.learn(key, value.as_deref());
            }
            if !has_learned {
                let readable: BTreeSet<_> = seen.into_iter().map(|(key, _)| key.clone()).collect();
                return Ok(Reads { unreadable: keys.len() - readable.len(), readable, error });
            }
        }
    }

    /// Reads keys with `consistency=stale` through each of the nodes. All replicas must have
    /// applied the writes that the oracle knows of. Returns an error's description if any read
    /// fails.
    pub async fn read_stale(
        &self,
        nodes: &[&Node],
        keys: &BTreeSet<String>,
    ) -> Result<Option<String>, WrongValue> {
        let keys: Vec<&String> = keys.iter().collect();
        let mut readers = Vec::new();
        for node in nodes {
            let shares = keys.chunks(STALE_READS_PER_CONNECTION);
            readers.extend(shares.map(|share| self.read_stale_through(node, share)));
        }
        let errors = try_join_all(readers).await?;
        Ok(errors.into_iter().flatten().next())
    }

    /// Checks the JSON Lines of a complete export or backup. The error is a [`WrongValue`] if the
    /// lines contradict the oracle.
    pub fn check_export(&self, source: &str, lines: &str) -> anyhow::Result<()> {
        #[derive(Deserialize)]
        struct Line {
            key: String,
            value: Option<String>,
            value_b64: Option<String>,
        }

        let mut exported = BTreeSet::new();
        for line in lines.lines() {
            let line: Line = serde_json::from_str(line).with_context(|| format!("in {source}"))?;
            let value = line.value.or(line.value_b64).unwrap_or_default();
            self.oracle.check(source, &line.key, Some(&value))?;
            ensure!(exported.insert(line.key), "{source} repeats a key");
        }

        for key in self.oracle.keys().filter(|key| !exported.contains(*key)) {
            self.oracle.check(source, key, None)?;
        }
        Ok(())
    }

    async fn read_stale_through(
        &self,
        node: &Node,
        keys: &[&String],
    ) -> Result<Option<String>, WrongValue> {
        let source = format!("a stale read through {}", node.name);
        let until = Instant::now() + STALE_READS_TIMEOUT;
        let mut wire = Wire::new(node.client_address());
        let mut error = None;

        for key in keys {
            let get = Request::get(format!("{}?consistency=stale", kv_path(key.as_bytes())));
            let timeout = until.saturating_duration_since(Instant::now());
            match wire.exchange(&get, timeout).await {
                Exchange::Responded(reply) => match reply.status {
                    200 => {
                        let value = String::from_utf8_lossy(&reply.body);
                        self.oracle.check(&source, key, Some(&value))?;
                    }
                    404 => self.oracle.check(&source, key, None)?,
                    _ => error = Some(format!("{source} of {key} fails: {reply}")),
                },
                Exchange::NotSent(reason) | Exchange::Lost(reason) => {
                    return Ok(Some(format!("{source} of {key} fails: {reason}")));
                }
            }
        }
        Ok(error)
    }

    /// Sends writes and records their outcomes. Returns an error's description if any write has no
    /// definite result.
    async fn send(
        &mut self,
        node: &Node,
        path: &str,
        writes: Vec<Write>,
        timeout: Duration,
    ) -> Result<Option<String>, WrongValue> {
        let source = format!("a write through {}", node.name);
        let ops: Vec<BatchOp> = writes.iter().map(|write| write.op.clone()).collect();

        let error = match request(node, path, &ops, timeout).await {
            Response::Results(results) => {
                let mut error = None;
                for (write, result) in writes.into_iter().zip(results) {
                    error = self.record(&source, write, &result)?.or(error);
                }
                error
            }
            Response::Rejected(reply) => {
                let keys: Vec<_> = writes.iter().map(|write| &write.key).collect();
                return Err(WrongValue(format!("{source} of {keys:?} must succeed: {reply}")));
            }
            Response::NotApplied(reason) => Some(reason),
            Response::Unknown(reason) => {
                let changes = writes.into_iter().filter_map(|write| write.change);
                if path == TXN_PATH {
                    self.oracle.record_unknown(changes.collect());
                } else {
                    changes.for_each(|change| self.oracle.record_unknown(vec![change]));
                }
                Some(reason)
            }
        };
        Ok(error.map(|reason| format!("{source} fails: {reason}")))
    }

    /// Records the result of one write. Returns an error's description if it has failed.
    fn record(
        &mut self,
        source: &str,
        write: Write,
        result: &OpResult,
    ) -> Result<Option<String>, WrongValue> {
        let key = write.key;
        let status = result.status;

        match (result.outcome, write.change) {
            (Outcome::Applied, Some(change)) => {
                self.oracle.record_applied(change, result.version);
                if let Some(counter) = &result.value {
                    self.oracle.check(source, &key, Some(counter))?;
                }
                Ok(None)
            }
            (Outcome::Applied, None) => {
                Err(WrongValue(format!("{source} of {key} succeeds despite a false condition")))
            }
            (Outcome::NotApplied, Some(_)) if is_rejection(status) => {
                Err(WrongValue(format!("{source} of {key} must succeed, but returns {status}")))
            }
            (Outcome::NotApplied, None) if is_rejection(status) => Ok(None),
            (Outcome::Unknown, Some(change)) => {
                self.oracle.record_unknown(vec![change]);
                Ok(Some(describe(result)))
            }
            (Outcome::NotApplied, _) | (Outcome::Unknown, None) => Ok(Some(describe(result))),
        }
    }

    /// Returns a write of a key. One in ten requires an outdated version. Versions never repeat, so
    /// that write must fail however late it arrives.
    fn any_write(&mut self, key: &str) -> Write {
        let must_fail = self.rng.random_ratio(1, 10);
        let outdated_version = self.oracle.entry(key).outdated_version.filter(|_| must_fail);
        let Some(version) = outdated_version else { return self.valid_write(key) };

        let mut op = BatchOp::put(key, "the condition of this write was false");
        op.if_match = Some(VersionField::Number(version));
        Write { key: key.to_owned(), op, change: None }
    }

    /// Returns a write of a key that must succeed. One in three is conditional.
    fn valid_write(&mut self, key: &str) -> Write {
        let entry = self.oracle.entry(key).clone();

        let (mut op, value) = if entry.value.is_some() && self.rng.random_ratio(1, 8) {
            (BatchOp::delete(key), None)
        } else if key.starts_with(COUNTER) {
            let old = entry.value.as_deref().map_or(Ok(0), str::parse::<i64>);
            let by = self.rng.random_range(1..1000);
            let new = old.expect("only increments write a counter") + by;
            (BatchOp::incr(key, by), Some(new.to_string()))
        } else {
            let value = self.new_value(key);
            (BatchOp::put(key, &value), Some(value))
        };

        if self.rng.random_ratio(1, 3) {
            op.if_match = entry.version.map(VersionField::Number);
            op.if_none_match = entry.value.is_none().then(|| "*".to_owned());
        }
        Write { key: key.to_owned(), op, change: Some(Change { key: key.to_owned(), value }) }
    }

    /// Returns a unique value that does not compress.
    fn new_value(&mut self, key: &str) -> String {
        self.values += 1;
        let sizes = if key.starts_with(LARGE) { LARGE_BYTES } else { SMALL_BYTES };
        let bytes = self.rng.random_range(sizes);
        let filler = Alphanumeric.sample_string(&mut self.rng, bytes);
        format!("{key} write {} {filler}", self.values)
    }
}

impl Response {
    /// Returns the value or the error of each of `count` gets.
    fn into_values(self, count: usize) -> Vec<Result<Option<String>, String>> {
        let value_of = |result: OpResult| match result.status {
            200 => Ok(Some(result.value.or(result.value_b64).unwrap_or_default())),
            404 => Ok(None),
            _ => Err(describe(&result)),
        };
        match self {
            Self::Results(results) => results.into_iter().map(value_of).collect(),
            Self::Rejected(reason) | Self::NotApplied(reason) | Self::Unknown(reason) => {
                vec![Err(reason); count]
            }
        }
    }
}

async fn request(node: &Node, path: &str, ops: &[BatchOp], timeout: Duration) -> Response {
    let request = Request::post_json(path, &json!({ "ops": ops }))
        .header("kv-timeout-ms", timeout.as_millis().to_string());
    let mut wire = Wire::new(node.client_address());
    let reply = match wire.exchange(&request, timeout + RESPONSE_MARGIN).await {
        Exchange::Responded(reply) => reply,
        Exchange::NotSent(reason) => return Response::NotApplied(reason),
        Exchange::Lost(reason) => return Response::Unknown(reason),
    };

    if is_rejection(reply.status) {
        return Response::Rejected(reply.to_string());
    }
    if reply.problem().is_some_and(|problem| problem.outcome == Outcome::NotApplied) {
        return Response::NotApplied(reply.to_string());
    }
    match serde_json::from_slice(&reply.body) {
        Ok(BatchAnswer { results }) if results.len() == ops.len() => Response::Results(results),
        _ => Response::Unknown(reply.to_string()),
    }
}

/// Returns whether a status rejects a write because of the key's value or version.
fn is_rejection(status: u16) -> bool {
    matches!(status, 412 | 422)
}

fn describe(result: &OpResult) -> String {
    let detail = result.problem.as_ref().map_or("", |problem| &problem.detail);
    format!("{} {detail}", result.status)
}
