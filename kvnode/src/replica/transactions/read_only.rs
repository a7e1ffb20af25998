//! Validates a round that has only read keys, without the log.
//!
//! If one linearizable snapshot has every key in the state that the round has read, the round's
//! transactions take effect at the snapshot's instant. The snapshot has the newest ticket of the
//! transactions, so it is no older than any of them. It decides expiry as any read does, and watched
//! keys are among its keys.

use std::sync::Arc;
use std::time::Instant;

use kvcore::Rejection;
use kvcore::partition::{Action, Write};
use kvcore::read_gate::ReadTicket;
use kvcore::transaction::Outcome;
use kvcore::transaction::reads::{
    LockPolicy, ReadOnlyTransaction, SnapshotRequest, SnapshotResponse,
};
use kvcore::transaction::serve::{self, SharedLimit};
use placement::PartitionId;

use crate::replica::store::LocalStore;

impl LocalStore {
    /// Returns whether the conditions of a batch hold, or `None` if only the log can decide. That is so
    /// if the batch writes, or if another transaction has locked one of its keys for writing.
    pub(super) async fn validate_reads(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        batch: &[Write],
        deadline: Instant,
    ) -> Result<Option<bool>, Rejection> {
        if batch.iter().any(|write| write.action != Action::Check) {
            return Ok(None);
        }
        let checks = ReadOnlyTransaction::new(batch.to_vec(), |_| partition);
        let [part] = checks.parts() else { return Ok(None) };

        let locks = LockPolicy::Report { wait_for: Vec::new() };
        let request = Arc::new(SnapshotRequest { locks, ..part.request(|_| false) });
        let limit = SharedLimit::of([&*request]);
        let response =
            serve::read_snapshot(self, (partition, ticket), (&request, |_| true), &limit, deadline)
                .await?;

        let SnapshotResponse::Read(snapshot) = response else { return Ok(None) };
        if !snapshot.holders.is_empty() {
            return Ok(None);
        }
        Ok(Some(matches!(checks.evaluate(&[snapshot]), Outcome::Committed(_))))
    }
}
