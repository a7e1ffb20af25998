//! The routing loop: tries candidate nodes until one executes the request or the deadline passes.

use std::time::{Duration, Instant};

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

/// What to do after a failed attempt.
enum Next {
    /// The request is safe to retry: on this node if one is given, otherwise on the next candidate.
    Retry(Option<NodeId>),
    /// The node cannot execute the request yet. Send it to the same node again at this time.
    RepeatAt(Instant),
    /// Retrying would be useless or unsafe.
    Fail(RequestError),
}

/// One request's state between attempts.
struct Routing<'a, Q> {
    router: &'a Router,
    group: GroupId,
    request: &'a Q,
    options: RequestOptions,
    /// The request's partition, if the request needs its leader and may be forwarded.
    outage_partition: Option<PartitionId>,
    initial_leader: Option<NodeId>,

    /// The nodes that have been tried in this round.
    tried: Vec<NodeId>,
    /// The node to try next.
    hint: Option<NodeId>,
    backoff: Backoff,
    attempt_timeout: Duration,
    leader_change_deadline: Option<Instant>,
    capacity_deadline: Option<Instant>,
    lock_wait: LockWait<Router>,

    /// The error to return if no other replica serves a read.
    storage_error: Option<RequestError>,
    /// Whether any attempt may have applied a write without confirming it.
    is_outcome_unknown: bool,
}

impl<'a, Q: Request> Routing<'a, Q> {
    fn new(router: &'a Router, group: GroupId, request: &'a Q, options: RequestOptions) -> Self {
        let waits_for_leader = !options.direct && request.needs_leader();
        let attempt_timeout = router.node.view().scaled(ATTEMPT_TIMEOUT);

        Self {
            router,
            group,
            request,
            options,
            outage_partition: group.partition().filter(|_| waits_for_leader),
            initial_leader: router.known_leader(group),
            tried: Vec::new(),
            hint: None,
            backoff: BACKOFF,
            attempt_timeout: attempt_timeout.max(admission::time_allowed()),
            leader_change_deadline: None,
            capacity_deadline: None,
            lock_wait: LockWait::default(),
            storage_error: None,
            is_outcome_unknown: false,
        }
    }

    async fn try_candidates(&mut self) -> Result<(Q::Response, NodeId), RequestError> {
        let Self { router, request, outage_partition, .. } = *self;
        let RequestOptions { direct, deadline } = self.options;
        let mut read_attempts = ReadAttempts::new();
        // The permit to keep waiting for an unavailable partition.
        let mut permit = None;

        loop {
            if permit.is_none()
                && let Some(partition) = router.first_unavailable(outage_partition.as_slice())
            {
                permit =
                    Box::pin(router.admit_in_outage(partition, request.bytes(), deadline)).await?;
            }

            let view = router.view().ok_or(RequestError::NotInitialised)?;
            let Some(to) = self.next_candidate(&view) else {
                let delay = self.delay_between_rounds()?;
                sleep(delay).await;
                self.start_round(None);
                continue;
            };

            self.tried.push(to);
            let attempt_deadline = self.attempt_deadline();
            let unbudgeted = outage_partition.filter(|_| permit.is_none());
            let (to, result) = if Q::IS_READ && !direct {
                read_attempts.start(to, || router.attempt(to, request, unbudgeted, deadline));
                match read_attempts.wait(to, attempt_deadline).await {
                    Some(ended) => ended,
                    None if to == router.node.id() => (to, Ok(Err(Rejection::DeadlineExceeded))),
                    None => (to, Err(CallError::Deadline)),
                }
            } else {
                (to, router.attempt(to, request, unbudgeted, attempt_deadline).await)
            };
            self.note_result(to, &result);

            let next = match result {
                Ok(Ok(response)) => {
                    self.note_success(to);
                    return Ok((response, to));
                }
                Ok(Err(rejection)) => self.after_rejection(&view, to, rejection, attempt_deadline),
                Err(error) => after_call_error(request, error),
            };
            if matches!(next, Next::Retry(_) | Next::Fail(RequestError::OutcomeUnknown)) {
                router.note_failures(outage_partition.as_slice());
            }

            match next {
                Next::Retry(leader) => self.redirect(&view, leader)?,
                Next::RepeatAt(time) => {
                    sleep_until(time.into()).await;
                    self.start_round(Some(to));
                }
                Next::Fail(error) => return Err(error),
            }
        }
    }

    /// Returns `None` at the end of a round: an election is in progress, or no node is reachable.
    fn next_candidate(&self, view: &View) -> Option<NodeId> {
        let candidate = match self.options.direct {
            true => self.router.node.id(),
            false => self.router.choose(view, self.group, self.hint, &self.tried)?,
        };

        let is_skipped = self.hint != Some(candidate)
            && self.router.should_skip(view, self.group, candidate, self.leader_change_deadline);
        (!is_skipped).then_some(candidate)
    }

    /// Fails if there is no time for another round.
    fn delay_between_rounds(&mut self) -> Result<Duration, RequestError> {
        if !self.has_time_to_back_off() {
            return Err(self.storage_error.take().unwrap_or_else(|| no_leader(self.group)));
        }

        // A transfer of the leadership would have ended by now.
        if self.backoff.ceiling() >= BACKOFF_MAX {
            admission::note_election();
        }
        Ok(self.backoff.next_delay())
    }

    fn has_time_to_back_off(&self) -> bool {
        Instant::now() + self.backoff.ceiling() < self.options.deadline
    }

    fn start_round(&mut self, first: Option<NodeId>) {
        self.tried.clear();
        self.hint = first;
    }

    /// A request that cannot be retried gets all the remaining time.
    fn attempt_deadline(&self) -> Instant {
        match self.request.is_idempotent() {
            true => self.options.deadline.min(Instant::now() + self.attempt_timeout),
            false => self.options.deadline,
        }
    }

    /// Records what an attempt has shown about the request and the node.
    fn note_result(&mut self, node: NodeId, result: &AttemptResult<Q::Response>) {
        if !Q::IS_READ && may_have_executed(result) {
            self.is_outcome_unknown = true;
            // A write may be slow only because of write load, which each retry adds to.
            let timeout_max = self.router.node.view().scaled(ATTEMPT_TIMEOUT_MAX);
            self.attempt_timeout = (2 * self.attempt_timeout).min(timeout_max);
        }

        match result {
            Ok(_) => self.router.unresponsive.remove(node),
            Err(CallError::Lost | CallError::Deadline) => self.router.unresponsive.add(node),
            Err(CallError::NotSent(_)) => {}
        }

        if let Ok(Err(Rejection::NotLeader { .. })) = result
            && self.leader_change_deadline.is_none()
        {
            let until = self.router.leader_change_deadline(self.options.deadline);
            self.leader_change_deadline = Some(until);
        }
    }

    fn note_success(&self, node: NodeId) {
        self.note_serving(node);

        if self.group.partition().is_some() {
            // Trying the known leader last, because it was unresponsive, does not count as
            // misrouting.
            let is_misrouted = self.tried.len() > 1 && self.initial_leader != Some(node);
            self.router.route_counts.note(is_misrouted, node != self.router.node.id());
        }
    }

    fn note_serving(&self, node: NodeId) {
        self.router.note_leader(self.group, Some(node));
        self.router.note_successes(self.outage_partition.as_slice());
    }

    /// Decides whether to wait, to try another node or to fail.
    fn after_rejection(
        &mut self,
        view: &View,
        node: NodeId,
        rejection: Rejection,
        attempt_deadline: Instant,
    ) -> Next {
        // The leader has made this attempt wait for the lock, and will do so with the next.
        if let Rejection::Locked { .. } = rejection {
            admission::note_waiting();
        }

        match rejection {
            // A node that cannot read its store is about to hand over leadership, so try another
            // replica.
            Rejection::Storage { reason }
                if Q::IS_READ && view.state.members(self.group).len() > 1 =>
            {
                self.storage_error = Some(RequestError::Storage { reason });
                Next::Retry(None)
            }

            Rejection::Locked { is_overdue }
                if self.request.waits_for_locks(self.is_outcome_unknown) =>
            {
                self.note_serving(node);
                self.wait_for_lock(is_overdue)
            }

            rejection if rejection.is_back_pressure() && self.may_wait_for_capacity() => {
                self.back_off()
            }

            Rejection::Overloaded(_) if self.should_repeat_in_overload(attempt_deadline) => {
                let deadline = self.options.deadline;
                self.attempt_timeout = deadline.saturating_duration_since(Instant::now());
                self.back_off()
            }

            rejection => self.router.retry_or_fail(self.group, self.request, rejection),
        }
    }

    fn wait_for_lock(&mut self, is_overdue: bool) -> Next {
        let lock = (partition_of(self.group), is_overdue);
        let bytes = self.request.bytes();

        match self.lock_wait.next_attempt(self.router, lock, bytes, self.options.deadline) {
            Ok(time) => Next::RepeatAt(time),
            Err(error) => Next::Fail(error),
        }
    }

    /// A request waits for half of the time that remained when it was first rejected.
    fn may_wait_for_capacity(&mut self) -> bool {
        if !self.request.waits_for_capacity() {
            return false;
        }

        let deadline = self.options.deadline;
        Instant::now() < *self.capacity_deadline.get_or_insert_with(|| halfway_to(deadline))
    }

    /// The leader may admit a write with a longer timeout. And only another attempt can find out
    /// whether an earlier attempt was applied.
    fn should_repeat_in_overload(&self, attempt_deadline: Instant) -> bool {
        let is_small_write = !Q::IS_READ && self.request.bytes() < LARGE_REQUEST_BYTES;
        let may_be_admitted = is_small_write && attempt_deadline < self.options.deadline;

        (self.is_outcome_unknown || may_be_admitted) && self.has_time_to_back_off()
    }

    fn back_off(&mut self) -> Next {
        Next::RepeatAt(Instant::now() + self.backoff.next_delay())
    }

    /// Directs the next attempt to the reported leader, or to the next candidate if there is none.
    fn redirect(&mut self, view: &View, leader: Option<NodeId>) -> Result<(), RequestError> {
        if Instant::now() >= self.options.deadline {
            return Err(no_leader(self.group));
        }
        if self.options.direct {
            return Err(self.router.not_leader(view, self.group, leader));
        }

        self.router.note_leader(self.group, leader);
        self.hint = leader;
        Ok(())
    }
}

impl Router {
    /// Executes a request on a node that can serve it. Returns the response and that node.
    pub(super) async fn route<Q: Request>(
        &self,
        group: GroupId,
        request: Q,
        options: RequestOptions,
    ) -> Result<(Q::Response, NodeId), RequestError> {
        let _working = admission::working();
        let mut routing = Routing::new(self, group, &request, options);

        match routing.try_candidates().await {
            // An earlier attempt may have applied the write, even though a later one was rejected.
            Err(_) if routing.is_outcome_unknown => Err(RequestError::OutcomeUnknown),
            result => result,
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

    /// Handles a rejection that the request does not wait out.
    fn retry_or_fail<Q: Request>(&self, group: GroupId, request: &Q, rejection: Rejection) -> Next {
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
