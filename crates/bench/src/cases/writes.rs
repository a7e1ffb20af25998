//! Measured writes to ringkv through the load generator, with a count of each kind of error.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use loadgen::{
    Client, Completion, ConnectionError, Operation, Report, RingkvClient, RunOptions, Schedule,
    Target, Write, classify,
};
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::http;
use crate::session::{Load, Session};

/// A prime larger than any key count, so multiplying by it modulo the count visits each key once,
/// in scattered order.
const STRIDE: u64 = 2_654_435_761;

/// A closed loop of writes.
pub struct Writes<'a> {
    /// Clients, keys and values.
    pub load: &'a Load,
    pub write: Write,
    pub keys: Keys,
    /// Maximum duration of the loop.
    pub duration: Duration,
}

/// Which keys are written.
#[derive(Clone, Copy)]
pub enum Keys {
    /// Uniformly random keys.
    Random,
    /// Each even key or each odd key once, in a fixed scattered order. The loop ends when they run
    /// out.
    EachOnce {
        /// 0 for the even keys, 1 for the odd keys.
        parity: u64,
        /// The position in that order at which the loop starts.
        first: u64,
    },
}

/// Failed requests by status and problem code.
#[derive(Debug, Default)]
pub struct Errors(pub BTreeMap<String, u64>);

impl Errors {
    pub fn count(&mut self, error: String) {
        *self.0.entry(error).or_default() += 1;
    }
}

impl fmt::Display for Errors {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> =
            self.0.iter().map(|(error, count)| format!("{count} x {error}")).collect();
        formatter.write_str(&if counts.is_empty() { "none".to_owned() } else { counts.join(", ") })
    }
}

impl Writes<'_> {
    /// Runs the loop. Returns the report and the errors by kind.
    pub fn run(&self, session: &Session, cluster: &Cluster) -> Result<(Report, Errors)> {
        let target = cluster.ringkv_target().context("the cluster is not ringkv")?;
        let target = Arc::new(Target { timeout: http::TIMEOUT, ..target.clone() });
        let (plan, errors) = (self.load.plan(1), Arc::<Mutex<Errors>>::default());
        let should_stop = Arc::new(AtomicBool::new(false));
        let options = RunOptions {
            should_stop: Arc::clone(&should_stop),
            ..session.run_options(self.load.clients)
        };
        let client = |number| Writer {
            client: RingkvClient::new(Arc::clone(&target), Arc::clone(&plan), number)
                .with_write(self.write),
            keys: self.keys,
            pairs: self.load.keys / 2,
            errors: Arc::clone(&errors),
            should_stop: Arc::clone(&should_stop),
            is_interrupted: Arc::clone(&session.is_interrupted),
        };
        let report = loadgen::run(&plan, Schedule::Closed(self.duration), &options, client)?;
        session.check_interrupted()?;
        let errors = std::mem::take(&mut *errors.lock());
        Ok((report, errors))
    }
}

struct Writer {
    client: RingkvClient,
    keys: Keys,
    /// The number of even keys, and of odd keys.
    pairs: u64,
    errors: Arc<Mutex<Errors>>,
    should_stop: Arc<AtomicBool>,
    is_interrupted: Arc<AtomicBool>,
}

impl Client for Writer {
    async fn perform(&mut self, index: u64, operation: Operation) -> (Completion, u64) {
        let (key, is_last) = match self.keys {
            Keys::Random => (operation.key, false),
            Keys::EachOnce { parity, first } => {
                ((first + index) * STRIDE % self.pairs * 2 + parity, index + 1 >= self.pairs)
            }
        };
        if is_last || self.is_interrupted.load(Ordering::Relaxed) {
            self.should_stop.store(true, Ordering::Relaxed);
        }
        let (response, redirects) =
            self.client.request(index, Operation { key, ..operation }).await;
        let completion = classify(operation.kind, &response);
        if completion != Completion::Done {
            let error = match &response {
                Ok(response) => http::describe(response.status, &response.error_body),
                Err(ConnectionError::NotSent) => "no connection".to_owned(),
                Err(ConnectionError::Broken) => "broken connection".to_owned(),
                Err(ConnectionError::Timeout) => "client timeout".to_owned(),
            };
            self.errors.lock().count(error);
        }
        (completion, redirects)
    }
}
