//! The possible actions and their effects: the network, the drivers of the coordinators, recovery
//! and cleanup.

use std::collections::VecDeque;

use kvcore::partition::transaction::{
    Blocker, CutId, Lock, Priority, TransactionCommand, TransactionId, TransactionOutcome, Verdict,
};
use kvcore::partition::{Command, IdempotencyKey, WriteOutcome, WriteResult};
use kvcore::transaction::cut::{CutAction, CutCoordinator};
use kvcore::transaction::{
    self, Coordinator, Outcome, Setback, Step, StepError, Transaction, recovery,
};
use placement::{NodeId, PartitionId};

use super::TransactionModel;
use super::history::{Request, Response, Values};
use super::partition::{
    COORDINATORS_MAX, LATE_MS, PARTITIONS, Partition, START_MS, TIMEOUT_MS, partition_of,
};
use super::readers::{Passes, Reader};
use super::rules::{Goal, Rule};
use super::scenarios::CutKind;
use super::shared::Shared;
use super::state::{Action, CutProgress, Message, Run, Sender, State};

/// The response to a command.
type Reply = Result<Shared<WriteOutcome>, StepError>;

/// What happens to a coordinator.
#[derive(Hash)]
enum Input {
    Response(Step, Reply),
    Deadline,
    Wounded(TransactionId),
    Renewal,
}

/// What a coordinator does after one input.
#[derive(Clone)]
pub struct Reaction {
    /// `None` if the coordinator is done.
    run: Option<Shared<Run>>,
    messages: Vec<Shared<Message>>,
    response: Option<Response>,
}

impl TransactionModel {
    pub(super) fn initial_state(&self) -> State {
        let ids: [_; PARTITIONS] = std::array::from_fn(|number| PartitionId::new(number as u32));
        let mut state = State {
            partitions: ids.map(|id| Shared::new(Partition::new(id))),
            network: Vec::new(),
            coordinators: vec![None; self.scenario.transactions.len()],
            wounded: None,
            cut: CutProgress::Absent,
            written: 0,
            reader: Shared::new(Reader::default()),
            passes: Shared::new(Passes::new(self.read_only.parts().len())),
            history: Shared::new(Default::default()),
            remaining: self.scenario.budget,
        };
        for write in &self.scenario.initial {
            let command = Command::Write(write.clone());
            self.apply(&mut state, &Sender::Nobody.message(partition_of(&write.key), command));
        }
        let idempotency_key = self.scenario.is_one_request.then(|| IdempotencyKey {
            text: "request".to_owned(),
            position: IdempotencyKey::WHOLE_BATCH,
            received_ms: START_MS,
            window_ms: 2 * LATE_MS,
            is_packed: true,
            hashes_long_key: false,
            valid_until_ms: None,
        });
        for (number, writes) in self.scenario.transactions.iter().cloned().enumerate() {
            let transaction = Transaction { writes, idempotency_key: idempotency_key.clone() };
            let mut coordinator = match number == 0 && !self.scenario.reserved.is_empty() {
                true => {
                    Coordinator::reserving(self.scenario.reserved.clone(), partition_of, TIMEOUT_MS)
                }
                false => Coordinator::new(transaction, partition_of, TIMEOUT_MS, self.faults),
            };
            if let Some(home) = self.scenario.moved_home_of(number) {
                assert!(coordinator.move_home(home));
            }
            if number >= self.scenario.unprioritized {
                let (node, sequence) = (NodeId::from_u128(0), number as u64);
                coordinator.prioritize(Priority { timestamp_ms: 0, coordinator: node, sequence });
            }
            let mut run = Run { coordinator, attempts: 0 };
            let actions = self.next_attempt(&mut run, number, 0);
            self.record_reaction(&mut state, number, self.react(run, number, actions));
        }
        if let Some(kind) = self.scenario.cut {
            let hold = (TIMEOUT_MS, kind == CutKind::Instant);
            let (coordinator, actions) = CutCoordinator::start(CutId(1), ids, hold, self.faults);
            let (coordinator, is_draining) = (Shared::new(coordinator), [false; PARTITIONS]);
            state.cut = CutProgress::Running { coordinator, is_draining };
            self.drive_cut(&mut state, |_| actions);
        }
        state
    }

    pub(super) fn list_actions(&self, state: &State, actions: &mut Vec<Action>) {
        let remaining = state.remaining;
        state.network.iter().for_each(|message| list_deliveries(state, message, actions));
        for number in (0..state.coordinators.len()).filter(|it| state.coordinators[*it].is_some()) {
            actions.extend((remaining.deadlines > 0).then_some(Action::PassDeadline(number)));
            actions.extend((remaining.kills > 0).then_some(Action::KillCoordinator(number)));
            actions.extend((remaining.renewals > 0).then_some(Action::Renew(number)));
        }
        if remaining.wounds > 0 {
            let wounding = self.waits(state).into_iter().filter(|wait| wait.wounds);
            actions.extend(wounding.map(|wait| Action::Wound(wait.step.partition, wait.lock)));
        }
        actions.extend(state.wounded.map(Action::ReportWound));
        if let CutProgress::Running { is_draining, .. } = &state.cut {
            let draining = state.partitions.iter().filter(|it| is_draining[it.id.as_usize()]);
            actions.extend(draining.map(|partition| Action::Drain(partition.id)));
            actions.extend((remaining.kills > 0).then_some(Action::KillCutCoordinator));
        }
        for partition in &state.partitions {
            let Partition { id, decoded, .. } = &**partition;
            if remaining.recoveries > 0 {
                actions.extend(decoded.intents.iter().map(|it| Action::Recover(*id, it.lock)));
            }
            if remaining.cleanups > 0 {
                actions.extend(decoded.decisions.keys().map(|it| Action::CleanUp(*id, *it)));
            }
            if remaining.clock_steps > 0 && self.does_time_matter(partition) {
                actions.push(Action::AdvanceClock(*id));
            }
            actions.extend((!decoded.due.is_empty()).then_some(Action::RemoveExpired(*id)));
        }
        actions.extend((state.written < self.scenario.writer.len()).then_some(Action::Write));
        self.list_reads(state, actions);
    }

    /// Returns `None` if the action has to wait.
    pub(super) fn step(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Deliver(message) => self.deliver(state, &message),
            Action::DeliverAndDuplicate(message) => {
                state.remaining.duplicates -= 1;
                self.deliver(state, &message);
                state.send(message.detached());
            }
            Action::DeliverDuplicate(message) => {
                state.remaining.duplicates -= 1;
                self.begin_request(state, message.sender);
                self.apply(state, &message);
            }
            Action::TimeOut(message) => {
                state.remaining.timeouts -= 1;
                state.send(message.detached());
                let is_presumed_lost = message.is_commit() && !self.has(Rule::OnlyTheHomeDecides);
                let error =
                    if is_presumed_lost { StepError::Unavailable } else { StepError::Unknown };
                self.reply(state, &message, Err(error));
            }
            Action::Reject(message, error) => {
                state.remaining.rejections -= 1;
                self.reply(state, &message, Err(error));
            }
            Action::PassDeadline(number) => {
                state.remaining.deadlines -= 1;
                state.begin(self.scenario.request_of(number));
                self.drive(state, number, &Input::Deadline);
            }
            Action::KillCoordinator(number) => {
                state.remaining.kills -= 1;
                state.begin(self.scenario.request_of(number));
                state.coordinators[number] = None;
                state.detach(|sender| sender.coordinator() == Some(number));
            }
            Action::KillCutCoordinator => {
                state.remaining.kills -= 1;
                state.cut = CutProgress::Absent;
                state.detach(|sender| sender == Sender::Cut);
            }
            Action::Recover(partition, lock) => {
                state.remaining.recoveries -= 1;
                recover(state, partition, lock);
            }
            Action::Wound(partition, lock) => {
                state.remaining.wounds -= 1;
                state.send(
                    Sender::Wound(partition, lock).message(lock.home, recovery::abort(&lock)),
                );
            }
            Action::ReportWound(id) => {
                state.wounded = None;
                self.drive(state, id.random as usize, &Input::Wounded(id));
            }
            Action::Renew(number) => {
                state.remaining.renewals -= 1;
                self.drive(state, number, &Input::Renewal);
            }
            Action::QueryHome => self.query_home(state),
            Action::CleanUp(home, id) => self.clean_up(state, home, id),
            Action::Drain(partition) => self.drain(state, partition),
            Action::AdvanceClock(partition) => self.advance_clock(state, partition),
            Action::RemoveExpired(partition) => self.remove_expired(state, partition),
            Action::Write => self.write(state)?,
            Action::Read => self.read(state)?,
            Action::ReadPart(part) => self.read_part(state, part)?,
        }
        Some(())
    }

    fn deliver(&self, state: &mut State, message: &Shared<Message>) {
        let outcome = self.apply(state, message);
        self.reply(state, message, Ok(outcome));
    }

    fn apply(&self, state: &mut State, message: &Shared<Message>) -> Shared<WriteOutcome> {
        let before = state.partition(message.partition);
        let (after, outcome) = self.applied.get((before, message), || {
            let mut after = before.clone();
            let outcome = after.update(|it| it.apply(&message.command, self.faults));
            if let Some(goal) = goal_of(before, message, &outcome) {
                self.reach(goal);
            }
            (after, Shared::new(outcome))
        });
        state.partitions[message.partition.as_usize()] = after;
        outcome
    }

    /// Removes a command from the network, and gives its sender a response.
    fn reply(&self, state: &mut State, message: &Shared<Message>, reply: Reply) {
        state.remove(message);
        self.begin_request(state, message.sender);
        match (message.sender, reply) {
            (Sender::Coordinator(step), reply) => {
                self.drive(state, step.id.random as usize, &Input::Response(step, reply));
            }
            (Sender::Cut, reply) => {
                let reply = reply.map(|outcome| WriteOutcome::clone(&outcome));
                self.drive_cut(state, |cut| cut.on_response(message.partition, reply));
            }
            (sender @ Sender::Recovery(partition, lock), Ok(outcome)) => {
                let verdict = recovery::verdict_of(WriteOutcome::clone(&outcome));
                let resolve = verdict.map(|it| it.resolve(lock.holder, partition));
                resolve.into_iter().for_each(|it| state.send(sender.message(partition, it)));
            }
            (Sender::Wound(partition, Lock { holder, priority, .. }), Ok(outcome)) => {
                let verdict = recovery::verdict_of(WriteOutcome::clone(&outcome));
                if verdict == Some(Verdict::Aborted) || !self.has(Rule::WoundsFollowTheVerdict) {
                    self.reach(Goal::Wounded);
                    state.send(
                        Sender::Nobody
                            .message(partition, Verdict::Aborted.resolve(holder, partition)),
                    );
                    state.wounded = priority.map(|_| holder);
                }
            }
            (sender @ Sender::Cleanup(home, id), Ok(outcome)) => {
                assert!(recovery::is_resolved(&outcome), "a resolve cannot fail: {outcome:?}");
                if !state.is_waiting(sender) {
                    self.reach(Goal::OrphanForgotten);
                    state.send(forget(home, id));
                }
            }
            (Sender::Nobody, _)
            | (Sender::Recovery(..) | Sender::Wound(..) | Sender::Cleanup(..), Err(_)) => {}
        }
    }

    fn begin_request(&self, state: &mut State, sender: Sender) {
        if let Some(number) = sender.coordinator() {
            state.begin(self.scenario.request_of(number));
        } else if sender == Sender::Cut && self.scenario.cut == Some(CutKind::Instant) {
            state.begin(Request::Cut);
        }
    }

    fn drive(&self, state: &mut State, number: usize, input: &Input) {
        // The prepares of a wounded attempt can outlast their coordinator.
        let Some(run) = state.coordinators[number].as_ref() else { return };
        let reaction = self.reactions.get((number, run, input), || {
            let mut run = Run::clone(run);
            let actions = match input {
                Input::Response(step, reply) => {
                    let reply = reply.clone().map(|outcome| WriteOutcome::clone(&outcome));
                    run.coordinator.on_response(*step, reply)
                }
                Input::Deadline => run.coordinator.time_out(),
                Input::Wounded(id) => run.coordinator.on_wounded(*id),
                Input::Renewal => run.coordinator.renew(),
            };
            self.react(run, number, actions)
        });
        self.record_reaction(state, number, reaction);
    }

    fn react(&self, mut run: Run, number: usize, actions: Vec<transaction::Action>) -> Reaction {
        let (mut actions, mut messages, mut response) = (VecDeque::from(actions), Vec::new(), None);
        while let Some(action) = actions.pop_front() {
            match action {
                transaction::Action::Send { step, command } => {
                    messages.push(Sender::Coordinator(step).message(step.partition, command));
                }
                transaction::Action::Release { partition, command } => {
                    messages.push(Sender::Nobody.message(partition, command));
                }
                transaction::Action::Forget { home, id } => messages.push(forget(home, id)),
                transaction::Action::Retry { setback, .. } => {
                    let (goal, floor_ms) = match setback {
                        Setback::Conflict => (Some(Goal::RetryAfterConflict), 0),
                        Setback::Aborted => (Some(Goal::RetryAfterAbort), 0),
                        Setback::BelowFloor { floor_ms } => (Some(Goal::RetryBelowFloor), floor_ms),
                        Setback::OverdueLock => (Some(Goal::RetryAfterOverdueLock), 0),
                        Setback::Unavailable | Setback::NeedsMemory => (None, 0),
                    };
                    goal.into_iter().for_each(|goal| self.reach(goal));
                    actions.extend(self.next_attempt(&mut run, number, floor_ms));
                }
                transaction::Action::Respond(outcome) => match run.coordinator.take_reservation() {
                    Some(reservation) => {
                        let writes = self.scenario.transactions[number].clone();
                        let transaction = Transaction { writes, idempotency_key: None };
                        run.coordinator =
                            Coordinator::new(transaction, partition_of, TIMEOUT_MS, self.faults)
                                .replacing(reservation);
                        actions.extend(self.next_attempt(&mut run, number, 0));
                    }
                    None => response = self.response_of(outcome),
                },
            }
        }
        Reaction { run: (!run.coordinator.is_done()).then(|| Shared::new(run)), messages, response }
    }

    /// Begins an attempt above a floor. After the last attempt, the request's deadline passes.
    fn next_attempt(
        &self,
        run: &mut Run,
        number: usize,
        floor_ms: u64,
    ) -> Vec<transaction::Action> {
        if run.attempts == self.scenario.attempts_max {
            return run.coordinator.time_out();
        }
        run.attempts += 1;
        let in_turn = (usize::from(run.attempts) * COORDINATORS_MAX + number) as u64;
        let timestamp_ms = in_turn.max(floor_ms + 1);
        run.coordinator.begin(TransactionId { timestamp_ms, random: number as u64 })
    }

    fn record_reaction(&self, state: &mut State, number: usize, reaction: Reaction) {
        state.coordinators[number] = reaction.run;
        reaction.messages.into_iter().for_each(|message| state.send(message));
        if let Some(response) = reaction.response {
            state.history.update(|history| history.end(self.scenario.request_of(number), response));
        }
    }

    /// Returns what the client learns from an outcome.
    pub(super) fn response_of(&self, outcome: Outcome) -> Option<Response> {
        let (goal, response) = match outcome {
            Outcome::Committed(results) => (Goal::Committed, Some(Response::results(results))),
            Outcome::Failed(failure) => (Goal::ConditionFailed, Some(Response::failed(failure))),
            Outcome::Replayed(stored_result) => {
                (Goal::Replayed, Some(Response::new(stored_result)))
            }
            // The other coordinator of the same request may still commit.
            Outcome::NotApplied(_) if self.scenario.is_one_request => (Goal::NotApplied, None),
            Outcome::NotApplied(_) => (Goal::NotApplied, Some(Response::NotApplied)),
            Outcome::Unknown => (Goal::OutcomeUnknown, None),
            Outcome::Rejected(_) | Outcome::ReadLimit => unreachable!("{outcome:?}"),
        };
        self.reach(goal);
        response
    }

    fn clean_up(&self, state: &mut State, home: PartitionId, id: TransactionId) {
        state.remaining.cleanups -= 1;
        let verdict = state.partition(home).decoded.decisions[&id].clone();
        let sender = Sender::Cleanup(home, id);
        for participant in verdict.participants().filter(|_| self.has(Rule::ResolvesPrecedeForget))
        {
            state.send(sender.message(participant, verdict.resolve(id, participant)));
        }
        if !state.is_waiting(sender) {
            state.send(forget(home, id));
        }
    }

    fn drive_cut(
        &self,
        state: &mut State,
        input: impl FnOnce(&mut CutCoordinator) -> Vec<CutAction>,
    ) {
        let CutProgress::Running { mut coordinator, mut is_draining } = state.cut.clone() else {
            unreachable!("a finished cut has no step");
        };
        let mut finished = None;
        for action in coordinator.update(input) {
            match action {
                CutAction::Send { partition, command } => {
                    state.send(Sender::Cut.message(partition, command));
                }
                CutAction::Release { partition, command } => {
                    state.send(Sender::Nobody.message(partition, command));
                }
                CutAction::Drain { partition } => is_draining[partition.as_usize()] = true,
                CutAction::Finish(result) => finished = Some(result),
            }
        }
        state.cut = match finished {
            None => CutProgress::Running { coordinator, is_draining },
            Some(Ok(())) => {
                self.record_cut(state);
                CutProgress::Taken
            }
            Some(Err(_)) => {
                self.reach(Goal::CutFailed);
                CutProgress::Absent
            }
        };
    }

    fn record_cut(&self, state: &mut State) {
        let cuts = || state.partitions.iter().flat_map(|partition| &partition.cut);
        let is_empty = cuts().all(|cut| cut.executions == [0; COORDINATORS_MAX]);
        self.reach(if is_empty { Goal::CutWithoutTransaction } else { Goal::CutWithTransaction });
        if self.scenario.cut == Some(CutKind::Instant) {
            let values: Values = cuts().flat_map(|it| it.values.clone()).collect();
            let response = Response::results(values.into_values().map(WriteResult::Read).collect());
            state.history.update(|history| history.end(Request::Cut, response));
        }
    }

    fn drain(&self, state: &mut State, partition: PartitionId) {
        let intents = state.partition(partition).decoded.intents.iter();
        let locks: Vec<_> = intents.filter(|it| it.is_writing).map(|it| it.lock).collect();
        if locks.is_empty() {
            if let CutProgress::Running { is_draining, .. } = &mut state.cut {
                is_draining[partition.as_usize()] = false;
            }
            return self.drive_cut(state, |cut| cut.on_drained(partition, true));
        }
        self.reach(Goal::DrainRecovers);
        locks.into_iter().for_each(|lock| recover(state, partition, lock));
    }

    /// Returns whether advancing a partition's clock can change what happens there.
    fn does_time_matter(&self, partition: &Partition) -> bool {
        let Partition { state, decoded, .. } = partition;
        let may_be_held = self.scenario.cut.is_some() && state.transactions.last_ticket.get() > 0;
        state.clock_ms < LATE_MS && (state.expiring > 0 || may_be_held || !decoded.locks.is_empty())
    }

    fn advance_clock(&self, state: &mut State, partition: PartitionId) {
        state.remaining.clock_steps -= 1;
        state.partitions[partition.as_usize()].update(Partition::advance_clock);
        if self.scenario.expiring_partition() == Some(partition) {
            state.begin(Request::Expiry);
        }
    }

    fn remove_expired(&self, state: &mut State, partition: PartitionId) {
        let (due, records) = {
            let before = state.partition(partition);
            (before.decoded.due.clone(), before.rows.records.len())
        };
        self.apply(state, &Sender::Nobody.message(partition, Command::Expire { due }));
        if state.partition(partition).rows.records.len() == records {
            self.reach(Goal::LockedKeyExpires);
        }
    }

    fn write(&self, state: &mut State) -> Option<()> {
        let outcome = self.apply(state, &self.writes[state.written]);
        let WriteOutcome::Completed { stored_result, .. } = &*outcome else { return None };
        let (request, response) =
            (Request::Write(state.written), Response::new(stored_result.clone()));
        state.history.update(|history| history.end(request, response));
        state.written += 1;
        Some(())
    }
}

fn list_deliveries(state: &State, message: &Shared<Message>, actions: &mut Vec<Action>) {
    let remaining = state.remaining;
    actions.push(Action::Deliver(message.clone()));
    if remaining.duplicates > 0 && message.command.is_idempotent() {
        actions.push(Action::DeliverAndDuplicate(message.clone()));
        if message.sender != Sender::Nobody {
            actions.push(Action::DeliverDuplicate(message.clone()));
        }
    }
    // A recovery or cleanup just stops after an error, as if its command were still in flight.
    if matches!(message.sender, Sender::Coordinator(_) | Sender::Cut) {
        actions.extend((remaining.timeouts > 0).then(|| Action::TimeOut(message.clone())));
        if remaining.rejections > 0 {
            let errors = [StepError::Unavailable, StepError::Rejected];
            actions.extend(errors.map(|error| Action::Reject(message.clone(), error)));
        }
    }
}

fn recover(state: &mut State, partition: PartitionId, lock: Lock) {
    let sender = Sender::Recovery(partition, lock);
    if !state.is_waiting(sender) {
        state.send(sender.message(lock.home, recovery::abort(&lock)));
    }
}

fn forget(home: PartitionId, id: TransactionId) -> Shared<Message> {
    Sender::Nobody.message(home, recovery::forget(&[id]).next().expect("there is one ID"))
}

fn goal_of(before: &Partition, message: &Message, outcome: &WriteOutcome) -> Option<Goal> {
    match outcome {
        WriteOutcome::Blocked(Blocker::Lock { .. }) => Some(Goal::BlockedByLock),
        WriteOutcome::Transaction(TransactionOutcome::Prepared { .. }) => {
            let Command::Transaction(step) = &message.command else { return None };
            step.replaces().map(|_| Goal::LocksReplaced)
        }
        WriteOutcome::Blocked(Blocker::Hold) => Some(Goal::BlockedByHold),
        WriteOutcome::Transaction(TransactionOutcome::Decided(Verdict::Committed { .. })) => {
            match message.sender {
                Sender::Coordinator(_) => Some(Goal::CoordinatorLearnsCommit),
                Sender::Recovery(..) => Some(Goal::RecoveryLearnsCommit),
                Sender::Nobody | Sender::Cut | Sender::Wound(..) | Sender::Cleanup(..) => None,
            }
        }
        WriteOutcome::Transaction(TransactionOutcome::Resolved(None)) => {
            let Command::Transaction(TransactionCommand::Resolve { id, ticket: Some(_), .. }) =
                message.command
            else {
                return None;
            };
            let had_intent = before.decoded.intents.iter().any(|it| it.lock.holder == id);
            had_intent.then_some(Goal::DuplicateIntentDiscarded)
        }
        _ => None,
    }
}
