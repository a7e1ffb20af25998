//! The retry loop: chooses a node, sends the request, updates the routes from the response, and
//! decides whether to retry. All retry decisions are in [`classify`] and [`Client::call`].

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use placement::{Epoch, PartitionId};
use retry::Backoff;
use tokio::time::Instant;

use super::exchange::{Exchange, exchange};
use super::multiplexer::exchange_multiplexed;
use super::{Client, ClientError, RouteTable, Routing};
use crate::claim::KV_CLAIM;
use crate::contents::CONTENTS_PATH;
use crate::headers::{CONTENT_TYPE_PROBLEM, KV_RING_EPOCH, KV_ROUTE, KV_SERVED_BY, KV_TIMEOUT_MS};
use crate::kv::Health;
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

/// The node chosen for an attempt.
pub(super) struct Choice {
    pub(super) authority: Arc<str>,
    /// Whether the node must reject the call instead of forwarding it (`KV-Route: direct`).
    is_direct: bool,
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
    redirects: u32,
    /// The last rejection. It takes precedence over `transport_error`.
    rejection: Option<Box<Problem>>,
    /// Why the last unanswered attempt got no response.
    transport_error: Option<String>,
    /// Whether an earlier attempt may have been applied.
    is_unknown: bool,
}

impl Client {
    /// Sends a call and retries it until it succeeds, fails permanently, or reaches its deadline.
    pub(super) async fn call(&self, call: &Call) -> Result<Response<Bytes>, ClientError> {
        let options = &self.shared.options;
        let started = Instant::now();
        let mut state = CallState {
            started,
            deadline: started + self.deadline,
            response_margin: RESPONSE_MARGIN_MAX.min(self.deadline / 10),
            avoided: self.initially_avoided(call, started),
            backoff: self.backoff(),
            redirects: 0,
            rejection: None,
            transport_error: None,
            is_unknown: false,
        };
        let may_multiplex = self.multiplexes
            && KeyPath::split(call.uri.path()).is_some_and(|path| path.call == KeyCall::Kv);
        loop {
            let routes = self.routes();
            let Some(choice) = self.choose(call, routes.as_deref(), &state.avoided) else {
                if state.is_not_bootstrapped() {
                    return Err(state.final_error());
                }
                state.avoided.clear();
                self.back_off(&mut state, Duration::ZERO).await?;
                continue;
            };
            let pool = self.shared.pool(&choice.authority)?;
            let mut request =
                build_request(call, &choice, routes.as_deref(), state.server_timeout());
            request.headers_mut().extend(self.claim.map(|claim| (KV_CLAIM, claim.header())));
            self.add_pin(request.headers_mut());
            let deadline = match call.effect {
                Effect::Read | Effect::IdempotentWrite => {
                    state.attempt_deadline(self.attempt_timeout(call))
                }
                Effect::Write => state.deadline,
            };
            let exchanged = if may_multiplex {
                exchange_multiplexed(&pool, request, options.connect_timeout, deadline).await
            } else {
                exchange(&pool, &request, options.connect_timeout, deadline).await
            };
            match exchanged {
                Exchange::Responded(response) => {
                    self.check_epoch(&response, &choice.authority);
                    match classify(call, &choice.authority, response) {
                        Verdict::Done(mut response) => {
                            if state.is_unknown {
                                response.extensions_mut().insert(EarlierUnknown);
                            }
                            self.learn_serving_node(call, routes.as_deref(), &response);
                            return Ok(response);
                        }
                        Verdict::Failed(error) => return Err(state.permanent_error(error)),
                        Verdict::Retry(problem, action) => {
                            state.is_unknown |= call.effect == Effect::IdempotentWrite
                                && problem.outcome == Outcome::Unknown;
                            let wait =
                                self.prepare_retry(call, &choice, &problem, action, &mut state);
                            state.rejection = Some(Box::new(problem));
                            if let Some(wait) = wait {
                                self.back_off(&mut state, wait).await?;
                            }
                        }
                    }
                }
                Exchange::NotSent(reason) => {
                    self.note_unreachable(&choice.authority);
                    self.forget_leader(call, &choice.authority);
                    state.avoided.push(choice.authority);
                    state.transport_error = Some(reason);
                    state.check_time(Instant::now())?;
                    self.refresh_in_background(None);
                }
                Exchange::Broken(reason) => match call.effect {
                    Effect::Write => return Err(ClientError::Unknown { reason }),
                    Effect::Read | Effect::IdempotentWrite => {
                        state.is_unknown |= call.effect == Effect::IdempotentWrite;
                        self.forget_leader(call, &choice.authority);
                        state.avoided.push(choice.authority);
                        state.transport_error = Some(reason);
                        // If the node hangs, a newer directory makes later calls try it last.
                        self.refresh_in_background(None);
                        self.back_off(&mut state, Duration::ZERO).await?;
                    }
                },
            }
        }
    }

    /// An advertised address may resolve only inside the cluster's network. Such an address is
    /// skipped for a while, so that calls go to the endpoints instead of trying every owner first.
    fn note_unreachable(&self, authority: &Arc<str>) {
        if self.shared.endpoints.iter().all(|endpoint| endpoint.authority() != authority) {
            let mut unreachable =
                self.shared.unreachable.lock().unwrap_or_else(PoisonError::into_inner);
            unreachable.insert(Arc::clone(authority), Instant::now());
        }
    }

    fn initially_avoided(&self, call: &Call, now: Instant) -> Vec<Arc<str>> {
        const SKIPPED_FOR: Duration = Duration::from_secs(10);
        let mut avoided = call.avoided.clone();
        if matches!(call.target, Target::Key(_)) {
            let mut unreachable =
                self.shared.unreachable.lock().unwrap_or_else(PoisonError::into_inner);
            unreachable.retain(|_, at| now < *at + SKIPPED_FOR);
            avoided.extend(unreachable.keys().cloned());
        }
        avoided
    }

    /// Returns the timeout for one attempt of a read or an idempotent write. Requests without a key
    /// get more time, because the node queries other nodes and waits for unresponsive ones. So do
    /// restores, which are large.
    fn attempt_timeout(&self, call: &Call) -> Duration {
        let options = &self.shared.options;
        match call.target {
            Target::Key(_) if call.uri.path() != CONTENTS_PATH => options.read_attempt_timeout,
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
        choice: &Choice,
        problem: &Problem,
        action: RetryAction,
        state: &mut CallState,
    ) -> Option<Duration> {
        match action {
            RetryAction::SameNode(wait) => Some(wait),
            RetryAction::OtherNode(wait) => {
                self.forget_leader(call, &choice.authority);
                state.avoided.push(Arc::clone(&choice.authority));
                Some(wait)
            }
            RetryAction::OtherNodeImmediately => {
                self.forget_leader(call, &choice.authority);
                state.avoided.push(Arc::clone(&choice.authority));
                None
            }
            RetryAction::Redirect => {
                self.forget_leader(call, &choice.authority);
                let learned = self.learn_leader_hint(call, problem);
                let is_new = learned.is_some_and(|leader| {
                    leader != choice.authority && !state.avoided.contains(&leader)
                });
                state.redirects += 1;
                if is_new && state.redirects <= IMMEDIATE_REDIRECTS_MAX {
                    return None;
                }
                state.redirects = 0;
                if !is_new {
                    state.avoided.push(Arc::clone(&choice.authority));
                }
                Some(Duration::ZERO)
            }
        }
    }

    pub(super) fn choose(
        &self,
        call: &Call,
        routes: Option<&RouteTable>,
        avoided: &[Arc<str>],
    ) -> Option<Choice> {
        let is_avoided = |authority: &str| avoided.iter().any(|other| other.as_ref() == authority);
        let key_hash = match &call.target {
            Target::Node(authority) => {
                let authority = Arc::clone(authority);
                let chosen = (!is_avoided(&authority)).then_some(authority);
                return chosen.map(|authority| Choice { authority, is_direct: false });
            }
            Target::Key(hash) => Some(*hash),
            Target::Any => None,
        };
        if self.shared.options.routing != Routing::Any
            && let (Some(routes), Some(hash)) = (routes, key_hash)
        {
            let partition = routes.ring().partition_bits().partition_of(hash);
            if self.is_spread(call) {
                let address = |index: usize| routes.nodes()[index].client_address.as_str();
                let replicas = routes.live_owners(partition).map(address);
                let replicas: Vec<_> = replicas.filter(|address| !is_avoided(address)).collect();
                if let Some(index) = (jitter(u64::MAX) as usize).checked_rem(replicas.len()) {
                    return Some(Choice { authority: replicas[index].into(), is_direct: false });
                }
            }
            let leader_first = routes.leader(partition).into_iter().chain(routes.owners(partition));
            let mut addresses = leader_first.map(|index| &routes.nodes()[index].client_address);
            if let Some(address) = addresses.find(|address| !is_avoided(address)) {
                return Some(Choice { authority: Arc::from(address.as_str()), is_direct: true });
            }
        }
        let endpoints = self.shared.endpoints.iter().map(|endpoint| endpoint.authority().as_ref());
        let nodes = routes.map_or(&[][..], RouteTable::nodes);
        let known = nodes.iter().map(|node| node.client_address.as_str());
        let mut candidates: Vec<&str> = endpoints.filter(|address| !is_avoided(address)).collect();
        // Skip endpoints that are down: a hung node would use up half of the call's deadline.
        let is_down = |address: &&str| {
            nodes.iter().any(|it| it.health == Health::Down && it.client_address == *address)
        };
        if !candidates.iter().all(is_down) {
            candidates.retain(|address| !is_down(address));
        }
        let spread = jitter(u64::MAX) as usize;
        let authority = match candidates.len() {
            0 => known.into_iter().find(|address| !is_avoided(address))?,
            count => candidates[spread % count],
        };
        Some(Choice { authority: Arc::from(authority), is_direct: false })
    }

    /// Returns whether the call may go to any replica.
    fn is_spread(&self, call: &Call) -> bool {
        self.shared.options.routing == Routing::Spread && call.effect == Effect::Read
    }

    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(self.shared.options.backoff_min, self.shared.options.backoff_max)
    }

    /// Backs off before the next attempt. Fails the call if too little time would remain.
    async fn back_off(&self, state: &mut CallState, at_least: Duration) -> Result<(), ClientError> {
        let delay = state.backoff.next_delay();
        let until = Instant::now() + delay.max(at_least);
        state.check_time(until)?;
        tokio::time::sleep_until(until).await;
        Ok(())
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
    /// Returns the `KV-Timeout-Ms` for a request that is sent now: the remaining time minus the
    /// response margin.
    fn server_timeout(&self) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        left.saturating_sub(self.response_margin)
    }

    /// Returns the deadline of one attempt. If too little time would remain for another attempt,
    /// this attempt gets all the remaining time, so that its response is not missed.
    fn attempt_deadline(&self, timeout: Duration) -> Instant {
        let end = Instant::now() + timeout;
        let next_at_least = self.backoff.ceiling() + self.response_margin * 2 + timeout / 4;
        if end + next_at_least < self.deadline { end } else { self.deadline }
    }

    fn is_not_bootstrapped(&self) -> bool {
        let code = self.rejection.as_ref().map(|problem| problem.code);
        code == Some(ProblemCode::ClusterNotInitialised)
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

fn build_request(
    call: &Call,
    choice: &Choice,
    routes: Option<&RouteTable>,
    server_timeout: Duration,
) -> Request<Bytes> {
    let mut request = Request::new(call.body.clone());
    *request.method_mut() = call.method.clone();
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = call.headers.clone();
    if let Some(routes) = routes {
        request.headers_mut().insert(KV_RING_EPOCH, HeaderValue::from(routes.epoch().get()));
    }
    let milliseconds = u64::try_from(server_timeout.as_millis()).unwrap_or(u64::MAX).max(1);
    request.headers_mut().insert(KV_TIMEOUT_MS, HeaderValue::from(milliseconds));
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

/// Returns a random number below `bound`. Not cryptographically secure.
fn jitter(bound: u64) -> u64 {
    RandomState::new().hash_one(0u8).checked_rem(bound).unwrap_or(0)
}
