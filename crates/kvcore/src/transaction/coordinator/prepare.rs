//! The first phase: locks the participants' keys, and evaluates their operations.

use super::{Action, Coordinator, Outcome, Participant, Progress, Setback, StepError};
use crate::partition::WriteResult;
use crate::partition::transaction::{Failure, Prepare, TransactionCommand, TransactionOutcome};
use crate::transaction::part::{Part, with_final_versions};

/// The TTL that a lock gets for each prepare that is still to come: in turn, and in parallel.
const TTL_MS_PER_ORDERED_PREPARE: u64 = 10;
const TTL_MS_PER_PARALLEL_PREPARE: u64 = 1;

impl Coordinator {
    pub(super) fn on_prepared(
        &mut self,
        index: usize,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        if response.is_ok() {
            self.note_replaced(self.participants[index].part.partition);
        }

        let part = &self.participants[index].part;
        let progress = match response {
            Ok(TransactionOutcome::Prepared { ticket, results, valid_until_ms })
                if results.len() == part.writes.len() =>
            {
                Progress::Prepared { ticket, results, valid_until_ms }
            }
            Ok(TransactionOutcome::Failed(Failure { position: index, result })) => {
                let position = part.positions.get(index as usize).copied().unwrap_or(u32::MAX);
                if self.failure.as_ref().is_none_or(|earlier| position < earlier.position) {
                    let result = with_final_versions(vec![result], None).remove(0);
                    self.failure = Some(Failure { position, result });
                }
                Progress::Failed
            }
            Ok(TransactionOutcome::ReadLimit) => Progress::OverReadLimit,
            // The leader has stopped waiting. The same ID keeps the transaction's place in line.
            Err(StepError::Locked { is_overdue: false }) if self.keeps_waiting(part) => {
                return self.prepare(index, actions);
            }
            Ok(_) => Progress::Stopped(StepError::Unknown),
            Err(error) => Progress::Stopped(error),
        };
        self.participants[index].progress = progress;

        // Wait for all prepares. A prepare could otherwise arrive after the attempt's release.
        // The last participants tend to respond last, so a search from the end is short.
        if self.participants.iter().rev().all(|it| it.progress != Progress::Preparing) {
            self.prepare_next(actions);
        }
    }

    /// Sends the next prepares or the commit, or ends the attempt.
    pub(super) fn prepare_next(&mut self, actions: &mut Vec<Action>) {
        let mut idle = Vec::new();
        let mut over_limit = Vec::new();
        let mut conflict = None;
        for (index, Participant { part, progress }) in self.participants.iter().enumerate() {
            let partition = part.partition;
            match *progress {
                _ if !part.matters(self.failure.as_ref()) => {}
                Progress::Idle => idle.push(index),
                Progress::OverReadLimit => over_limit.push(index),
                Progress::Stopped(StepError::Locked { is_overdue: false }) => {
                    conflict = Some(partition);
                }
                Progress::Stopped(error) => return self.stop(partition, error, actions),
                Progress::Preparing
                | Progress::Prepared { .. }
                | Progress::Failed
                | Progress::Resolving { .. }
                | Progress::Resolved { .. }
                | Progress::Checking(_)
                | Progress::Checked(_) => {}
            }
        }

        if let Some(partition) = conflict {
            self.is_ordered |= self.priority.is_none();
            return self.retry(partition, Setback::Conflict, actions);
        }
        if self.has_timed_out {
            let next = idle.first().map_or(&self.home, |index| &self.participants[*index].part);
            return self.abandon(next.partition, actions);
        }
        if !over_limit.is_empty() {
            return self.read_more(over_limit, actions);
        }
        if idle.is_empty() && self.is_reserving && self.failure.is_none() {
            return self.finish_reserving(actions);
        }
        if idle.is_empty() {
            return self.commit(actions);
        }

        if self.is_ordered && !self.faults.prepares_unordered() {
            idle.truncate(1);
        }
        let readers = idle.iter().filter(|index| self.participants[**index].part.has_reads());
        self.read_share = self.read_bytes_left() / readers.count().max(1);
        for index in idle {
            self.prepare(index, actions);
        }
    }

    /// Divides what is left of the read limit among the participants that have exceeded their shares.
    fn read_more(&mut self, over_limit: Vec<usize>, actions: &mut Vec<Action>) {
        let share = self.read_bytes_left() / over_limit.len();
        if share > self.read_share {
            self.read_share = share;
            return over_limit.into_iter().for_each(|index| self.prepare(index, actions));
        }
        if self.may_read_more() {
            return self.retry(self.home.partition, Setback::NeedsMemory, actions);
        }
        if self.idempotency.is_none() {
            return self.finish(Outcome::ReadLimit, actions);
        }
        // An earlier request with this key may have committed when the values were smaller, so the
        // home must be asked, as after any failure.
        for index in over_limit {
            let Participant { part, progress } = &mut self.participants[index];
            let position = part.positions[0];
            let result = WriteResult::ReadSkipped;
            self.failure.get_or_insert(Failure { position, result });
            *progress = Progress::Failed;
        }
        self.prepare_next(actions);
    }

    /// Returns whether to repeat a prepare that has met a lock.
    fn keeps_waiting(&self, part: &Part) -> bool {
        let matters = |part: &Part| part.matters(self.failure.as_ref());
        let ends_attempt =
            |it: &Participant| matches!(it.progress, Progress::Stopped(_)) && matters(&it.part);
        (self.is_ordered || self.priority.is_some())
            && !self.has_timed_out
            && matters(part)
            && !self.participants.iter().any(ends_attempt)
    }

    pub(super) fn parallel_ttl_ms(&self) -> u64 {
        self.lock_ttl_ms + self.participants.len() as u64 * TTL_MS_PER_PARALLEL_PREPARE
    }

    pub(super) fn prepare(&mut self, index: usize, actions: &mut Vec<Action>) {
        let later = (self.participants.len() - 1 - index) as u64;
        let ttl_ms = match self.is_ordered {
            true => self.lock_ttl_ms + later * TTL_MS_PER_ORDERED_PREPARE,
            false => self.parallel_ttl_ms(),
        };
        let partition = self.participants[index].part.partition;
        let replaces = self.replaced_in(partition);
        let Participant { part, progress } = &mut self.participants[index];
        let prepare = Prepare {
            id: self.id,
            home: if self.is_reserving { partition } else { self.home.partition },
            writes: part.writes.clone(),
            read_bytes_max: u32::try_from(self.read_share).unwrap_or(u32::MAX),
            ttl_ms,
            is_ordered: self.is_ordered,
            priority: self.priority,
            replaces,
        };
        *progress = Progress::Preparing;
        actions.push(self.send(partition, TransactionCommand::Prepare(Box::new(prepare))));
    }
}
