//! The routing loop: tries candidate nodes until one executes the request or the deadline passes.

use std::time::{Duration, Instant};

use kvcore::cluster::Health;
use kvcore::partition::Command;
pub(super) use kvcore::transaction::driver::ATTEMPT_TIMEOUT;
use kvcore::transaction::driver::{BACKOFF_MAX, BACKOFF_MIN, LockWait};
use kvcore::{GroupId, Overload, Rejection};
use placement::{NodeId, PartitionId};
use retry::Backoff;
use tokio::time::{sleep, sleep_until};

use super::outages::LARGE_REQUEST_BYTES;
use super::read_attempts::{AttemptResult, ReadAttempts};
use super::request::Request;
use super::{RequestOptions, Router};
use crate::admission;
use crate::observability::clients::trace::{Phase, Timer};
use crate::rpc::error::RequestError;
use crate::rpc::messages::PeerRequest;
use crate::runtime::clock::halfway_to;
use crate::transport::{CallError, NotSent};
use crate::view::View;

pub(super) const BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
/// Maximum timeout for one attempt of an idempotent write. Scaled with the election timeout.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// How long to avoid unhealthy nodes after the first `NotLeader` response, unless they are reported
/// as the leader. A write sent to a hung node would time out with an unknown outcome. After this
/// time, the responding replicas may themselves be cut off. Scaled with the election timeout, and
/// capped at half of the request's remaining time.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// What to do after a failed attempt.
enum Next {
    /// The request is safe to retry: on this node if one is given, otherwise on the next candidate.
    Retry(Option<NodeId>),
    /// Retrying would be useless or unsafe.
    Fail(RequestError),
}

impl Router {
    /// Executes a request on a node that can serve it. Returns the response and that node.
    pub(super) async fn route<Q: Request>(
        &self,
        group: GroupId,
        request: Q,
        options: RequestOptions,
    ) -> Result<(Q::Response, NodeId), RequestError> {
        let mut is_outcome_unknown = false;
        let response = self.try_candidates(group, request, options, &mut is_outcome_unknown).await;
        // An earlier attempt may have applied the write, even though a later attempt was rejected.
        response
            .map_err(|error| if is_outcome_unknown { RequestError::OutcomeUnknown } else { error })
    }

    /// The loop of [`Router::route`]. Sets `is_outcome_unknown` if any attempt may have applied a
    /// write without confirming it.
    async fn try_candidates<Q: Request>(
        &self,
        group: GroupId,
        request: Q,
        options: RequestOptions,
        is_outcome_unknown: &mut bool,
    ) -> Result<(Q::Response, NodeId), RequestError> {
        let RequestOptions { direct, deadline } = options;
        let mut tried: Vec<NodeId> = Vec::new();
        let mut hint = None;
        let mut backoff = BACKOFF;
        let mut storage_error = None;
        let mut attempt_timeout =
            self.node.view().scaled(ATTEMPT_TIMEOUT).max(admission::time_allowed());
        let mut read_attempts = ReadAttempts::new();
        let mut leader_change_deadline = None;
        let mut capacity_deadline = None;
        let initial_leader = self.known_leader(group);
        let outage_partition = group.partition().filter(|_| !direct && request.needs_leader());
        // The permit to keep waiting for an unavailable partition.
        let mut permit = None;
        let mut lock_wait = LockWait::default();

        loop {
            if permit.is_none()
                && let Some(partition) = self.first_unavailable(outage_partition.as_slice())
            {
                permit =
                    Box::pin(self.admit_in_outage(partition, request.bytes(), deadline)).await?;
            }

            let view = self.view().ok_or(RequestError::NotInitialised)?;
            let local = self.node.id();
            let to = if direct { Some(local) } else { self.choose(&view, group, hint, &tried) };
            let should_skip = |to: &NodeId| {
                hint != Some(*to) && self.should_skip(&view, group, *to, leader_change_deadline)
            };
            let Some(to) = to.filter(|to| !should_skip(to)) else {
                // Every candidate has been tried: an election is in progress, or no node is
                // reachable.
                if Instant::now() + backoff.ceiling() >= deadline {
                    return Err(storage_error.unwrap_or_else(|| no_leader(group)));
                }
                // A transfer of the leadership would have ended by now.
                if backoff.ceiling() >= BACKOFF_MAX {
                    admission::note_election();
                }
                sleep(backoff.next_delay()).await;
                tried.clear();
                hint = None;
                continue;
            };

            tried.push(to);
            let attempt_deadline = match request.is_idempotent() {
                true => deadline.min(Instant::now() + attempt_timeout),
                false => deadline,
            };
            let unbudgeted = outage_partition.filter(|_| permit.is_none());
            let (to, response) = if Q::IS_READ && !direct {
                read_attempts.start(to, || self.attempt(to, &request, unbudgeted, deadline));
                match read_attempts.wait(to, attempt_deadline).await {
                    Some(ended) => ended,
                    None if to == local => (to, Ok(Err(Rejection::DeadlineExceeded))),
                    None => (to, Err(CallError::Deadline)),
                }
            } else {
                (to, self.attempt(to, &request, unbudgeted, attempt_deadline).await)
            };

            if !Q::IS_READ && may_have_executed(&response) {
                *is_outcome_unknown = true;
                // A write may be slow only because of write load, which each retry adds to.
                attempt_timeout =
                    (2 * attempt_timeout).min(self.node.view().scaled(ATTEMPT_TIMEOUT_MAX));
            }

            match &response {
                Ok(_) => self.unresponsive.remove(to),
                Err(CallError::Lost | CallError::Deadline) => self.unresponsive.add(to),
                Err(CallError::NotSent(_)) => {}
            }
            if let Ok(Err(Rejection::NotLeader { .. })) = response {
                leader_change_deadline.get_or_insert_with(|| self.leader_change_deadline(deadline));
            }

            let next = match response {
                // A node that cannot read its store is about to hand over leadership, so try
                // another replica.
                Ok(Err(Rejection::Storage { reason }))
                    if Q::IS_READ && view.state.members(group).len() > 1 =>
                {
                    storage_error = Some(RequestError::Storage { reason });
                    Next::Retry(None)
                }
                Ok(Err(Rejection::Locked { is_overdue }))
                    if request.waits_for_locks(*is_outcome_unknown) =>
                {
                    self.note_leader(group, Some(to));
                    self.note_successes(outage_partition.as_slice());
                    let lock = (partition_of(group), is_overdue);
                    let at = lock_wait.next_attempt(self, lock, request.bytes(), deadline)?;
                    admission::note_waiting();
                    Box::pin(sleep_until(at.into())).await;
                    tried.clear();
                    hint = Some(to);
                    continue;
                }
                Ok(Err(rejection))
                    if rejection.is_back_pressure()
                        && request.waits_for_capacity()
                        && Instant::now()
                            < *capacity_deadline.get_or_insert_with(|| halfway_to(deadline)) =>
                {
                    sleep(backoff.next_delay()).await;
                    tried.clear();
                    hint = Some(to);
                    continue;
                }
                // The leader may admit the write with a longer timeout. And only another attempt can find
                // out whether an earlier attempt was applied.
                Ok(Err(Rejection::Overloaded(_)))
                    if (*is_outcome_unknown
                        || (attempt_deadline < deadline
                            && !Q::IS_READ
                            && request.bytes() < LARGE_REQUEST_BYTES))
                        && Instant::now() + backoff.ceiling() < deadline =>
                {
                    attempt_timeout = deadline.saturating_duration_since(Instant::now());
                    sleep(backoff.next_delay()).await;
                    tried.clear();
                    hint = Some(to);
                    continue;
                }
                Ok(Err(rejection)) => self.after_rejection(group, &request, rejection),
                Ok(Ok(response)) => {
                    self.note_leader(group, Some(to));
                    self.note_successes(outage_partition.as_slice());
                    if group.partition().is_some() {
                        // Trying the known leader last, because it was unresponsive, does not count
                        // as misrouting.
                        let is_misrouted = tried.len() > 1 && initial_leader != Some(to);
                        self.route_counts.note(is_misrouted, to != local);
                    }
                    return Ok((response, to));
                }
                Err(error) => after_call_error(&request, error),
            };

            if matches!(next, Next::Retry(_) | Next::Fail(RequestError::OutcomeUnknown)) {
                self.note_failures(outage_partition.as_slice());
            }
            match next {
                Next::Retry(_) if Instant::now() >= deadline => return Err(no_leader(group)),
                Next::Retry(leader) if direct => return Err(self.not_leader(&view, group, leader)),
                Next::Retry(leader) => {
                    self.note_leader(group, leader);
                    hint = leader;
                }
                Next::Fail(error) => return Err(error),
            }
        }
    }

    /// Executes a request on one node. `unbudgeted` is the request's partition, unless the request
    /// already has a permit to wait for it.
    async fn attempt<Q: Request>(
        &self,
        to: NodeId,
        request: &Q,
        unbudgeted: Option<PartitionId>,
        deadline: Instant,
    ) -> AttemptResult<Q::Response> {
        let _timer = Timer::start(if Q::IS_READ { Phase::Reading } else { Phase::Executing });
        if to == self.node.id() {
            return Ok(request.clone().execute(&self.store, deadline).await);
        }

        let message = request.clone().to_peer();
        let response = match unbudgeted.filter(|_| request.bytes() >= LARGE_REQUEST_BYTES) {
            Some(partition) => Box::pin(self.forward_large(to, partition, message, deadline)).await,
            None => self.peers.call(to, message, deadline).await,
        };
        response.map(Q::from_peer)
    }

    /// Picks the next untried node: the `hint`, then the known leader, then the group's members in
    /// order, fit members first. Unresponsive nodes and nodes that are not up come last.
    pub(super) fn choose(
        &self,
        view: &View,
        group: GroupId,
        hint: Option<NodeId>,
        tried: &[NodeId],
    ) -> Option<NodeId> {
        let owners = view.state.members(group).iter().map(|member| member.node);
        let fit = owners.clone().filter(|node| self.store.core.health().is_fit(*node));
        let candidates = hint.into_iter().chain(self.known_leader(group)).chain(fit).chain(owners);
        let mut candidates = candidates.filter(|node| !tried.contains(node));
        let first = candidates.next()?;
        let is_healthy = |node: &NodeId| self.is_healthy(view, *node);
        if is_healthy(&first) { Some(first) } else { candidates.find(is_healthy).or(Some(first)) }
    }

    /// Returns until when a request avoids unhealthy nodes, if it has just missed the leader.
    pub(super) fn leader_change_deadline(&self, deadline: Instant) -> Instant {
        let now = Instant::now();
        let timeout = self.node.view().scaled(LEADER_CHANGE_TIMEOUT);
        now + timeout.min(deadline.saturating_duration_since(now) / 2)
    }

    /// During a leader change, an unhealthy node is skipped unless it is reported as the leader.
    pub(super) fn should_skip(
        &self,
        view: &View,
        group: GroupId,
        node: NodeId,
        leader_change_deadline: Option<Instant>,
    ) -> bool {
        leader_change_deadline.is_some_and(|until| Instant::now() < until)
            && !self.is_healthy(view, node)
            && self.known_leader(group) != Some(node)
    }

    fn is_healthy(&self, view: &View, node: NodeId) -> bool {
        let is_up = view.node(node).is_none_or(|record| record.health == Health::Up);
        is_up && !self.unresponsive.contains(node)
    }

    /// Caches a group's leader, unless a local replica already tracks it.
    pub(super) fn note_leader(&self, group: GroupId, leader: Option<NodeId>) {
        let groups = self.store.groups.load();
        if groups.get(group).is_none_or(|known| !known.tracks_leader()) {
            self.hints.set(group, leader);
        }
    }

    fn after_rejection<Q: Request>(
        &self,
        group: GroupId,
        request: &Q,
        rejection: Rejection,
    ) -> Next {
        match rejection {
            Rejection::NotLeader { leader, epoch: _ } => Next::Retry(leader),
            Rejection::NoReplica { epoch: _ }
            | Rejection::NotInitialised
            | Rejection::Overwritten
            | Rejection::DeadlineExceeded
            | Rejection::ShuttingDown
            | Rejection::NotNow
            | Rejection::TransferLimit
            | Rejection::OtherCluster { .. } => Next::Retry(None),
            Rejection::OutcomeUnknown => after_unknown_outcome(request),
            Rejection::Overloaded(cause) => Next::Fail(RequestError::Overloaded(cause)),
            Rejection::Throttled(limit) => Next::Fail(RequestError::Throttled(limit)),
            Rejection::Locked { is_overdue } => {
                Next::Fail(RequestError::Locked { partition: partition_of(group), is_overdue })
            }
            Rejection::DiskFull => Next::Fail(RequestError::DiskFull),
            Rejection::ReadOnly { until_ms } => Next::Fail(RequestError::ReadOnly { until_ms }),
            Rejection::Storage { reason } => Next::Fail(RequestError::Storage { reason }),
            Rejection::OutOfLimits => Next::Fail(self.out_of_limits(request)),
            Rejection::Malformed
            | Rejection::BadBootstrap { .. }
            | Rejection::Cluster(_)
            | Rejection::NoSnapshot => {
                let reason = format!("{}: {rejection}", group.describe());
                Next::Fail(RequestError::Storage { reason })
            }
        }
    }

    /// Returns the client error for a request that passed this node's limits but exceeds the
    /// leader's. Either the leader's value limit is lower, or the batch rewrites values whose sizes
    /// only the leader knows.
    fn out_of_limits<Q: Request>(&self, request: &Q) -> RequestError {
        let request = request.clone().to_peer();
        if let PeerRequest::Write { command, .. } = &request
            && matches!(command, Command::Batch(_) | Command::Transaction(_))
            && !command.rewritten_keys().is_empty()
        {
            return RequestError::BatchTooLarge;
        }
        let bytes = request.size();
        RequestError::ValueTooLarge { bytes, bytes_max: bytes.min(self.store.value_bytes_max) }
    }

    fn not_leader(&self, view: &View, group: GroupId, hint: Option<NodeId>) -> RequestError {
        let Some(partition) = group.partition() else { return no_leader(group) };
        let local = self.node.id();
        RequestError::NotLeader {
            partition,
            leader: hint.or_else(|| self.known_leader(group)).filter(|leader| *leader != local),
            owners: view.owners(partition).collect(),
            epoch: view.epoch(),
        }
    }
}

fn after_call_error<Q: Request>(request: &Q, error: CallError) -> Next {
    match error {
        CallError::NotSent(NotSent::UnknownNode | NotSent::Unreachable | NotSent::Expired) => {
            Next::Retry(None)
        }
        CallError::NotSent(NotSent::Overloaded) => {
            Next::Fail(RequestError::Overloaded(Overload::PeerQueue))
        }
        CallError::NotSent(NotSent::TooLong) => {
            let bytes = request.clone().to_peer().size();
            Next::Fail(RequestError::ValueTooLarge { bytes, bytes_max: bytes })
        }
        CallError::Lost | CallError::Deadline => after_unknown_outcome(request),
    }
}

/// Handles an unknown outcome: only an idempotent request may be retried.
fn after_unknown_outcome<Q: Request>(request: &Q) -> Next {
    match request.is_idempotent() {
        true => Next::Retry(None),
        false => Next::Fail(RequestError::OutcomeUnknown),
    }
}

/// Whether the attempt's outcome is unknown.
fn may_have_executed<T>(response: &AttemptResult<T>) -> bool {
    matches!(
        response,
        Err(CallError::Lost | CallError::Deadline) | Ok(Err(Rejection::OutcomeUnknown))
    )
}

/// Returns the partition of a group that has reported a lock. Only a faulty node reports one in
/// group 0.
fn partition_of(group: GroupId) -> PartitionId {
    group.partition().unwrap_or(PartitionId::new(0))
}

pub(super) fn no_leader(group: GroupId) -> RequestError {
    match group.partition() {
        Some(partition) => RequestError::NoLeader { partition },
        None => RequestError::NoClusterLeader,
    }
}
