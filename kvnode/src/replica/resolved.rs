//! Determines up to what time a replica has applied every acknowledged write.
//!
//! A complete log is not enough: a transaction can be acknowledged while a partition still holds
//! its intent. That can be at any time since the intent was stored.

use std::ops::ControlFlow;
use std::time::Duration;

use kvcore::Time;
use kvcore::read_gate::ReadGate;
use placement::PartitionId;
use storage::{ReadPoint, StorageError};

use super::store::LocalStore;
use crate::runtime::clock;

/// Returns a time before which every committed entry has been applied.
pub(super) fn complete_at(gate: &ReadGate, now: Time) -> Option<Time> {
    match gate.begin_read(now, Duration::ZERO) {
        Some(_lease) => Some(now),
        None => gate.complete_at(),
    }
}

impl LocalStore {
    /// Returns, for each partition, a time before which every acknowledged write has been applied
    /// to the local replica's records. A time is `None` if it is unknown.
    pub(super) async fn resolved_at(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Vec<Option<Time>> {
        let now = clock::now();
        let mut times = Vec::new();
        let mut locked = Vec::new();
        for (index, partition) in partitions.enumerate() {
            times.push(self.replica(partition).and_then(|replica| {
                // Read this before the locks, so that they include those taken until then.
                let time = complete_at(&replica.gate, now)?;
                if replica.gate.locks().mask().is_empty() {
                    return Some(time);
                }
                locked.push((index, partition, time, replica.gate.clock_ms(now)));
                None
            }));
        }
        if locked.is_empty() {
            return times;
        }

        let generations: Vec<_> = locked.iter().map(|(_, it, ..)| self.generation(*it)).collect();
        let database = self.database.clone();
        let _permit = self.disk_read_permit(0).await;
        let list = move || {
            let point = database.read_point();
            let resolved_at = |(index, partition, time, clock_ms): (usize, _, Time, _)| {
                let age = oldest_write_age(&point, partition, clock_ms);
                (index, partition, age.map(|age| time.min(now - age)))
            };
            locked.into_iter().map(resolved_at).collect::<Vec<_>>()
        };

        let listed = tokio::task::spawn_blocking(list).await.unwrap_or_default();
        for ((index, partition, time), generation) in listed.into_iter().zip(generations) {
            match time {
                Ok(time) => times[index] = Some(time),
                Err(error) => drop(self.read_failed(partition, generation, &error)),
            }
        }
        times
    }
}

/// Returns the age of the oldest intent that writes, at the partition time `clock_ms`.
fn oldest_write_age(
    point: &ReadPoint,
    partition: PartitionId,
    clock_ms: u64,
) -> Result<Duration, StorageError> {
    let mut oldest_ms = clock_ms;
    point.intents(partition, |intent| {
        if intent.is_writing() {
            oldest_ms = oldest_ms.min(intent.lock.since_ms);
        }
        ControlFlow::Continue(())
    })?;
    Ok(Duration::from_millis(clock_ms - oldest_ms))
}
