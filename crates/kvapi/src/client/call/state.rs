//! What a call remembers across its attempts: the time that is left, and the error to return.

use std::sync::Arc;
use std::time::Duration;

use retry::{Backoff, jittered};
use tokio::time::Instant;

use super::{Call, Effect};
use crate::client::timeouts::Timeouts;
use crate::client::{Client, ClientError};
use crate::problem::{Outcome, Problem, ProblemCode};

/// Upper limit of the time reserved for a response to travel back. The margin is this or a tenth of
/// the client's deadline, whichever is less, and is subtracted from the timeout that is sent to the
/// node. No retry starts with less than twice the margin left, because a late response would turn a
/// write that was certainly not applied into an unknown outcome.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(250);
/// The same as the `Retry-After` of an overloaded node. A call keeps waiting while it has four times as long.
const SHED_BACKOFF: Duration = Duration::from_secs(1);
/// A call fails after this many rounds in which every TLS handshake has failed. One round is not
/// enough, because a load balancer may also have nodes with a valid certificate.
const MISCONFIGURED_ROUNDS_MAX: u32 = 4;
const STRETCH_MAX: u32 = 8;

/// The state of a call across its attempts.
pub(super) struct CallState {
    started: Instant,
    deadline: Instant,
    response_margin: Duration,
    /// Nodes to skip until all others have been tried.
    pub(super) avoided: Vec<Arc<str>>,
    pub(super) backoff: Backoff,
    /// The silence that ends an attempt.
    silence: Duration,
    /// The factor for the silence and the connect timeout.
    stretch: u32,
    /// Whether a connection has timed out in this round over the nodes.
    pub(super) has_connect_timeout: bool,
    pub(super) redirects: u32,
    /// Whether nodes should forward the call to its leader.
    pub(super) needs_forwarding: bool,
    /// Whether every attempt has failed in its TLS handshake.
    pub(super) is_misconfigured: bool,
    /// The last rejection. It takes precedence over `transport_error`.
    pub(super) rejection: Option<Box<Problem>>,
    /// Why the last unanswered attempt got no response.
    pub(super) transport_error: Option<String>,
    /// Whether an earlier attempt may have been applied.
    pub(super) is_unknown: bool,
    pub(super) has_renewed_stamp: bool,
}

impl Client {
    /// Returns the state of a call that starts now.
    pub(super) fn begin_call(&self, call: &Call) -> CallState {
        let started = Instant::now();
        CallState {
            started,
            deadline: started + self.deadline,
            response_margin: RESPONSE_MARGIN_MAX.min(self.deadline / 10),
            avoided: call.avoided.clone(),
            backoff: self.backoff(),
            silence: self.attempt_timeout(call).min(self.deadline),
            stretch: 1,
            has_connect_timeout: false,
            redirects: 0,
            needs_forwarding: false,
            is_misconfigured: true,
            rejection: None,
            transport_error: None,
            is_unknown: false,
            has_renewed_stamp: false,
        }
    }
}

impl CallState {
    /// If no node has responded, the link or a proxy may be too slow for a handshake. Abandoning further handshakes would
    /// keep it so.
    pub(super) fn begin_round(&mut self) {
        self.avoided.clear();
        if std::mem::take(&mut self.has_connect_timeout) && self.rejection.is_none() {
            self.stretch = (2 * self.stretch).min(STRETCH_MAX);
        }
    }

    pub(super) fn timeouts(&self, effect: Effect, began: Instant) -> Timeouts {
        let Self { deadline, response_margin, silence, stretch, .. } = *self;
        let silence = silence * stretch;
        // Without time for another attempt, this attempt must not miss its response.
        let next_at_least = self.backoff.ceiling() + response_margin * 2 + silence / 4;
        // A node that forwards may wait for an election, and then reports that nothing was applied.
        let retry_by = match effect == Effect::Write || self.needs_forwarding {
            true => began,
            false => began + (deadline - began).saturating_sub(next_at_least),
        };
        let silence_max = silence.max((deadline - began) / 2);
        Timeouts { began, deadline, response_margin, silence, silence_max, retry_by, stretch }
    }

    /// Pauses a call that its node would not complete in time, and fails it if that is still so afterward. Without the
    /// pause, callers that loop would starve the calls in flight.
    pub(super) async fn wait_for_capacity(
        &mut self,
        now: Instant,
        admits: impl Fn(Instant) -> bool,
    ) -> Result<(), ClientError> {
        let pause = (self.deadline - now) / 4;
        tokio::time::sleep_until(now + jittered(pause.min(SHED_BACKOFF))).await;
        let now = Instant::now();
        let detail = "the node has too many calls of this client to respond in time";
        self.rejection = Some(Box::new(Problem::new(ProblemCode::Overloaded, detail)));
        if pause >= SHED_BACKOFF || admits(now) {
            self.check_time(now)
        } else {
            Err(self.final_error())
        }
    }

    /// Returns whether another round over the nodes would fail until an operator acts.
    pub(super) fn is_hopeless(&self) -> bool {
        let code = self.rejection.as_ref().map(|problem| problem.code);
        code == Some(ProblemCode::ClusterNotInitialised)
            || (self.is_misconfigured && self.backoff.failures() >= MISCONFIGURED_ROUNDS_MAX)
    }

    /// Fails the call if a request sent at `send_at` would leave too little time for its response.
    pub(super) fn check_time(&mut self, send_at: Instant) -> Result<(), ClientError> {
        let has_time = send_at + self.response_margin * 2 < self.deadline;
        if has_time { Ok(()) } else { Err(self.final_error()) }
    }

    /// Converts a permanent rejection to the call's error. Rejections for access or disk space
    /// cover only the last attempt, so an earlier unknown outcome stays unknown.
    pub(super) fn permanent_error(&self, error: ClientError) -> ClientError {
        let ClientError::Problem(problem) = &error else { return error };
        let concerns_this_attempt = matches!(
            problem.code,
            ProblemCode::Unauthenticated
                | ProblemCode::Forbidden
                | ProblemCode::TlsRequired
                | ProblemCode::ForeignSite
                | ProblemCode::Barred
                | ProblemCode::DiskFull
        );
        match self.is_unknown && concerns_this_attempt {
            true => ClientError::Unknown { reason: error.to_string() },
            false => error,
        }
    }

    pub(super) fn final_error(&mut self) -> ClientError {
        if self.is_unknown {
            let rejection = self.rejection.take().map(|rejection| match rejection.outcome {
                Outcome::Unknown => rejection.detail,
                _ => format!(
                    "one attempt may have been applied, and a retry failed: {}",
                    without_leader(rejection).detail
                ),
            });
            let last = rejection.or(self.transport_error.take());
            return ClientError::Unknown { reason: last.unwrap_or_default() };
        }
        if let Some(rejection) = self.rejection.take() {
            return ClientError::Problem(without_leader(rejection));
        }
        let last = self.transport_error.take().unwrap_or_else(|| "no more nodes to try".to_owned());
        ClientError::Unreachable { waited: self.started.elapsed(), last }
    }
}

/// Converts a final `NotLeader` without a leader hint to `NoLeader`: if no node could name a leader
/// before the deadline, the partition has none.
fn without_leader(rejection: Box<Problem>) -> Box<Problem> {
    if rejection.code != ProblemCode::NotLeader || rejection.leader.is_some() {
        return rejection;
    }
    let partition =
        rejection.partition.map_or("the partition".to_owned(), |it| format!("partition {it}"));
    let detail = format!("{partition} has no reachable leader");
    let problem = Problem::new(ProblemCode::NoLeader, detail).with_hint("kvctl status");
    Box::new(Problem { epoch: rejection.epoch, partition: rejection.partition, ..problem })
}
