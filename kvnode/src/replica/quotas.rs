//! What the storage quotas need from a partition's leader.

use std::time::Instant;

use kvcore::Rejection;
use kvcore::partition::RecordLocation;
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
            let point = self.database.read_point();
            let location = location.clone();
            let search =
                move || point.has_idempotency_record((partition, generation), &location, clock_ms);
            let read = async {
                let _permit = self.disk_read_permit(self.value_bytes_max).await;
                tokio::task::spawn_blocking(search).await
            };

            match self.unless_reads_hang(partition, read).await? {
                Ok(found) => {
                    found.map_err(|error| self.read_failed(partition, Some(generation), &error))
                }
                Err(interrupted) => Err(Rejection::Storage { reason: interrupted.to_string() }),
            }
        };
        serve::as_leader(self, (partition, None), 0, deadline, find).await
    }
}
