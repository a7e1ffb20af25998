//! What the storage quotas need from a partition's leader.

use std::time::Instant;

use kvcore::Rejection;
use kvcore::partition::RecordLocation;
use kvcore::partition::system::IdempotencyRecord;
use kvcore::transaction::serve::{self, Replica};
use placement::PartitionId;

use super::store::LocalStore;
use crate::rpc::diagnostics::QuotaWrites;
use crate::runtime::clock;

impl LocalStore {
    pub(crate) fn quota_writes(&self) -> QuotaWrites {
        let partitions =
            self.view.load().into_iter().flat_map(|view| view.ring.partition_bits().partitions());
        let led = partitions.filter(|partition| self.leads(*partition)).collect();
        QuotaWrites { written: self.quotas.written(), led }
    }

    /// Performs a linearizable read of whether an idempotency record exists.
    pub(crate) async fn has_idempotency_record(
        &self,
        partition: PartitionId,
        location: &RecordLocation,
        deadline: Instant,
    ) -> Result<bool, Rejection> {
        let find = |Replica { gate, generation, .. }: Replica| async move {
            let clock_ms = gate.clock_ms(clock::now());
            for row in location.rows() {
                let Some(value) = self.read_row(partition, generation.system(), &row).await? else {
                    continue;
                };
                let record = IdempotencyRecord::decode(&value)
                    .map_err(|error| Rejection::Storage { reason: error.to_string() })?;
                if record.until_ms > clock_ms {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        serve::as_leader(self, (partition, None), 0, deadline, find).await
    }
}
