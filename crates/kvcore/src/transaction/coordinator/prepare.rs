//! The first phase: locks the participants' keys, and evaluates their operations.

use super::{Action, Coordinator, Outcome, Participant, Progress, Setback, StepError};
use crate::partition::transaction::{Failure, Prepare, TransactionCommand, TransactionOutcome};
use crate::partition::{Limits, WriteResult};
use crate::transaction::part::with_final_versions;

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
        let part = &self.participants[index].part;
        let progress = match response {
            Ok(TransactionOutcome::Prepared { ticket, results })
                if results.len() == part.writes.len() =>
            {
                Progress::Prepared { ticket, results }
            }
            Ok(TransactionOutcome::Failed(Failure { position: index, result })) => {
                let position = part.positions.get(index as usize).copied().unwrap_or(u32::MAX);
                if self.failure.as_ref().is_none_or(|earlier| position < earlier.position) {
                    let result = with_final_versions(vec![result], None).remove(0);
                    self.failure = Some(Failure { position, result });
                }
                Progress::Failed
            }
            // An earlier request with this key may have committed when the values were smaller, so
            // the home must be asked, as after any failure.
            Ok(TransactionOutcome::ReadLimit) if self.is_ordered && self.idempotency.is_some() => {
                let (position, result) = (part.positions[0], WriteResult::ReadSkipped);
                self.failure.get_or_insert(Failure { position, result });
                Progress::Failed
            }
            Ok(TransactionOutcome::ReadLimit) => Progress::OverReadLimit,
            // The leader has stopped waiting. The same ID keeps the transaction's place in line.
            Err(StepError::Locked { is_overdue: false })
                if self.is_ordered && !self.has_timed_out =>
            {
                return self.prepare(index, actions);
            }
            Ok(_) => Progress::Stopped(StepError::Unknown),
            Err(error) => Progress::Stopped(error),
        };
        self.participants[index].progress = progress;
        // Wait for all prepares. A prepare could otherwise arrive after the attempt's release.
        if self.participants.iter().all(|it| it.progress != Progress::Preparing) {
            self.prepare_next(actions);
        }
    }

    /// Sends the next prepares or the commit, or ends the attempt.
    pub(super) fn prepare_next(&mut self, actions: &mut Vec<Action>) {
        let mut idle = Vec::new();
        let mut conflict = None;
        for (index, Participant { part, progress }) in self.participants.iter().enumerate() {
            let partition = part.partition;
            match *progress {
                _ if !part.matters(self.failure.as_ref()) => {}
                Progress::Idle => idle.push(index),
                Progress::OverReadLimit if self.is_ordered => {
                    return self.finish(Outcome::ReadLimit, actions);
                }
                Progress::OverReadLimit
                | Progress::Stopped(StepError::Locked { is_overdue: false }) => {
                    conflict = Some(partition);
                }
                Progress::Stopped(error) => return self.stop(partition, error, actions),
                Progress::Preparing
                | Progress::Prepared { .. }
                | Progress::Failed
                | Progress::Resolving { .. }
                | Progress::Resolved { .. } => {}
            }
        }
        if let Some(partition) = conflict {
            self.is_ordered = true;
            return self.retry(partition, Setback::Conflict, actions);
        }
        if self.has_timed_out {
            let next = idle.first().map_or(&self.home, |index| &self.participants[*index].part);
            return self.abandon(next.partition, actions);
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
        idle.into_iter().for_each(|index| self.prepare(index, actions));
    }

    fn prepare(&mut self, index: usize, actions: &mut Vec<Action>) {
        let count = self.participants.len() as u64;
        let (read_bytes_max, extra_ttl_ms) = if self.is_ordered {
            (self.read_bytes_left(), (count - 1 - index as u64) * TTL_MS_PER_ORDERED_PREPARE)
        } else {
            let readers = self.participants.iter().filter(|it| it.part.has_reads()).count();
            (Limits::BATCH_READ_BYTES_MAX / readers.max(1), count * TTL_MS_PER_PARALLEL_PREPARE)
        };
        let partition = self.participants[index].part.partition;
        let replaces = self.replaced_in(partition);
        let Participant { part, progress } = &mut self.participants[index];
        let prepare = Prepare {
            id: self.id,
            home: if self.is_reserving { partition } else { self.home.partition },
            writes: part.writes.clone(),
            read_bytes_max: u32::try_from(read_bytes_max).unwrap_or(u32::MAX),
            ttl_ms: self.lock_ttl_ms + extra_ttl_ms,
            may_wait: self.is_ordered,
            replaces,
        };
        *progress = Progress::Preparing;
        actions.push(self.send(partition, TransactionCommand::Prepare(Box::new(prepare))));
    }
}
