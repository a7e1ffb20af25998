//! One request's way through the nodes that may execute it.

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

/// Pause after every node that might lead was asked in vain; doubled each time.
pub(super) const PAUSE_FIRST: Duration = Duration::from_millis(5);
/// The longest such pause: an election takes longer, a transfer of leadership does not.
pub(super) const PAUSE_LONGEST: Duration = Duration::from_millis(80);

/// What can be repeated and has no answer after this long is asked of another node: the one asked may hang, or
/// lead a group without a quorum. Twice an election's time, so that a new leader is there by then. Scaled.
pub(super) const ATTEMPT: Duration = Duration::from_secs(1);

/// The longest that a request waits which can be repeated, before it is.
const ATTEMPT_LONGEST: Duration = Duration::from_secs(8);

/// While replicas respond that they do not lead, a node that seems to hang is tried only if it is named as the leader:
/// a write that is sent there times out with an unknown outcome. After this time, the replicas may be the ones that are
/// cut off. Scaled, up to half of the request's remaining time.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// What an attempt that served nothing leaves to do.
enum Next {
    /// The request was not applied: ask this node, or else another one.
    Ask(Option<NodeId>),
    /// There is no point in asking anybody else.
    Give(RequestError),
}

impl Router {
    /// Finds the node that executes a request, and returns its answer.
    pub(super) async fn route<Q: Request>(
        &self,
        group: GroupId,
        request: Q,
        options: RequestOptions,
    ) -> Result<(Q::Answer, NodeId), RequestError> {
        let mut is_open = false;
        let answer = self.route_noting(group, request, options, &mut is_open).await;
        // What a later node refused, an earlier one may have done.
        answer.map_err(|error| if is_open { RequestError::OutcomeUnknown } else { error })
    }

    /// As [`Router::route`]; notes whether a node may have executed a write without saying so.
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
        // Lets the request wait for an unavailable partition.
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
                // Everybody was asked: an election is under way, or nobody can be reached.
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
            // A write may take long only because there is much to write, and each time there is more. A leader that is late
            // again would have been replaced by now if it hung: it is slow, or far away.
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
                // That node is about to let another one lead.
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
                        // A leader that was asked last for its silence was known all the same.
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

    /// Whom to ask next: who was named, who is known to lead, then the owners in order. Nodes that hang
    /// or are not up come last.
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

    /// Remembers who leads a group of which no replica is here to know it.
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

    /// Why the leader refuses what this node would take: it takes smaller values, or knows the values that are to change.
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

/// What changes nothing the second time may be asked of somebody else.
fn after_unknown<Q: Request>(request: &Q) -> Next {
    match request.is_repeatable() {
        true => Next::Ask(None),
        false => Next::Give(RequestError::OutcomeUnknown),
    }
}

/// Whether the node may have executed a request.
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
