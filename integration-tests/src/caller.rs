//! An HTTP client that sends each call once, to a given node, and reports its exact outcome.

use std::time::Duration;

use anyhow::{Context, bail};
use kvapi::paths::kv_path;

use crate::history::{Call, Outcome};
use crate::wire::{Exchange, Reply, Request, Wire};

/// A client with at most one connection to each node.
#[derive(Debug)]
pub struct Caller {
    wires: Vec<Wire>,
}

/// The outcome of a call, with the reason for a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallResult {
    pub outcome: Outcome,
    /// Why the outcome is `NotApplied` or `Unknown`. Empty otherwise.
    pub reason: String,
}

impl Caller {
    pub fn new(addresses: &[String]) -> Self {
        Self { wires: addresses.iter().map(Wire::new).collect() }
    }

    /// Opens the connection to a node ahead of the next request.
    pub async fn connect(&mut self, node: usize, timeout: Duration) -> anyhow::Result<()> {
        self.wires[node].connect(timeout).await
    }

    /// Sends a call to a node.
    ///
    /// # Errors
    /// Fails if the response violates the API contract. That is a bug, not an outcome.
    pub async fn call(
        &mut self,
        node: usize,
        key: &[u8],
        call: Call,
        timeout: Duration,
    ) -> anyhow::Result<CallResult> {
        let request = request_of(key, call);
        match self.wires[node].exchange(&request, timeout).await {
            Exchange::Responded(reply) => {
                let outcome = outcome_of(call, &reply).with_context(|| {
                    format!("{} {} returned {reply}", request.method, request.path)
                })?;
                let is_failure = matches!(outcome, Outcome::NotApplied | Outcome::Unknown);
                let reason = if is_failure { reply.to_string() } else { String::new() };
                Ok(CallResult { outcome, reason })
            }
            Exchange::NotSent(reason) => Ok(CallResult { outcome: Outcome::NotApplied, reason }),
            Exchange::Lost(reason) => Ok(CallResult { outcome: Outcome::Unknown, reason }),
        }
    }

    /// Retries a write on each node in turn until it is acknowledged, and returns its version.
    /// Meant for test setup.
    pub async fn put_with_retries(&mut self, key: &[u8], value: u64) -> anyhow::Result<u64> {
        let mut last = String::new();
        for attempt in 0..60 {
            let node = attempt % self.wires.len();
            let result = self.call(node, key, Call::Put(value), Duration::from_secs(2)).await?;
            match result.outcome {
                Outcome::Written(version) => return Ok(version),
                _ => last = result.reason,
            }
        }
        bail!("no node acknowledged the write; last error: {last}")
    }
}

/// Builds the HTTP request for a call.
pub fn request_of(key: &[u8], call: Call) -> Request {
    let path = kv_path(key);
    match call {
        Call::Get => Request::get(path),
        Call::Put(value) => Request::put(path, value.to_string()),
        Call::PutFor { value, ttl_ms } => {
            let ttl = f64::from(ttl_ms) / 1000.0;
            Request::put(format!("{path}?ttl={ttl}"), value.to_string())
        }
        Call::Create(value) => Request::put(path, value.to_string()).header("if-none-match", "*"),
        Call::Swap { version, value } => {
            Request::put(path, value.to_string()).header("if-match", format!("\"{version}\""))
        }
        Call::Delete => Request::new("DELETE", path),
        Call::DeleteIf(version) => {
            Request::new("DELETE", path).header("if-match", format!("\"{version}\""))
        }
    }
}

/// Maps a response to the call's outcome. Fails if the response violates the API contract.
pub fn outcome_of(call: Call, reply: &Reply) -> anyhow::Result<Outcome> {
    let is_read = !call.is_write();
    Ok(match reply.status {
        200 if is_read => {
            let value = std::str::from_utf8(&reply.body)?.parse()?;
            Outcome::Found { value, version: reply.version().context("a value without version")? }
        }
        404 if is_read => Outcome::Absent,
        204 if call.value().is_some() => {
            Outcome::Written(reply.version().context("an acknowledgement without version")?)
        }
        204 if !is_read => Outcome::Deleted,
        412 if matches!(call, Call::Create(_) | Call::Swap { .. } | Call::DeleteIf(_)) => {
            Outcome::Refused(reply.version())
        }
        429 | 503 | 507 => {
            match reply.problem().context("an error response without a problem document")?.outcome {
                kvapi::Outcome::NotApplied => Outcome::NotApplied,
                kvapi::Outcome::Applied | kvapi::Outcome::Unknown => bail!("the wrong outcome"),
            }
        }
        504 => {
            match reply.problem().context("an error response without a problem document")?.outcome {
                kvapi::Outcome::Unknown => Outcome::Unknown,
                kvapi::Outcome::NotApplied if is_read => Outcome::Unknown,
                kvapi::Outcome::Applied | kvapi::Outcome::NotApplied => bail!("the wrong outcome"),
            }
        }
        other => bail!("status {other} is invalid for this call"),
    })
}
