//! Polls a node for the cluster's alarms, as a monitoring system would, and checks that they match
//! the injected fault.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use kvapi::alarms::{ActiveAlarm, AlarmKind};
use kvapi::overview::{OVERVIEW_PATH, Overview};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::wait::{hold, wait_for};
use crate::wire::{Exchange, Request, Wire};

/// Each poll queries all nodes, so frequent polls would be a load of their own.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Collects alarms until it is dropped.
pub(super) struct AlarmMonitor {
    seen: Arc<Mutex<Seen>>,
    _poller: JoinSet<()>,
}

#[derive(Default)]
struct Seen {
    /// The nodes that have been killed so far. Only they may cause alarms.
    killed: BTreeSet<String>,
    reported_down: BTreeSet<String>,
    /// By code and node, because an alarm's detail changes with every poll.
    false_alarms: BTreeSet<(String, Option<String>)>,
    polls: u32,
    failed_polls: u32,
}

impl AlarmMonitor {
    /// Starts polling the node with this client address.
    pub fn start(address: String) -> Self {
        let seen = Arc::default();
        let mut poller = JoinSet::new();
        poller.spawn(poll_forever(Wire::new(address), Arc::clone(&seen)));

        Self { seen, _poller: poller }
    }

    /// Accepts alarms about this node from now on. Call it before killing the node.
    pub fn expect_loss_of(&self, name: &str) {
        self.seen.lock().killed.insert(name.to_owned());
    }

    /// Fails if there was a false alarm, or if a killed node was never reported as down.
    pub fn finish(self) -> anyhow::Result<()> {
        let seen = self.seen.lock();
        println!("alarms: {} polls, of which {} failed", seen.polls, seen.failed_polls);
        seen.check()
    }
}

impl Seen {
    fn record(&mut self, alarm: &ActiveAlarm) {
        let node = alarm.node.as_ref().map(ToString::to_string);
        let Some(killed) = node.clone().filter(|name| self.killed.contains(name)) else {
            if self.false_alarms.insert((alarm.code.clone(), node)) {
                println!("false alarm: {}: {}", alarm.code, alarm.detail);
            }
            return;
        };

        if alarm.kind() == Some(AlarmKind::NodeDown) {
            self.reported_down.insert(killed);
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.false_alarms.is_empty(), "{} false alarms", self.false_alarms.len());

        let missed: Vec<_> = self.killed.difference(&self.reported_down).collect();
        ensure!(missed.is_empty(), "these killed nodes were never reported as down: {missed:?}");
        Ok(())
    }
}

/// Waits until the node with this client address shows no alarm.
pub(super) async fn wait_cleared(address: String, timeout: Duration) -> anyhow::Result<()> {
    let are_cleared = async || {
        hold(POLL_INTERVAL).await;

        let alarms = poll(&mut Wire::new(address.clone())).await.ok_or("no response")?;
        match alarms.first() {
            Some(alarm) => Err(format!("{}: {}", alarm.code, alarm.detail)),
            None => Ok(()),
        }
    };
    wait_for("all alarms to clear", timeout, are_cleared).await
}

async fn poll_forever(mut wire: Wire, seen: Arc<Mutex<Seen>>) {
    loop {
        let alarms = poll(&mut wire).await;
        {
            let mut seen = seen.lock();
            seen.polls += 1;
            seen.failed_polls += u32::from(alarms.is_none());
            for alarm in alarms.iter().flatten() {
                seen.record(alarm);
            }
        }

        hold(POLL_INTERVAL).await;
    }
}

async fn poll(wire: &mut Wire) -> Option<Vec<ActiveAlarm>> {
    let request = Request::get(OVERVIEW_PATH);
    let Exchange::Responded(reply) = wire.exchange(&request, POLL_TIMEOUT).await else {
        return None;
    };

    let overview: Overview = serde_json::from_slice(&reply.body).ok()?;
    Some(overview.alarms)
}
