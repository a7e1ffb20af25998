//! The retry loop: chooses a node, sends the request, updates the routes from the response, and
//! decides whether to retry. All retry decisions are in [`classify`] and [`Client::call`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use placement::{Epoch, PartitionId};
use retry::{Backoff, jittered};
use tokio::time::Instant;

use super::choice::Choice;
use super::exchange::{Exchange, exchange_in_turn};
use super::health::{NodeHealth, URGENT_PROBE_PAUSE};
use super::multiplexer::exchange_multiplexed;
use super::timeouts::Timeouts;
use super::{Client, ClientError, RouteTable};
use crate::claim::KV_CLAIM;
use crate::contents::CONTENTS_PATH;
use crate::headers::{CONTENT_TYPE_PROBLEM, KV_RING_EPOCH, KV_ROUTE, KV_SERVED_BY};
use crate::paths::{KeyCall, KeyPath};
use crate::problem::{Outcome, Problem, ProblemCode, Retry};

/// Number of consecutive redirects that are followed without backoff. The limit is needed because
/// two nodes may name each other during a leader change.
const IMMEDIATE_REDIRECTS_MAX: u32 = 2;
/// Upper limit of the time reserved for a response to travel back. The margin is this or a tenth of
/// the client's deadline, whichever is less, and is subtracted from the timeout that is sent to the
/// node. No retry starts with less than twice the margin left, because a late response would turn a
/// write that was certainly not applied into an unknown outcome.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(250);
/// The cluster replaces a failed leader sooner than this. So if a leader has been unreachable for
/// longer, only this client's route to it is broken, and another node forwards the call.
const FORWARD_AFTER: Duration = Duration::from_secs(3);
/// The same as the `Retry-After` of an overloaded node. A call keeps waiting while it has four times as long.
const SHED_BACKOFF: Duration = Duration::from_secs(1);
/// A call fails after this many rounds in which every TLS handshake has failed. One round is not
/// enough, because a load balancer may also have nodes with a valid certificate.
const MISCONFIGURED_ROUNDS_MAX: u32 = 4;
const STRETCH_MAX: u32 = 8;

/// A call's effect on the data, which determines whether it can be retried after an unknown
/// outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The call changes nothing.
    Read,
    /// A write that must not be retried after an unknown outcome.
    Write,
    /// A write that is applied at most once, however often it is sent.
    IdempotentWrite,
}

/// The destination of a call.
#[derive(Clone, Debug)]
pub(super) enum Target {
    /// The leader of the partition with this key hash.
    Key(u64),
    /// Any node.
    Any,
    /// One node, by address.
    Node(Arc<str>),
}

/// A call before it is bound to a node.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) method: Method,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) effect: Effect,
    pub(super) target: Target,
    /// Whether to cache the responding node as the partition's leader.
    pub(super) learns_leader: bool,
    /// Nodes to try only after all others.
    pub(super) avoided: Vec<Arc<str>>,
}

/// A response extension that marks that an earlier attempt of the call has an unknown outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlierUnknown;

/// The decision that follows from a response.
enum Verdict {
    Done(Response<Bytes>),
    Failed(ClientError),
    Retry(Problem, RetryAction),
}

/// How to retry after a rejection.
enum RetryAction {
    /// Follow the leader hint in the problem document.
    Redirect,
    /// Try another node after this delay.
    OtherNode(Duration),
    /// Try another node immediately, if there is one. A spare that has just started does not know
    /// its cluster yet.
    OtherNodeImmediately,
    /// Try the same node after this delay.
    SameNode(Duration),
}

/// The state of a call across its attempts.
struct CallState {
    started: Instant,
    deadline: Instant,
    response_margin: Duration,
    /// Nodes to skip until all others have been tried.
    avoided: Vec<Arc<str>>,
    backoff: Backoff,
    /// The silence that ends an attempt.
    silence: Duration,
    /// The factor for the silence and the connect timeout.
    stretch: u32,
    /// Whether a connection has timed out in this round over the nodes.
    has_connect_timeout: bool,
    redirects: u32,
    /// Whether nodes should forward the call to its leader.
    needs_forwarding: bool,
    /// Whether every attempt has failed in its TLS handshake.
    is_misconfigured: bool,
    /// The last rejection. It takes precedence over `transport_error`.
    rejection: Option<Box<Problem>>,
    /// Why the last unanswered attempt got no response.
    transport_error: Option<String>,
    /// Whether an earlier attempt may have been applied.
    is_unknown: bool,
}

impl Client {
    /// Returns the state of a call that starts now.
    fn begin_call(&self, call: &Call) -> CallState {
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
        }
    }

    /// Sends a call and retries it until it succeeds, fails permanently, or reaches its deadline.
    pub(super) async fn call(&self, call: &Call) -> Result<Response<Bytes>, ClientError> {
        let mut state = self.begin_call(call);

        loop {
            let routes = self.routes();
            let now = Instant::now();
            let Some(mut choice) = self.choose(call, routes.as_deref(), &state.avoided, now)?
            else {
                if state.is_hopeless() {
                    return Err(state.final_error());
                }
                state.begin_round();
                self.back_off(&mut state, Duration::ZERO).await?;
                continue;
            };
            choice.is_direct &= !state.needs_forwarding;

            let node = &choice.pool.authority;
            let timeouts = state.timeouts(call.effect, now);
            let admits = |now: Instant| {
                choice.pool.multiplexer.shedder.admits(timeouts.remaining(now), now.into_std())
            };
            // Only another attempt can resolve an unknown outcome.
            if self.is_multiplexed(call) && !state.is_unknown && !admits(now) {
                state.wait_for_capacity(now, admits).await?;
                continue;
            }

            let exchange = self.attempt(call, &choice, routes.as_deref(), &timeouts).await;
            state.is_misconfigured &=
                matches!(&exchange, Exchange::NotSent(error) if error.is_misconfigured);

            let wait = match exchange {
                Exchange::Responded(response) => {
                    self.check_epoch(&response, node);
                    match classify(call, node, response) {
                        Verdict::Done(mut response) => {
                            if state.is_unknown {
                                response.extensions_mut().insert(EarlierUnknown);
                            }
                            self.learn_serving_node(call, routes.as_deref(), &response);
                            self.shared.retries.deposit(1);
                            return Ok(response);
                        }
                        Verdict::Failed(error) => return Err(state.permanent_error(error)),
                        Verdict::Retry(problem, action) => {
                            state.is_unknown |= call.effect == Effect::IdempotentWrite
                                && problem.outcome == Outcome::Unknown;
                            let wait = self.prepare_retry(call, node, &problem, action, &mut state);
                            state.rejection = Some(Box::new(problem));
                            wait
                        }
                    }
                }
                Exchange::NotSent(error) => {
                    state.has_connect_timeout |= error.is_connect_timeout;
                    self.fail_over(call, node, error.reason, &mut state);
                    state.check_time(Instant::now())?;
                    None
                }
                Exchange::Broken(reason) => {
                    self.fail_over(call, node, reason.clone(), &mut state);
                    if call.effect == Effect::Write {
                        return Err(ClientError::Unknown { reason });
                    }
                    state.is_unknown |= call.effect == Effect::IdempotentWrite;
                    Some(Duration::ZERO)
                }
            };

            if let Some(wait) = wait {
                self.back_off(&mut state, wait).await?;
            }
        }
    }

    async fn attempt(
        &self,
        call: &Call,
        choice: &Choice,
        routes: Option<&RouteTable>,
        timeouts: &Timeouts,
    ) -> Exchange {
        let pools = &self.shared.pools;
        let pool = &choice.pool;
        let mut request = build_request(call, choice, routes);
        timeouts.set_header(request.headers_mut(), timeouts.began);
        request.headers_mut().extend(self.claim.map(|claim| (KV_CLAIM, claim.header())));
        self.add_pin(request.headers_mut());
        if pool.activity.record_call(timeouts.began) >= pool.silence_max() {
            pool.close_idle();
        }
        let exchange = match self.is_multiplexed(call) {
            true => exchange_multiplexed(pools, pool, request, timeouts).await,
            false => Box::pin(exchange_in_turn(pools, pool, &request, 0, timeouts)).await,
        };
        exchange.unless_gateway_error(pool)
    }

    fn is_multiplexed(&self, call: &Call) -> bool {
        self.multiplexes
            && KeyPath::split(call.uri.path()).is_some_and(|path| path.call == KeyCall::Kv)
    }

    /// Leaves a node that has not responded.
    fn fail_over(&self, call: &Call, node: &Arc<str>, reason: String, state: &mut CallState) {
        self.forget_leader(call, node);
        state.avoided.push(Arc::clone(node));
        state.transport_error = Some(reason);
        self.refresh_after_failure();
    }

    /// Returns whether a node has recently rejected a request as overloaded.
    pub(crate) fn has_seen_overload(&self) -> bool {
        self.shared.pacer.has_seen_overload()
    }

    /// Returns the silence that ends an attempt. Requests without a key
    /// get more time, because the node queries other nodes and waits for unresponsive ones. So do
    /// restores, which are large.
    fn attempt_timeout(&self, call: &Call) -> Duration {
        let options = &self.shared.options;
        match call.target {
            Target::Key(_) if call.uri.path() != CONTENTS_PATH => options.read_attempt_timeout,
            // An overloaded node starts a request after up to half of its timeout.
            _ if self.has_seen_overload() => {
                options.read_attempt_timeout.max(self.deadline / 4 * 3)
            }
            Target::Key(_) | Target::Any | Target::Node(_) => {
                options.read_attempt_timeout.max(self.deadline / 2)
            }
        }
    }

    /// Updates the routes after a rejection. Returns the minimum delay before the next attempt, or
    /// `None` to retry immediately.
    fn prepare_retry(
        &self,
        call: &Call,
        node: &Arc<str>,
        problem: &Problem,
        action: RetryAction,
        state: &mut CallState,
    ) -> Option<Duration> {
        if problem.code == ProblemCode::Overloaded {
            self.shared.pacer.note_overload();
        }

        match action {
            RetryAction::SameNode(wait) => Some(wait),
            RetryAction::OtherNode(wait) => {
                self.forget_leader(call, node);
                state.avoided.push(Arc::clone(node));
                Some(wait)
            }
            RetryAction::OtherNodeImmediately => {
                self.forget_leader(call, node);
                state.avoided.push(Arc::clone(node));
                None
            }
            RetryAction::Redirect => {
                self.forget_leader(call, node);
                let learned = self.learn_leader_hint(call, problem);
                let unreachable = learned.as_ref().and_then(|leader| self.unreachable_for(leader));
                if unreachable >= Some(FORWARD_AFTER) && !state.needs_forwarding {
                    state.needs_forwarding = true;
                    return None;
                }
                let is_new = unreachable.is_none()
                    && learned
                        .is_some_and(|leader| leader != *node && !state.avoided.contains(&leader));
                state.redirects += 1;
                if is_new && state.redirects <= IMMEDIATE_REDIRECTS_MAX {
                    return None;
                }
                state.redirects = 0;
                if !is_new {
                    state.avoided.push(Arc::clone(node));
                }
                Some(Duration::ZERO)
            }
        }
    }

    /// Returns for how long the client has failed to reach a leader, and probes that leader.
    fn unreachable_for(&self, leader: &str) -> Option<Duration> {
        let pool = self.shared.pools.get(leader).ok()?;
        let now = Instant::now();
        (pool.health(now) != NodeHealth::Responsive).then(|| {
            pool.probe_after(URGENT_PROBE_PAUSE);
            self.refresh_after_failure();
            pool.activity.record_call(now)
        })
    }

    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(self.shared.options.backoff_min, self.shared.options.backoff_max)
    }

    /// Backs off before the next attempt. Fails the call if too little time would remain.
    async fn back_off(&self, state: &mut CallState, at_least: Duration) -> Result<(), ClientError> {
        let earliest = Instant::now() + at_least;
        loop {
            let until = earliest.max(Instant::now() + state.backoff.next_delay());
            state.check_time(until)?;
            tokio::time::sleep_until(until).await;
            if self.shared.retries.withdraw() {
                return Ok(());
            }
        }
    }

    fn partition_of(&self, call: &Call) -> Option<(Arc<RouteTable>, PartitionId)> {
        let Target::Key(hash) = call.target else {
            return None;
        };
        let routes = self.routes()?;
        let partition = routes.ring().partition_bits().partition_of(hash);
        Some((routes, partition))
    }

    /// Removes the node as the partition's cached leader, after it failed to serve the call.
    fn forget_leader(&self, call: &Call, authority: &str) {
        if let Some((routes, partition)) = self.partition_of(call)
            && let Some(index) = routes.node_by_address(authority)
        {
            routes.forget(partition, index);
        }
    }

    /// Caches the leader that a rejection names, and returns its address.
    fn learn_leader_hint(&self, call: &Call, problem: &Problem) -> Option<Arc<str>> {
        let (routes, partition) = self.partition_of(call)?;
        let leader = problem.leader.as_ref()?;
        let index = routes
            .node_by_name(leader.name.as_str())
            .or_else(|| routes.node_by_address(&leader.client_address))?;
        routes.learn(partition, index);
        Some(Arc::from(routes.nodes()[index].client_address.as_str()))
    }

    fn learn_serving_node(
        &self,
        call: &Call,
        routes: Option<&RouteTable>,
        response: &Response<Bytes>,
    ) {
        let learns = call.learns_leader && !self.is_spread(call);
        let (Target::Key(hash), Some(routes), true) = (&call.target, routes, learns) else {
            return;
        };
        let server = response.headers().get(KV_SERVED_BY).and_then(|name| name.to_str().ok());
        if let Some(index) = server.and_then(|name| routes.node_by_name(name)) {
            routes.learn(routes.ring().partition_bits().partition_of(*hash), index);
        }
    }

    /// Refreshes the ring in the background if the responding node has a newer epoch.
    fn check_epoch(&self, response: &Response<Bytes>, authority: &Arc<str>) {
        let Some(remote_epoch) = epoch_of(response.headers()) else {
            return;
        };
        let local_epoch = self.routes().map_or(Epoch::ZERO, |routes| routes.epoch());
        if remote_epoch > local_epoch {
            self.refresh_in_background(Some(Arc::clone(authority)));
        }
    }
}

impl CallState {
    /// If no node has responded, the link or a proxy may be too slow for a handshake. Abandoning further handshakes would
    /// keep it so.
    fn begin_round(&mut self) {
        self.avoided.clear();
        if std::mem::take(&mut self.has_connect_timeout) && self.rejection.is_none() {
            self.stretch = (2 * self.stretch).min(STRETCH_MAX);
        }
    }

    fn timeouts(&self, effect: Effect, began: Instant) -> Timeouts {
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
    async fn wait_for_capacity(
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
    fn is_hopeless(&self) -> bool {
        let code = self.rejection.as_ref().map(|problem| problem.code);
        code == Some(ProblemCode::ClusterNotInitialised)
            || (self.is_misconfigured && self.backoff.failures() >= MISCONFIGURED_ROUNDS_MAX)
    }

    /// Fails the call if a request sent at `send_at` would leave too little time for its response.
    fn check_time(&mut self, send_at: Instant) -> Result<(), ClientError> {
        let has_time = send_at + self.response_margin * 2 < self.deadline;
        if has_time { Ok(()) } else { Err(self.final_error()) }
    }

    /// Converts a permanent rejection to the call's error. Rejections for access or disk space
    /// cover only the last attempt, so an earlier unknown outcome stays unknown.
    fn permanent_error(&self, error: ClientError) -> ClientError {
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

    fn final_error(&mut self) -> ClientError {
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

/// Decides whether a response completes the call, fails it, or leads to a retry. A write without an
/// idempotency key is retried only after `not_applied` and `safe`.
fn classify(call: &Call, authority: &str, response: Response<Bytes>) -> Verdict {
    let status = response.status();
    let is_absent = call.method == Method::HEAD && status == StatusCode::NOT_FOUND;
    if status.is_success() || status == StatusCode::NOT_MODIFIED || is_absent {
        return Verdict::Done(response);
    }

    let Some(problem) = problem_of(&response) else {
        let reason = format!("status {status} without a problem document");
        let node = authority.to_owned();
        return Verdict::Failed(match (call.effect, status.is_server_error()) {
            (Effect::Write | Effect::IdempotentWrite, true) => {
                ClientError::Unknown { reason: format!("{node}: {reason}") }
            }
            (Effect::Write | Effect::IdempotentWrite | Effect::Read, _) => {
                ClientError::Unexpected { node, reason }
            }
        });
    };

    let is_unknown = problem.outcome == Outcome::Unknown;
    if call.effect == Effect::Write && is_unknown {
        let reason = ClientError::Problem(Box::new(problem)).to_string();
        return Verdict::Failed(ClientError::Unknown { reason: format!("{authority}: {reason}") });
    }

    // A missing key is a valid result, and the node that served it should be cached as the leader.
    if problem.code == ProblemCode::NotFound {
        return Verdict::Done(response);
    }

    let wait = retry_after(response.headers());
    let is_safe = problem.outcome == Outcome::NotApplied && problem.retry == Retry::Safe;
    match problem.code {
        ProblemCode::OutcomeUnknown => Verdict::Retry(problem, RetryAction::OtherNode(wait)),
        _ if !is_safe => Verdict::Failed(ClientError::Problem(Box::new(problem))),
        ProblemCode::NotLeader => Verdict::Retry(problem, RetryAction::Redirect),
        ProblemCode::ClusterNotInitialised => {
            Verdict::Retry(problem, RetryAction::OtherNodeImmediately)
        }
        // A full disk needs an operator, so fail immediately instead of retrying.
        ProblemCode::DiskFull => Verdict::Failed(ClientError::Problem(Box::new(problem))),
        ProblemCode::Overloaded | ProblemCode::RateLimited => {
            Verdict::Retry(problem, RetryAction::SameNode(wait))
        }
        _ => Verdict::Retry(problem, RetryAction::OtherNode(wait)),
    }
}

fn build_request(call: &Call, choice: &Choice, routes: Option<&RouteTable>) -> Request<Bytes> {
    let mut request = Request::new(call.body.clone());
    *request.method_mut() = call.method.clone();
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = call.headers.clone();
    if let Some(routes) = routes {
        request.headers_mut().insert(KV_RING_EPOCH, HeaderValue::from(routes.epoch().get()));
    }
    if choice.is_direct {
        request.headers_mut().insert(KV_ROUTE, HeaderValue::from_static("direct"));
    }
    request
}

/// Returns the ring epoch in the headers of a response.
pub(super) fn epoch_of(headers: &HeaderMap) -> Option<Epoch> {
    let text = headers.get(KV_RING_EPOCH)?.to_str().ok()?;
    text.parse().ok().map(Epoch::new)
}

/// Parses the response as a problem document, if it has that content type.
pub(super) fn problem_of(response: &Response<Bytes>) -> Option<Problem> {
    let content_type = response.headers().get(header::CONTENT_TYPE)?.to_str().ok()?;
    if !content_type.starts_with(CONTENT_TYPE_PROBLEM) {
        return None;
    }
    serde_json::from_slice(response.body()).ok()
}

fn retry_after(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
    Duration::from_secs(seconds.and_then(|text| text.parse().ok()).unwrap_or(0))
}
