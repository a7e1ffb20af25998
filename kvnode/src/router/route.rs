//! The routing loop: tries candidate nodes until one executes the request or the deadline passes.

use std::mem;
use std::time::{Duration, Instant};

use kvcore::cluster::Health;
use kvcore::partition::Command;
use kvcore::{GroupId, Rejection};
use placement::NodeId;
use tokio::time::sleep;

use super::outages::LARGE_REQUEST_BYTES;
use super::request::Request;
use super::{RequestOptions, Router};
use crate::rpc::error::RequestError;
use crate::rpc::messages::PeerRequest;
use crate::transport::{CallError, NotSent};
use crate::view::View;

/// Initial backoff after every candidate has been tried without success. It doubles each time.
pub(super) const PAUSE_FIRST: Duration = Duration::from_millis(5);
/// Maximum backoff: shorter than an election, but long enough for a leadership transfer.
pub(super) const PAUSE_LONGEST: Duration = Duration::from_millis(80);

/// Initial timeout for one attempt of an idempotent request. The request then goes to another node, because the first may be hung or may lead without a quorum. Longer than the election timeout, so that a new leader can be elected meanwhile. Scaled with the election timeout.
pub(super) const ATTEMPT: Duration = Duration::from_secs(1);

/// Maximum timeout for one attempt of an idempotent request. Scaled with the election timeout.
const ATTEMPT_LONGEST: Duration = Duration::from_secs(8);

/// How long to avoid unhealthy nodes after the first `NotLeader` response, unless they are reported as the leader. A write sent to a hung node would time out with an unknown outcome. After this time, the responding replicas may themselves be cut off. Scaled with the election timeout, and capped at half of the request's remaining time.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// What to do after a failed attempt.
enum Next {
    /// The request is safe to retry: on this node if one is given, otherwise on the next candidate.
    Ask(Option<NodeId>),
    /// Retrying would be useless or unsafe.
    Give(RequestError),
}

impl Router {
    /// Executes a request on a node that can serve it. Returns the response and that node.
    pub(super) async fn route<Q: Request>(
        &self,
        group: GroupId,
        request: Q,
        options: RequestOptions,
    ) -> Result<(Q::Answer, NodeId), RequestError> {
        let mut is_open = false;
        let answer = self.route_noting(group, request, options, &mut is_open).await;
        // An earlier attempt may have applied the write, even though a later attempt was rejected.
        answer.map_err(|error| if is_open { RequestError::OutcomeUnknown } else { error })
    }

    /// The loop of [`Router::route`]. Sets `is_outcome_unknown` if any attempt may have applied a write without confirming it.
    async fn route_noting<Q: Request>(
        &self,
        group: GroupId,
        request: Q,
        options: RequestOptions,
        is_open: &mut bool,
    ) -> Result<(Q::Answer, NodeId), RequestError> {
        let RequestOptions { direct, deadline } = options;
        let mut asked: Vec<NodeId> = Vec::new();
        let mut named = None;
        let mut pause = PAUSE_FIRST;
        let mut unreadable = None;
        let mut attempt = self.node.view().scaled(ATTEMPT);
        let mut was_late = false;
        let mut leader_change_deadline = None;
        let expected = self.known_leader(group);
        let tracked = group.partition().filter(|_| !direct && request.needs_leader());
        // The permit to keep waiting for an unavailable partition.
        let mut permit = None;
        loop {
            if permit.is_none()
                && let Some(partition) = self.first_unavailable(tracked.as_slice())
            {
                permit =
                    Box::pin(self.admit_in_outage(partition, request.bytes(), deadline)).await?;
            }
            let view = self.view().ok_or(RequestError::NotInitialised)?;
            let here = self.node.id();
            let to = if direct { Some(here) } else { self.choose(&view, group, named, &asked) };
            let should_skip = |to: &NodeId| {
                leader_change_deadline.is_some_and(|until| Instant::now() < until)
                    && !self.is_healthy(&view, *to)
                    && ![named, self.known_leader(group)].contains(&Some(*to))
            };
            let Some(to) = to.filter(|to| !should_skip(to)) else {
                // Every candidate has been tried: an election is in progress, or no node is reachable.
                if Instant::now() + pause >= deadline {
                    return Err(unreadable.unwrap_or_else(|| no_leader(group)));
                }
                sleep(pause).await;
                pause = (pause * 2).min(PAUSE_LONGEST);
                asked.clear();
                named = None;
                continue;
            };
            asked.push(to);
            let give_up = match request.is_repeatable() {
                true => deadline.min(Instant::now() + attempt),
                false => deadline,
            };
            let answer = if to == here {
                Ok(request.clone().execute(&self.store, give_up).await)
            } else if let Some(partition) =
                tracked.filter(|_| permit.is_none() && request.bytes() >= LARGE_REQUEST_BYTES)
            {
                let message = request.clone().to_peer();
                Box::pin(self.forward_large(to, partition, message, give_up)).await.map(Q::answer)
            } else {
                self.peers.call(to, request.clone().to_peer(), give_up).await.map(Q::answer)
            };
            let may_have_written = !Q::IS_READ && is_left_open(&answer);
            *is_open |= may_have_written;
            let is_late = !matches!(answer, Ok(Ok(_))) && Instant::now() >= give_up;
            // Double the attempt timeout. A write may be slow only because of write load, which each retry adds to. And a leader that times out twice is slow or distant, because a hung leader would have been replaced by then.
            if may_have_written || (is_late && mem::replace(&mut was_late, true)) {
                attempt = (2 * attempt).min(self.node.view().scaled(ATTEMPT_LONGEST));
            }
            match &answer {
                Ok(_) => self.silent.remove(to),
                Err(CallError::Lost | CallError::Deadline) => self.silent.add(to),
                Err(CallError::NotSent(_)) => {}
            }
            if let Ok(Err(Rejection::NotLeader { .. })) = answer {
                let (now, timeout) =
                    (Instant::now(), self.node.view().scaled(LEADER_CHANGE_TIMEOUT));
                let remaining = deadline.saturating_duration_since(now);
                leader_change_deadline.get_or_insert(now + timeout.min(remaining / 2));
            }
            let next = match answer {
                // A node that cannot read its store is about to hand over leadership, so try another replica.
                Ok(Err(Rejection::Storage { reason }))
                    if Q::IS_READ && view.state.members(group).len() > 1 =>
                {
                    unreadable = Some(RequestError::Storage { reason });
                    Next::Ask(None)
                }
                Ok(Err(refusal)) => self.after_refusal(group, &request, refusal),
                Ok(Ok(answer)) => {
                    self.note_leader(group, Some(to));
                    self.note_successes(tracked.as_slice());
                    if group.partition().is_some() {
                        // Trying the known leader last, because it was unresponsive, does not count as misrouting.
                        let is_misrouted = asked.len() > 1 && expected != Some(to);
                        self.routed.note(is_misrouted, to != here);
                    }
                    return Ok((answer, to));
                }
                Err(error) => after_failure(&request, error),
            };
            if matches!(next, Next::Ask(_) | Next::Give(RequestError::OutcomeUnknown)) {
                self.note_failures(tracked.as_slice());
            }
            match next {
                Next::Ask(_) if Instant::now() >= deadline => return Err(no_leader(group)),
                Next::Ask(leader) if direct => return Err(self.not_leader(&view, group, leader)),
                Next::Ask(leader) => {
                    self.note_leader(group, leader);
                    named = leader;
                }
                Next::Give(error) => return Err(error),
            }
        }
    }

    /// Picks the next untried node: the `hint`, then the known leader, then the group's members in order. Unresponsive nodes and nodes that are not up come last.
    pub(super) fn choose(
        &self,
        view: &View,
        group: GroupId,
        named: Option<NodeId>,
        asked: &[NodeId],
    ) -> Option<NodeId> {
        let owners = view.state.members(group).iter().map(|member| member.node);
        let candidates = named.into_iter().chain(self.known_leader(group)).chain(owners);
        let mut candidates = candidates.filter(|node| !asked.contains(node));
        let first = candidates.next()?;
        let is_healthy = |node: &NodeId| self.is_healthy(view, *node);
        if is_healthy(&first) { Some(first) } else { candidates.find(is_healthy).or(Some(first)) }
    }

    fn is_healthy(&self, view: &View, node: NodeId) -> bool {
        let is_up = view.node(node).is_none_or(|record| record.health == Health::Up);
        is_up && !self.silent.contains(node)
    }

    /// Caches a group's leader, unless a local replica already tracks it.
    pub(super) fn note_leader(&self, group: GroupId, leader: Option<NodeId>) {
        let groups = self.store.groups.load();
        if groups.get(group).is_none_or(|known| known.replica.is_none()) {
            self.hints.set(group, leader);
        }
    }

    fn after_refusal<Q: Request>(&self, group: GroupId, request: &Q, refusal: Rejection) -> Next {
        match refusal {
            Rejection::NotLeader { leader, epoch: _ } => Next::Ask(leader),
            Rejection::NoReplica { epoch: _ }
            | Rejection::NotInitialised
            | Rejection::Overwritten
            | Rejection::Expired
            | Rejection::ShuttingDown
            | Rejection::NotNow
            | Rejection::CopyBudget
            | Rejection::OtherCluster { .. } => Next::Ask(None),
            Rejection::OutcomeUnknown => after_unknown(request),
            Rejection::Overloaded => Next::Give(RequestError::Overloaded),
            Rejection::Throttled(limit) => Next::Give(RequestError::Throttled(limit)),
            Rejection::DiskFull => Next::Give(RequestError::DiskFull),
            Rejection::ReadOnly { until_ms } => Next::Give(RequestError::ReadOnly { until_ms }),
            Rejection::Storage { reason } => Next::Give(RequestError::Storage { reason }),
            Rejection::OutOfLimits => Next::Give(self.out_of_limits(request)),
            Rejection::Malformed
            | Rejection::BadFounding { .. }
            | Rejection::Cluster(_)
            | Rejection::NoSnapshot => {
                let reason = format!("{}: {refusal}", group.describe());
                Next::Give(RequestError::Storage { reason })
            }
        }
    }

    /// Returns the client error for a request that passed this node's limits but exceeds the leader's. Either the leader's value limit is lower, or the batch rewrites values whose sizes only the leader knows.
    fn out_of_limits<Q: Request>(&self, request: &Q) -> RequestError {
        let request = request.clone().to_peer();
        if let PeerRequest::Write { command: command @ Command::Batch(_), .. } = &request
            && !command.rewritten_keys().is_empty()
        {
            return RequestError::BatchTooLarge;
        }
        let bytes = request.size();
        RequestError::ValueTooLarge { bytes, bytes_max: bytes.min(self.store.value_bytes_max) }
    }

    fn not_leader(&self, view: &View, group: GroupId, named: Option<NodeId>) -> RequestError {
        let Some(partition) = group.partition() else { return no_leader(group) };
        let here = self.node.id();
        RequestError::NotLeader {
            partition,
            leader: named.or_else(|| self.known_leader(group)).filter(|leader| *leader != here),
            owners: view.owners(partition).collect(),
            epoch: view.epoch(),
        }
    }
}

fn after_failure<Q: Request>(request: &Q, error: CallError) -> Next {
    match error {
        CallError::NotSent(NotSent::UnknownNode | NotSent::Unreachable | NotSent::Expired) => {
            Next::Ask(None)
        }
        CallError::NotSent(NotSent::Overloaded) => Next::Give(RequestError::Overloaded),
        CallError::NotSent(NotSent::TooLong) => {
            let bytes = request.clone().to_peer().size();
            Next::Give(RequestError::ValueTooLarge { bytes, bytes_max: bytes })
        }
        CallError::Lost | CallError::Deadline => after_unknown(request),
    }
}

/// Handles an unknown outcome: only an idempotent request may be retried.
fn after_unknown<Q: Request>(request: &Q) -> Next {
    match request.is_repeatable() {
        true => Next::Ask(None),
        false => Next::Give(RequestError::OutcomeUnknown),
    }
}

/// Whether the attempt's outcome is unknown.
fn is_left_open<T>(answer: &Result<Result<T, Rejection>, CallError>) -> bool {
    matches!(
        answer,
        Err(CallError::Lost | CallError::Deadline) | Ok(Err(Rejection::OutcomeUnknown))
    )
}

pub(super) fn no_leader(group: GroupId) -> RequestError {
    match group.partition() {
        Some(partition) => RequestError::NoLeader { partition },
        None => RequestError::NoClusterLeader,
    }
}
