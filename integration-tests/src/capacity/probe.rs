//! A light, steady client of one node. It never retries, so it sees every failure.

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::Node;
use crate::measure::Times;
use crate::outage::bulk::{Errors, REQUEST_TIMEOUT};
use crate::wire::{Exchange, Reply, Request, Wire};

/// Time between two writes. Each write is followed by a read.
const PACE: Duration = Duration::from_millis(50);
/// Enough keys to reach most partitions.
const KEYS: u64 = 1024;

/// The results of one probe.
pub struct Probe {
    /// Failed requests, including those that flow control rejected.
    pub errors: Errors,
    node: String,
    wire: Wire,
    latencies: Vec<Duration>,
}

impl Probe {
    /// Writes and reads small values until `is_over` is set.
    ///
    /// # Errors
    /// Fails if a read does not return the value that was just written.
    pub async fn run(node: &Node, is_over: &Cell<bool>) -> anyhow::Result<Self> {
        let mut probe = Self {
            errors: Errors::default(),
            node: node.name.clone(),
            wire: Wire::new(node.client_address()),
            latencies: Vec::new(),
        };
        let mut pace = interval(PACE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A write with an unknown outcome must not overwrite a later one, so each run has its own
        // keys.
        let (run, mut round) = (rand::random::<u32>(), 0_u64);
        while !is_over.get() {
            pace.tick().await;
            round += 1;
            let path = format!("/v1/kv/probe-{run:08x}-{}", round % KEYS);
            let value = round.to_string();
            if probe.send(&Request::put(&path, value.clone())).await.is_some()
                && let Some(reply) = probe.send(&Request::get(&path)).await
            {
                ensure!(reply.body == value.as_bytes(), "{path} is not {value}: {reply}");
            }
        }
        Ok(probe)
    }

    async fn send(&mut self, request: &Request) -> Option<Reply> {
        let started = Instant::now();
        match Box::pin(self.wire.exchange(request, REQUEST_TIMEOUT)).await {
            Exchange::Responded(reply) if matches!(reply.status, 200 | 204) => {
                self.latencies.push(started.elapsed());
                Some(reply)
            }
            failed => {
                self.errors.count_failure(request, &failed);
                None
            }
        }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let times = Times::of(self.latencies.clone());
        write!(formatter, "probe of {}: {times}, failed {:?}", self.node, self.errors.failed)
    }
}
