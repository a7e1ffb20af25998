//! The second phase: gets the home's decision, and resolves the participants.

use super::{Action, Coordinator, Outcome, Participant, Phase, Progress, Setback, StepError};
use crate::partition::transaction::{
    Commit, CommitIdempotency, Failure, TransactionCommand, TransactionOutcome, Verdict, has_ttl,
    set_expiry_times,
};
use crate::partition::{self, StoredResult, Write, WriteResult, batch_scope, packed};
use crate::transaction::part::with_final_versions;

/// After this many attempts have met an expiry, only conditions must still hold at the commit of a
/// transaction that writes. With many short TTLs, it could otherwise never commit. Its keys are locked,
/// so nobody sees them expire before it does.
const EXPIRATIONS_MAX: u8 = 2;

impl Coordinator {
    pub(super) fn commit(&mut self, actions: &mut Vec<Action>) {
        if let Some(failure) = &self.failure {
            // With an idempotency key, the failure may be due to an earlier request's success.
            if self.idempotency.is_none() && !self.home.matters(Some(failure)) {
                return self.finish(Outcome::Failed(failure.clone()), actions);
            }
            self.release(actions);
        }

        let mut tickets = Vec::new();
        let mut idempotency = self.idempotency.clone();
        let writes = || {
            self.home.changes_keys() || self.participants.iter().any(|it| it.part.changes_keys())
        };
        let is_strict = self.expirations < EXPIRATIONS_MAX || !writes();

        let mut expiry_times = Vec::new();
        let mut starts_ttls = false;
        for Participant { part, progress } in &self.participants {
            let Progress::Prepared { ticket, results, valid_until_ms } = progress else { continue };
            expiry_times.extend(valid_until_ms.filter(|_| is_strict || part.has_conditions()));
            starts_ttls |= self.priority.is_some() && part.writes.iter().any(has_ttl);
            tickets.push((part.partition, *ticket));
            if let Some(idempotency) = &mut idempotency {
                let results = with_final_versions(results.clone(), None);
                idempotency.results.extend(part.positions.iter().copied().zip(results));
            }
        }

        if let Some(CommitIdempotency { results, .. }) = &mut idempotency {
            results.sort_by_key(|(position, _)| *position);
            packed::omit_values(results.iter_mut().map(|(_, it)| it), packed::KEPT_BYTES_MAX);
        }

        let (writes, positions) = self.home_operations();
        // After a failure, the home returns no values, but must reach an earlier failure.
        let read_bytes_max =
            if self.failure.is_some() { usize::MAX } else { self.read_bytes_left() };
        let commit = Commit {
            id: self.id,
            writes,
            positions,
            read_bytes_max: u32::try_from(read_bytes_max).unwrap_or(u32::MAX),
            priority: self.priority.filter(|_| !tickets.is_empty()),
            tickets,
            failure: self.failure.clone(),
            idempotency,
            valid_until_ms: expiry_times.into_iter().min(),
            starts_ttls,
            replaces: self.replaced_in(self.home.partition),
        };

        self.phase = Phase::Committing;
        actions.push(self.send(self.home.partition, TransactionCommand::Commit(Box::new(commit))));
    }

    /// Returns the operations that the home executes, and their positions. After a failure, those are
    /// the earlier operations.
    fn home_operations(&self) -> (Vec<Write>, Vec<u32>) {
        let count = self.home.count_before(self.failure.as_ref());
        let mut writes = self.home.writes[..count].to_vec();
        let mut positions = self.home.positions[..count].to_vec();

        // The home takes the scope of the idempotency key from its lowest key, so it must get that key.
        let all = self.home.writes.iter().zip(&self.home.positions);
        if let Some(CommitIdempotency { scope: tag, .. }) = &self.idempotency
            && batch_scope(&writes, tag) != batch_scope(&self.home.writes, tag)
            && let Some((lowest, position)) = all.min_by_key(|&(write, _)| &write.key)
        {
            writes.push(Write::unconditional(lowest.key.clone(), partition::Action::Check));
            positions.push(*position);
        }
        (writes, positions)
    }

    pub(super) fn on_committed(
        &mut self,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        let home = self.home.partition;
        let outcome = match response {
            Ok(TransactionOutcome::Committed(results, committed_ms)) => {
                return self.resolve(results, committed_ms, actions);
            }
            Ok(TransactionOutcome::Decided(verdict)) => return self.follow(verdict, actions),
            Ok(TransactionOutcome::BelowFloor { floor_ms }) => {
                return self.retry(home, Setback::BelowFloor { floor_ms }, actions);
            }
            Ok(TransactionOutcome::ReadLimit) if self.may_read_more() => {
                actions.extend(self.has_tickets().then_some(Action::Forget { home, id: self.id }));
                return self.retry(home, Setback::NeedsMemory, actions);
            }
            Ok(
                TransactionOutcome::ReadLimit
                | TransactionOutcome::Failed(Failure { result: WriteResult::ReadSkipped, .. })
                | TransactionOutcome::Replayed(StoredResult::BatchAborted {
                    result: WriteResult::ReadSkipped,
                    ..
                }),
            ) => Outcome::ReadLimit,
            Ok(TransactionOutcome::Failed(failure)) => Outcome::Failed(failure),
            Ok(TransactionOutcome::Rejected(error)) => Outcome::Rejected(error),
            Ok(TransactionOutcome::Replayed(stored_result)) => Outcome::Replayed(stored_result),
            Err(StepError::Locked { is_overdue: false }) if !self.has_timed_out => {
                return self.commit(actions);
            }
            Ok(_) | Err(StepError::Unknown) => return self.on_commit_lost(actions),
            Err(error) => return self.stop(home, error, actions),
        };

        if self.has_tickets() {
            actions.push(Action::Forget { home, id: self.id });
        }
        self.finish(outcome, actions);
    }

    fn on_commit_lost(&mut self, actions: &mut Vec<Action>) {
        if self.has_tickets() {
            self.phase = Phase::Aborting;
            actions.push(self.send(self.home.partition, TransactionCommand::Abort { id: self.id }));
            if self.has_timed_out {
                self.respond(Outcome::Unknown, actions);
            }
        } else if self.survives_lost_commit() {
            self.is_in_doubt |= self.failure.is_none() && self.home.changes_keys();
            self.retry(self.home.partition, Setback::Unavailable, actions);
        } else {
            self.finish(Outcome::Unknown, actions);
        }
    }

    pub(super) fn on_aborted(
        &mut self,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        match response {
            Ok(TransactionOutcome::Decided(verdict)) => self.follow(verdict, actions),
            // The transaction may have been committed, recovered and forgotten.
            Ok(TransactionOutcome::BelowFloor { .. }) => self.finish(Outcome::Unknown, actions),
            Err(StepError::Unknown | StepError::Unavailable) if !self.has_timed_out => {
                self.on_commit_lost(actions);
            }
            Err(StepError::Unknown | StepError::Unavailable) if self.allows_partial_effect => {
                self.check_intents(actions);
            }
            // The locks must stay until a recovery learns the decision.
            Ok(_) | Err(_) => {
                self.phase = Phase::Done;
                self.respond(Outcome::Unknown, actions);
            }
        }
    }

    /// Continues by a decision that the home had stored before.
    fn follow(&mut self, verdict: Verdict, actions: &mut Vec<Action>) {
        match verdict {
            Verdict::Committed { results, committed_ms, tickets: _ } => {
                self.resolve(results, committed_ms, actions)
            }
            Verdict::Aborted => {
                let can_expire = |it: &Participant| {
                    matches!(it.progress, Progress::Prepared { valid_until_ms: Some(_), .. })
                };
                self.expirations = self
                    .expirations
                    .saturating_add(self.participants.iter().any(can_expire).into());
                actions.push(Action::Forget { home: self.home.partition, id: self.id });
                match self.priority.is_some() && self.phase == Phase::Committing {
                    true => self.restart(actions),
                    false => self.retry(self.home.partition, Setback::Aborted, actions),
                }
            }
        }
    }

    fn resolve(
        &mut self,
        home_results: Vec<WriteResult>,
        committed_ms: Option<u64>,
        actions: &mut Vec<Action>,
    ) {
        self.phase = Phase::Resolving(home_results);
        for index in 0..self.participants.len() {
            let Participant { part, progress } = &mut self.participants[index];
            let Progress::Prepared { ticket, results, .. } = progress else { continue };
            let step =
                TransactionCommand::Resolve { id: self.id, ticket: Some(*ticket), committed_ms };
            if let Some(committed_ms) = committed_ms {
                set_expiry_times(results.iter_mut(), committed_ms);
            }
            *progress = Progress::Resolving { results: std::mem::take(results) };
            let partition = part.partition;
            actions.push(self.send(partition, step));
        }
        if self.has_timed_out || self.participants.is_empty() {
            self.respond(Outcome::Committed(self.results()), actions);
        }
        if self.participants.is_empty() {
            self.phase = Phase::Done;
        }
    }

    pub(super) fn on_resolved(
        &mut self,
        index: usize,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        let progress = &mut self.participants[index].progress;
        let Progress::Resolving { results } = progress else { return };
        let (resolved, is_confirmed) = match response {
            Ok(TransactionOutcome::Resolved(resolved)) => (resolved, true),
            Ok(_) | Err(_) => (None, false),
        };
        let results = with_final_versions(std::mem::take(results), resolved);
        *progress = Progress::Resolved { results, is_confirmed };
        let all = || self.participants.iter().map(|it| &it.progress);
        if all().rev().any(|it| matches!(it, Progress::Resolving { .. })) {
            return;
        }
        // A committed decision must outlive every intent that it names.
        if all().all(|it| matches!(it, Progress::Resolved { is_confirmed: true, .. })) {
            actions.push(Action::Forget { home: self.home.partition, id: self.id });
        }
        self.respond(Outcome::Committed(self.results()), actions);
        self.phase = Phase::Done;
    }

    /// Returns the results of a committed transaction, in the order of its operations.
    pub(super) fn results(&self) -> Vec<WriteResult> {
        let mut all: Vec<(u32, WriteResult)> = Vec::new();
        if let Phase::Resolving(results) = &self.phase {
            all.extend(self.home.positions.iter().copied().zip(results.iter().cloned()));
        }
        for Participant { part, progress } in &self.participants {
            if let Progress::Prepared { results, .. }
            | Progress::Resolving { results }
            | Progress::Resolved { results, .. } = progress
            {
                let results = with_final_versions(results.clone(), None);
                all.extend(part.positions.iter().copied().zip(results));
            }
        }
        all.sort_by_key(|(position, _)| *position);
        all.into_iter().map(|(_, result)| result).collect()
    }
}
