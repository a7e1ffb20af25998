//! A node's health, as one client sees it: how long the node has left calls unanswered.
//!
//! Calls avoid an unhealthy node. Probes in the background notice its return, so no call pays for that.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Uri};
use tokio::time::Instant;

use super::exchange::exchange;
use super::pool::NodePool;
use super::timeouts::Timeouts;

/// The pause between two probes of a node that calls are avoiding, and of a node that a call needs.
pub(super) const PROBE_PAUSE: Duration = Duration::from_secs(3);
pub(super) const URGENT_PROBE_PAUSE: Duration = Duration::from_millis(100);

/// In the order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeHealth {
    Responsive,
    /// Connections fail immediately, so trying the node costs little.
    Refusing,
    Silent,
}

#[derive(Debug, Default)]
pub(super) struct Probe {
    /// When the last probe failed, or when the running probe will time out.
    failed_at: Option<Instant>,
    is_reported: bool,
}

impl NodePool {
    pub fn health(&self, now: Instant) -> NodeHealth {
        let state = self.activity.state();
        if state.refusal.is_some() {
            NodeHealth::Refusing
        } else if state.unanswered_since.is_some_and(|since| now - since >= self.silence_max()) {
            NodeHealth::Silent
        } else {
            NodeHealth::Responsive
        }
    }

    /// Returns how long a node or a stream may leave calls unanswered before new calls avoid it.
    pub fn silence_max(&self) -> Duration {
        self.options.read_attempt_timeout / 3 * 2
    }

    /// Starts a probe, unless one is running or has failed within `pause`.
    pub fn probe_after(self: &Arc<Self>, pause: Duration) {
        let now = Instant::now();
        let mut probe = self.lock_probe();
        if probe.failed_at.is_some_and(|at| now < at + pause) {
            return;
        }
        let timeout = self.options.connect_timeout.saturating_add(self.silence_max());
        let deadline = *probe.failed_at.insert(now + timeout.min(5 * PROBE_PAUSE));
        let pool = Arc::clone(self);
        tokio::spawn(async move {
            pool.close_idle();
            let result = pool.check_liveness(deadline).await;
            let mut probe = pool.lock_probe();
            let node = &*pool.authority;
            probe.failed_at = result.is_err().then(Instant::now);
            match (std::mem::replace(&mut probe.is_reported, result.is_err()), result) {
                (false, Err(reason)) => tracing::warn!(node, reason, "failing over to other nodes"),
                (true, Ok(())) => tracing::info!(node, "the node responds again"),
                (false, Ok(())) | (true, Err(_)) => {}
            }
        });
    }

    /// Succeeds if the node responds at all.
    pub async fn check_liveness(&self, deadline: Instant) -> Result<(), String> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static("/livez");
        exchange(self, &request, &Timeouts::until(deadline))
            .await
            .unless_gateway_error(self)
            .into_result()
            .map(drop)
    }

    fn lock_probe(&self) -> MutexGuard<'_, Probe> {
        self.probe.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
