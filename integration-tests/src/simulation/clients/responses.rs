//! Turns the cores' replies into responses, and decides what a client does with them.

use kvcore::partition::{SingleOutcome, StoredResult, WriteOutcome, WriteResult};
use kvcore::stamp::StampRejection;
use kvcore::{GroupId, Rejection, Reply, Version};

use super::{Attempt, Response};
use crate::simulation::journal;
use crate::simulation::profile::{MICROS, MILLIS};
use crate::simulation::report::Violation;
use crate::simulation::world::{SimEvent, World};

impl World {
    /// Handles a core's reply to a client's attempt.
    pub(in crate::simulation) fn handle_client_reply(
        &mut self,
        node: usize,
        attempt: Attempt,
        reply: Reply,
    ) {
        let is_current = self.is_current(attempt);
        let request = &mut self.requests[attempt.request];
        if let Reply::Rejected(Rejection::Stamp(rejection)) = reply
            && is_current
            && (!request.in_doubt || rejection == StampRejection::Renewable)
        {
            request.stamp = None;
        }

        let key = &self.keys[self.requests[attempt.request].key];
        let is_wrong = self.may_misjudge(node, GroupId::of_partition(key.partition), &key.bytes);
        let hint = |leader: Option<placement::NodeId>| {
            leader.and_then(|leader| self.nodes.iter().position(|node| node.id == leader))
        };

        let response = match reply {
            Reply::Written(WriteOutcome::ReadOnly { .. }) => {
                self.counters.read_only_rejections += 1;
                Response::NotApplied(None)
            }
            Reply::Written(_) if is_wrong => {
                self.counters.wrong_responses += 1;
                Response::Unknown
            }
            Reply::Rejected(Rejection::Disputed { .. }) => {
                self.counters.disputed_writes += 1;
                Response::NotApplied(None)
            }
            Reply::Written(outcome) => response_of(&outcome),
            Reply::Rejected(Rejection::NotLeader { leader, .. }) => {
                Response::NotApplied(hint(leader))
            }
            Reply::Rejected(_) => Response::NotApplied(None),
            Reply::Unknown | Reply::Readable | Reply::Done | Reply::Cluster(_) => Response::Unknown,
        };

        self.respond(attempt, response);
    }

    pub(crate) fn respond(&mut self, attempt: Attempt, response: Response) {
        let delay = self.rng.within(&(50 * MICROS..MILLIS));
        self.after(delay, SimEvent::ResponseArrives { attempt, response });
    }

    pub(in crate::simulation) fn response_arrives(
        &mut self,
        attempt: Attempt,
        response: Response,
    ) -> Result<(), Violation> {
        i1_acknowledged_writes_are_committed(self, attempt, &response)?;
        if !self.is_current(attempt) {
            return Ok(());
        }

        let request = &mut self.requests[attempt.request];
        let client = request.client;
        let group = GroupId::of_partition(self.keys[request.key].partition);
        let should_retry = request.has_idempotency_key && matches!(response, Response::Unknown);
        request.in_doubt |= should_retry;
        let response = if should_retry { Response::NotApplied(None) } else { response };

        if let Response::NotApplied(leader) = response {
            self.retry_or_give_up(attempt, group, leader);
            return Ok(());
        }

        let key = self.requests[attempt.request].key;
        if let Some(seen) = version_seen(&response) {
            self.clients[client].versions.insert(key, seen);
        }

        match &response {
            Response::Written(WriteResult::ConditionFailed(_)) => {
                self.counters.conditions_rejected += 1;
            }
            Response::Written(_) | Response::Touched(_) => self.counters.writes_acknowledged += 1,
            Response::Appended(_) => self.counters.batches_acknowledged += 1,
            Response::Unknown => {
                self.counters.outcomes_unknown += 1;
                self.clients[client].leaders.remove(&group);
            }
            Response::Read(_) | Response::NotApplied(_) => {}
        }

        let request = &mut self.requests[attempt.request];
        if !matches!(response, Response::Unknown) {
            request.returned = self.now;
        }
        request.response = Some(response);
        self.finish(attempt.request);
        Ok(())
    }

    /// Handles an attempt that was not applied. `leader` is the hint in the response.
    fn retry_or_give_up(&mut self, attempt: Attempt, group: GroupId, leader: Option<usize>) {
        self.counters.requests_rejected += 1;
        let client = self.requests[attempt.request].client;
        let timeout = self.clients[client].timeout();

        let request = &mut self.requests[attempt.request];
        request.in_flight = false;
        if !request.has_idempotency_key {
            let value = request.value.clone();
            request.rejected.push(value);
        }

        match leader {
            Some(leader) => self.clients[client].leaders.insert(group, leader),
            None => self.clients[client].leaders.remove(&group),
        };

        if self.now < request.invoked + timeout && !self.is_healing {
            let request = attempt.request;
            let wait = if leader.is_some() { 0..MILLIS } else { MILLIS..30 * MILLIS };
            let wait = self.rng.within(&wait);
            self.after(wait, SimEvent::ClientRetries { request });
        } else {
            let request = &mut self.requests[attempt.request];
            let is_unknown = request.in_doubt || request.has_delayed_attempt;
            request.response = is_unknown.then_some(Response::Unknown);
            self.finish(attempt.request);
        }
    }
}

/// Converts a write outcome to the client's response. A deduplicated retry gets the same response
/// as the original.
fn response_of(outcome: &WriteOutcome) -> Response {
    match (outcome, outcome.as_single()) {
        (_, Some(SingleOutcome::Completed { result, .. })) => match result {
            WriteResult::Touched(version) => Response::Touched(Some(version)),
            WriteResult::Absent => Response::Touched(None),
            other => Response::Written(other),
        },
        (_, Some(SingleOutcome::Rejected(_))) => Response::Unknown,
        (WriteOutcome::Completed { stored_result: StoredResult::Batch(results), .. }, _) => {
            journal::position(results).map_or(Response::Unknown, Response::Appended)
        }
        (WriteOutcome::Completed { .. }, _) => {
            Response::Written(WriteResult::ConditionFailed(None))
        }
        (WriteOutcome::Series(outcomes), _) => {
            outcomes.last().map_or(Response::Unknown, response_of)
        }
        _ => panic!("a client's write has the outcome {outcome:?}"),
    }
}

/// Returns what a response reveals about the key's version. `Some(None)` means that the key is
/// absent.
fn version_seen(response: &Response) -> Option<Option<Version>> {
    match response {
        Response::Written(WriteResult::Put(version)) => Some(Some(*version)),
        Response::Written(WriteResult::Deleted(_)) => Some(None),
        Response::Written(WriteResult::ConditionFailed(version)) => Some(*version),
        Response::Read(read) => Some(read.as_ref().map(|found| found.version)),
        Response::Touched(version) => Some(*version),
        Response::Written(_)
        | Response::Appended(_)
        | Response::NotApplied(_)
        | Response::Unknown => None,
    }
}

/// I1: an acknowledged write is committed, with the version that the response reported.
fn i1_acknowledged_writes_are_committed(
    world: &World,
    attempt: Attempt,
    response: &Response,
) -> Result<(), Violation> {
    let request = &world.requests[attempt.request];
    if let Response::Appended(position) = response {
        return world.i1_journal_has(request, *position);
    }

    let Response::Written(outcome) = response else { return Ok(()) };
    let holds = match outcome {
        WriteResult::Put(version) => {
            attempt.number != request.attempts
                || world.oracle.version_of(&request.value) == Some(*version)
        }
        WriteResult::Deleted(version) => world
            .oracle
            .writes(&world.keys[request.key].bytes)
            .iter()
            .any(|effect| effect.version == *version && effect.value.is_none()),
        WriteResult::ConditionFailed(_) => true,
        _ => false,
    };

    if holds {
        return Ok(());
    }
    Err(Violation::new("I1", format!("{request:?} was acknowledged as {outcome:?}")))
}
