//! Routes calls to a partition's leader, over a network that delays, loses and duplicates them.

use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::transaction::{Holder, Lock};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::transaction::StepError;
use kvcore::transaction::driver::{ATTEMPT_TIMEOUT, BACKOFF_MAX, BACKOFF_MIN, LockWait};
use kvcore::transaction::reads::{ReaderId, SnapshotRequest, SnapshotResponse};
use kvcore::transaction::runtime::{Runtime, timeout_at};
use kvcore::{GroupId, LogIndex, Overload, Rejection};
use placement::PartitionId;

use super::cluster::Error;
use super::tasks::{Oneshot, Task};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::world::World;

/// A request to a partition's leader.
#[derive(Clone, Debug)]
pub enum Call {
    Write(Command),
    Get(Bytes),
    Snapshot(SnapshotRequest),
    ResumeWrites(ReaderId),
    IsUncommitted(Holder),
    ReadIndex,
    /// Lists a lock of each intent that writes.
    WritingLocks,
}

/// The response to the [`Call`] of the same name.
#[derive(Clone, Debug)]
pub(super) enum Served {
    Write(WriteOutcome),
    Get(Option<Bytes>),
    Snapshot(SnapshotResponse),
    ResumeWrites,
    IsUncommitted(bool),
    ReadIndex(LogIndex),
    WritingLocks(Vec<Lock>),
}

/// What the network does to a call. Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub enum CallFault {
    Delay(u64),
    /// The call arrives in time, and again after this delay.
    Duplicate(u64),
    LoseRequest,
    LoseResponse,
    /// The leader rejects the call, because its write budget is full.
    Overload,
}

/// A fault for the next matching call to a partition.
#[derive(Clone, Copy, Debug)]
pub struct ScriptedFault {
    pub partition: PartitionId,
    pub matches: fn(&Call) -> bool,
    pub fault: CallFault,
}

/// One attempt of a call.
#[derive(Clone)]
struct Envelope {
    from: usize,
    partition: PartitionId,
    call: Call,
    timeout: u64,
    response: Option<Oneshot<Result<Served, Rejection>>>,
}

impl Task {
    /// Executes a call on a partition's leader, and retries for as long as that is safe.
    pub(super) async fn route(
        &self,
        partition: PartitionId,
        call: Call,
        deadline: Instant,
    ) -> Result<Served, Error> {
        let is_idempotent = !matches!(&call, Call::Write(command) if !command.is_idempotent());
        let mut backoff = BACKOFF_MIN;
        let mut is_outcome_unknown = false;
        let mut lock_wait = LockWait::default();
        let error = loop {
            let soon = deadline.min(self.now() + ATTEMPT_TIMEOUT);
            let timeout = self.until(if is_idempotent { soon } else { deadline });
            let error = match self.attempt(partition, call.clone(), timeout).await {
                Ok(served) => return Ok(served),
                Err(rejection) => step_error(&rejection),
            };
            is_outcome_unknown |= error == StepError::Unknown && matches!(call, Call::Write(_));
            let after_backoff = Some(self.now() + backoff).filter(|at| *at < deadline);
            let is_step = matches!(call, Call::Write(Command::Transaction(_)));
            let retry_at = match error {
                StepError::Locked { is_overdue } if !is_step => {
                    lock_wait.next_attempt(self, (partition, is_overdue), 0, deadline).ok()
                }
                StepError::Unavailable => after_backoff,
                StepError::Unknown => after_backoff.filter(|_| is_idempotent),
                StepError::Locked { .. } | StepError::Rejected => None,
            };
            let Some(retry_at) = retry_at else { break error };
            self.sleep_until(retry_at).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        };
        Err(Error(if is_outcome_unknown { StepError::Unknown } else { error }))
    }

    /// Sends a call to one node.
    async fn attempt(
        &self,
        partition: PartitionId,
        call: Call,
        timeout: u64,
    ) -> Result<Served, Rejection> {
        let from = self.node;
        let response = Oneshot::new();
        let envelope =
            Envelope { from, partition, call, timeout, response: Some(response.clone()) };
        let to = self.with(move |world| world.send_call(envelope)).await;
        let Some(to) = to else {
            // The presumed leader may be gone for good.
            self.update(move |world| world.local(from).leaders.retain(|it, _| *it != partition));
            return Err(Rejection::ShuttingDown);
        };
        let response = timeout_at(self, self.after(timeout), response.receive()).await;
        let response = response.unwrap_or(Err(Rejection::OutcomeUnknown));
        if matches!(response, Ok(_) | Err(Rejection::Locked { .. })) {
            self.update(move |world| world.local(from).leaders.extend([(partition, to)]));
        } else {
            self.update(move |world| world.local(from).leaders.retain(|it, _| *it != partition));
        }
        response
    }
}

impl World {
    /// Sends a call to the presumed leader. Returns that node, unless it is unreachable.
    fn send_call(&mut self, envelope: Envelope) -> Option<usize> {
        let Envelope { from, partition, .. } = envelope;
        // A node keeps calling a deposed leader until a call fails.
        let known = self.local(from).leaders.get(&partition).copied();
        let any = self.transactions.rng.index(self.nodes.len());
        let to = known.or_else(|| self.leader(GroupId::of_partition(partition))).unwrap_or(any);
        let node = &self.nodes[to];
        if node.process.is_none() || node.lost || self.network.is_cut(from, to, self.now) {
            return None;
        }
        // A node does not talk to another history of its cluster.
        if self.histories.is_some() && from != to && !self.are_mutually_admitted(from, to) {
            return None;
        }
        let latency = self.call_latency(from, to);
        match self.call_fault(&envelope, to) {
            None => self.serve_call(to, envelope, latency),
            Some(CallFault::Delay(delay)) => self.serve_call(to, envelope, delay),
            Some(CallFault::Duplicate(delay)) => {
                self.serve_call(to, Envelope { response: None, ..envelope.clone() }, delay);
                self.serve_call(to, envelope, latency);
            }
            Some(CallFault::LoseRequest) => {}
            Some(CallFault::Overload) => {
                envelope.response?.send(self, Err(Rejection::Overloaded(Overload::WriteBudget)))
            }
            Some(CallFault::LoseResponse) => {
                self.serve_call(to, Envelope { response: None, ..envelope }, latency);
            }
        }
        Some(to)
    }

    fn call_fault(&mut self, envelope: &Envelope, to: usize) -> Option<CallFault> {
        let scripted = &mut self.transactions.scripted_faults;
        let matches =
            |it: &ScriptedFault| it.partition == envelope.partition && (it.matches)(&envelope.call);
        if let Some(index) = scripted.iter().position(matches) {
            return Some(scripted.remove(index).fault);
        }
        if self.is_healing || envelope.from == to {
            return None;
        }
        let profile = &self.setup.profile;
        let rng = &mut self.transactions.rng;
        // A duplicate stands for an earlier attempt that the router has abandoned.
        let may_repeat = matches!(&envelope.call,
            Call::Write(command @ Command::Transaction(_)) if command.is_idempotent());
        [
            (profile.slow_per_mille, CallFault::Delay(rng.within(&profile.slow))),
            (profile.late_per_mille, CallFault::Delay(rng.within(&(SECONDS..5 * SECONDS)))),
            (profile.loss_per_mille / 2, CallFault::LoseRequest),
            (profile.loss_per_mille / 2, CallFault::LoseResponse),
            (
                if may_repeat { profile.duplicate_per_mille / 2 } else { 0 },
                CallFault::Duplicate(rng.within(&(MILLIS..SECONDS))),
            ),
        ]
        .into_iter()
        .find_map(|(per_mille, fault)| rng.chance(per_mille).then_some(fault))
    }

    pub(super) fn call_latency(&mut self, from: usize, to: usize) -> u64 {
        if from == to { 0 } else { self.transactions.rng.within(&self.setup.profile.delay) }
    }

    fn serve_call(&mut self, node: usize, envelope: Envelope, delay: u64) {
        let Envelope { from, partition, call, timeout, response } = envelope;
        let latency = self.call_latency(node, from);
        self.spawn(node, async move |task| {
            task.sleep(delay).await;
            let served = task.serve(partition, call, task.after(timeout)).await;
            task.sleep(latency).await;
            task.update(move |world| {
                let is_cut = world.network.is_cut(node, from, world.now);
                if let Some(response) = response.filter(|_| !is_cut) {
                    response.send(world, served);
                }
            });
        });
    }
}

fn step_error(rejection: &Rejection) -> StepError {
    match rejection {
        Rejection::OutcomeUnknown => StepError::Unknown,
        Rejection::Locked { is_overdue } => StepError::Locked { is_overdue: *is_overdue },
        Rejection::NotInitialised
        | Rejection::NotLeader { .. }
        | Rejection::NoReplica { .. }
        | Rejection::Overwritten
        | Rejection::DeadlineExceeded
        | Rejection::ShuttingDown => StepError::Unavailable,
        _ => StepError::Rejected,
    }
}
