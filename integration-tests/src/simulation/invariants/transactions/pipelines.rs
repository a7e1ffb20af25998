//! Checks the groups of pipelined commands, whose writes take effect one partition at a time.
//!
//! I26: if the home's writes take effect, so do those of every participant.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::Write;
use kvcore::partition::transaction::{Commit, TransactionId};

use super::{Applied, CheckResult, Expected, TransactionOracle, is_read_only};
use crate::simulation::report::Violation;
use crate::simulation::transactions::Operation;

impl TransactionOracle {
    /// Returns whether an attempt belongs to a pipeline that writes.
    pub(super) fn is_pipeline(&self, id: TransactionId) -> bool {
        let request = self.attempts.get(&id).map(|request| &self.requests[*request]);
        request.is_some_and(|request| request.is_writing_pipeline())
    }

    pub(super) fn note_pipeline_commit(
        &mut self,
        commit: &Commit,
        applied: Applied<'_>,
    ) -> CheckResult {
        self.i16_one_decision(commit.id, true)?;
        let request = &mut self.requests[self.attempts[&commit.id]];
        for (partition, ticket) in &commit.tickets {
            let is_applied = request.applied.get(partition).is_some_and(Option::is_some);
            let intent = self.intents.get_mut(&(commit.id, *partition));
            match intent.filter(|intent| intent.ticket == *ticket) {
                Some(intent) => intent.is_committed = true,
                None if is_applied => {}
                None => {
                    let details = format!("{partition:?} has discarded its part of {request:?}");
                    return Err(Violation::new("I26", details));
                }
            }
        }

        request.results = Some(Vec::new());
        for write in request.operation.writes().iter().filter(|write| write.action.changes_key()) {
            request.applied.entry(self.keys[&write.key]).or_insert(None);
        }

        // A part that only reads may be released without being executed.
        let mut reads: BTreeMap<_, Vec<Expected>> = BTreeMap::new();
        for write in request.operation.writes() {
            let partition = self.keys[&write.key];
            if !request.applied.contains_key(&partition) {
                let result = self.store.evaluate(self.store.current(), &write);
                reads.entry(partition).or_default().extend(result);
            }
        }
        request.parts.extend(reads);

        let clock_ms = applied.state.clock_ms;
        self.execute_part(commit.id, |ttl_ms| clock_ms + ttl_ms, applied)
    }

    pub(super) fn note_pipeline_resolve(
        &mut self,
        id: TransactionId,
        committed_ms: Option<u64>,
        applied: Applied<'_>,
    ) -> CheckResult {
        let intent = self.intents.remove(&(id, applied.partition)).expect("it was prepared");
        self.requests[self.attempts[&id]].is_partial |= !intent.is_committed;
        self.intents_applied_without_commit += u64::from(!intent.is_committed);

        let start_ms =
            committed_ms.map(|wall_ms| intent.i22_commits_at(wall_ms, &[])).transpose()?;
        let expiry_ms = |ttl_ms| match start_ms {
            Some(start_ms) => u64::max(start_ms + ttl_ms, intent.since_ms + 1),
            None => intent.since_ms + ttl_ms,
        };
        self.execute_part(id, expiry_ms, applied)
    }

    /// I16: each part takes effect at most once, and only if the client was not told otherwise. I17: its
    /// conditions hold.
    fn execute_part(
        &mut self,
        id: TransactionId,
        expiry_ms: impl Fn(u64) -> u64,
        Applied { partition, now, .. }: Applied<'_>,
    ) -> CheckResult {
        let request = &mut self.requests[self.attempts[&id]];
        let mut writes: Vec<Write> = request.operation.writes();
        writes.retain(|write| self.keys[&write.key] == partition);

        let is_repeated = request.applied.get(&partition).is_some_and(Option::is_some);
        if !is_read_only(&writes) || request.is_partial {
            request.applied.insert(partition, Some(self.sequence));
        }
        if is_repeated || request.has_failed || request.is_rejected() {
            let details = format!("a finished request takes effect in {partition:?}: {request:?}");
            return Err(Violation::new("I16", details));
        }

        let results = self.store.execute(&writes, |_: &Bytes, ttl_ms| expiry_ms(ttl_ms), now);
        if results.iter().any(Expected::is_failure) {
            let details = format!("{request:?} is applied despite {results:?}");
            return Err(Violation::new("I17", details));
        }
        request.parts.insert(partition, results);
        Ok(())
    }

    /// I17: in each partition, a pipeline's replies are the results of its part. The parts have no common
    /// instant, and some are executed only after the reply.
    pub(super) fn i17_replies_match_their_parts(&self, number: usize) -> CheckResult {
        let request = &self.requests[number];
        let Some(replies) = &request.replies else { return Ok(()) };
        let writes = request.operation.writes();

        for (partition, expected) in &request.parts {
            let part =
                writes.iter().zip(replies).filter(|(it, _)| self.keys[&it.key] == *partition);
            let part: Vec<_> = part.map(|(_, reply)| reply).collect();
            let is_right = replies.len() == writes.len()
                && part.len() == expected.len()
                && expected
                    .iter()
                    .zip(part)
                    .all(|(it, reply)| self.store.matches(it, reply, expected));
            if !is_right {
                return Err(Violation::new(
                    "I17",
                    format!("wrong replies in {partition:?}: {request:?}"),
                ));
            }
        }
        Ok(())
    }
}

impl super::Request {
    pub(super) fn is_writing_pipeline(&self) -> bool {
        matches!(&self.operation, Operation::Pipeline(writes) if !is_read_only(writes))
    }
}
