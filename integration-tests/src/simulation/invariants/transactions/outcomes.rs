//! Checks what the clients of transactions are told.

use kvcore::partition::transaction::Failure;
use kvcore::partition::{Action, StoredResult, Write, WriteResult};
use kvcore::transaction::Outcome;

use super::{CheckResult, Request, TransactionOracle, is_read_only};
use crate::simulation::invariants::serial::{Expected, State};
use crate::simulation::report::Violation;
use crate::simulation::transactions::Operation;

impl TransactionOracle {
    /// Checks the outcome that a client receives. I16: it tells the truth about the request's
    /// writes. I17: its results are those of one instant between the request and now.
    pub fn check_outcome(&mut self, number: usize, outcome: &Outcome) -> CheckResult {
        let request = &mut self.requests[number];
        request.rejections += usize::from(matches!(
            outcome,
            Outcome::NotApplied(_) | Outcome::Rejected(_) | Outcome::ReadLimit
        ));
        let failure = match outcome {
            Outcome::Failed(Failure { position, result })
            | Outcome::Replayed(StoredResult::BatchAborted { position, result }) => {
                Some((*position as usize, result))
            }
            _ => None,
        };
        request.has_failed |= failure.is_some();
        if let Outcome::Committed(replies) = outcome
            && request.is_writing_pipeline()
            && request.results.is_some()
        {
            request.replies = Some(replies.clone());
            return self.i17_replies_match_their_parts(number);
        }
        let request = &self.requests[number];
        let store = &self.store;
        let writes = request.operation.writes();
        let violation = |invariant| {
            let states: Vec<_> = store.states_since(request.invoked).collect();
            Err(Violation::new(invariant, format!("{outcome:?} for {request:?}, in {states:?}")))
        };
        let has_result = |state: &State, write: &Write, result: &WriteResult| {
            store.evaluate(state, write).is_some_and(|it| store.matches(&it, result, &[]))
        };
        let mut states = store.states_since(request.invoked);
        let is_serializable = match (outcome, failure, &request.results) {
            (_, Some(_), Some(_)) => return violation("I16"),
            (_, Some((position, result)), None) => states
                .any(|it| writes.get(position).is_some_and(|write| has_result(it, write, result))),
            (Outcome::Committed(results), ..) if is_read_only(&writes) => {
                results.len() == writes.len()
                    && states.any(|state| {
                        writes.iter().zip(results).all(|(write, it)| has_result(state, write, it))
                    })
            }
            (Outcome::Committed(results), ..)
                if matches!(request.operation, Operation::Write(_)) =>
            {
                self.executions(request).any(|result| *result == results[0])
            }
            (
                Outcome::Committed(results) | Outcome::Replayed(StoredResult::Batch(results)),
                _,
                at_commit,
            ) => {
                let Some(at_commit) = at_commit else { return violation("I16") };
                // An idempotency record may lack what was read, but never has anything else.
                let is_replay = matches!(outcome, Outcome::Replayed(_));
                results.len() == at_commit.len()
                    && at_commit.iter().zip(results).all(|(expected, result)| {
                        (is_replay
                            && matches!(
                                (expected, result),
                                (Expected::Read(_), WriteResult::ReadSkipped)
                            ))
                            || store.matches(expected, result, at_commit)
                    })
            }
            (_, _, Some(_)) if request.is_rejected() => return violation("I16"),
            _ => true,
        };
        if is_serializable { Ok(()) } else { violation("I17") }
    }

    /// Returns the results of the single-key writes since a request that equal its write.
    fn executions(&self, request: &Request) -> impl Iterator<Item = &WriteResult> {
        let is_same = move |(at, write, _): &&(u64, Write, WriteResult)| {
            *at >= request.invoked
                && matches!(&request.operation, Operation::Write(it) if it == write)
        };
        self.writes.iter().filter(is_same).map(|(.., result)| result)
    }

    /// I16: no single-key write that was rejected has taken effect.
    pub(super) fn i16_rejected_writes_are_not_applied(&self) -> CheckResult {
        for request in self.requests.iter().filter(|it| it.is_rejected()) {
            // Only a write with a value is unique.
            let is_unique = matches!(&request.operation, Operation::Write(it)
                if matches!(it.action, Action::Put { .. } | Action::Append { .. }));
            if is_unique && self.executions(request).next().is_some() {
                return Err(Violation::new("I16", format!("a rejected write ran: {request:?}")));
            }
        }
        Ok(())
    }
}
