//! Hands clients' transactions to the [`driver`], and counts their outcomes.

use std::sync::Arc;
use std::time::Instant;

use kvcore::partition::transaction::Failure;
use kvcore::partition::{StoredResult, WriteOutcome};
use kvcore::transaction::driver::{self, Allowance, DriverState, ReservationGuard};
use kvcore::transaction::{Outcome, Transaction};
use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::conflicts::Conflicts;
use super::{Router, Served};
use crate::replica::sizes::check_write;
use crate::rpc::error::RequestError;
use crate::runtime::memory::Pool;

/// About as many keys as a thread reads during a round trip between zones.
const CONTENDED_KEYS_PER_WORKER: usize = 1000;

/// What the transactions of a node share.
#[derive(Debug)]
pub(super) struct Coordination {
    pub state: Mutex<DriverState>,
    /// Counts the keys of the readers that repeat their passes.
    pub contended_keys: Pool,
    pub conflicts: Conflicts,
    committed: Counter,
}

impl Default for Coordination {
    fn default() -> Self {
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self {
            state: Mutex::default(),
            contended_keys: Pool::new(workers * CONTENDED_KEYS_PER_WORKER),
            conflicts: Conflicts::default(),
            committed: transactions_total("committed"),
        }
    }
}

pub(crate) fn transactions_total(outcome: &'static str) -> Counter {
    counter!("ringkv_transactions_total", "outcome" => outcome)
}

impl Router {
    /// Executes a transaction of at least one operation. Its outcome has the form of an atomic
    /// batch's.
    ///
    /// # Errors
    /// [`RequestError::outcome`] shows whether the transaction may have been applied.
    pub async fn execute_transaction(
        self: &Arc<Self>,
        transaction: Transaction,
        allowance: &Allowance,
    ) -> Result<Served<WriteOutcome>, RequestError> {
        let began = Instant::now();
        let keys = transaction.writes.iter().map(|write| &write.key);
        let _in_use = self.coordination.conflicts.begin(&self.ticket, keys);

        let served = self.execute_checked(transaction, allowance).await;
        let served = served.map_err(|error| self.blame_deadline(error, began, allowance.deadline));
        let outcome = match served.as_ref().map(|served| &served.value) {
            Ok(WriteOutcome::Completed { is_replay: true, .. }) => "replayed",
            Ok(WriteOutcome::Completed { stored_result: StoredResult::Batch(_), .. }) => {
                self.coordination.committed.increment(1);
                return served;
            }
            Ok(WriteOutcome::Completed { .. }) => "failed",
            Err(RequestError::OutcomeUnknown) => "unknown",
            Ok(_) | Err(_) => "rejected",
        };
        transactions_total(outcome).increment(1);
        served
    }

    /// Executes a transaction without an idempotency key, in place of a reservation if there is one.
    pub(super) async fn execute_reserved(
        self: &Arc<Self>,
        transaction: Transaction,
        reservation: Option<ReservationGuard<Self>>,
        allowance: &Allowance,
    ) -> Result<Outcome, RequestError> {
        let is_read_only = transaction.is_read_only();
        let outcome = driver::execute(self, transaction, reservation, allowance).await;
        match outcome {
            Ok(Outcome::Committed(_)) => self.coordination.committed.increment(1),
            Ok(Outcome::Failed(_)) => {}
            Ok(Outcome::Unknown) if is_read_only => return Err(RequestError::TimedOut),
            Ok(Outcome::Unknown) => transactions_total("unknown").increment(1),
            Ok(_) | Err(_) => transactions_total("rejected").increment(1),
        }
        outcome
    }

    async fn execute_checked(
        self: &Arc<Self>,
        transaction: Transaction,
        allowance: &Allowance,
    ) -> Result<Served<WriteOutcome>, RequestError> {
        let writes = transaction.writes.clone();
        writes.iter().try_for_each(|write| check_write(write, self.store.value_bytes_max))?;

        let outcome = driver::execute(self, transaction, None, allowance).await?;
        let completed =
            |stored_result, is_replay| WriteOutcome::Completed { stored_result, is_replay };
        let outcome = match outcome {
            Outcome::Committed(results) => completed(StoredResult::Batch(results), false),
            Outcome::Failed(Failure { position, result }) => {
                completed(StoredResult::BatchAborted { position, result }, false)
            }
            Outcome::Replayed(stored_result) => completed(stored_result, true),
            Outcome::Rejected(error) => WriteOutcome::Rejected(error),
            Outcome::ReadLimit => return Err(RequestError::ReadTooLarge),
            Outcome::NotApplied(_) => return Err(RequestError::TimedOut),
            Outcome::Unknown => return Err(RequestError::OutcomeUnknown),
        };

        // An error names the partition of the operation that has failed.
        let position = match &outcome {
            WriteOutcome::Completed {
                stored_result: StoredResult::BatchAborted { position, .. },
                ..
            } => *position as usize,
            _ => 0,
        };
        let partition = self.partition_of(&writes.get(position).unwrap_or(&writes[0]).key)?;
        Ok(self.served(outcome, partition, self.node.id(), None))
    }
}
