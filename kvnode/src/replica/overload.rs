//! Admission control: rejects a command as overloaded if the core cannot write it in time.
//!
//! A command is measured by the bytes that it causes to be written. A command of a few bytes may rewrite a value of a
//! megabyte.

use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::{Command, Limits};
use kvcore::{Generation, Rejection};
use placement::PartitionId;

use super::sizes::check_command;
use super::store::LocalStore;
use crate::core_handle::Reservation;

/// A node that does not lead the partition rejects a command of this size before it takes any of the budget.
const LARGE_COMMAND_BYTES: usize = 64 << 10;

/// What a command has written anew.
enum Rewritten {
    /// So many bytes.
    Bytes(usize),
    /// Some of these keys' values are on disk only.
    OnDisk(Generation, Vec<Bytes>),
}

impl LocalStore {
    /// Whether a command may enter the core, with the memory that it takes there.
    pub(crate) async fn admit(
        &self,
        partition: PartitionId,
        command: &Command,
        deadline: Instant,
    ) -> Result<Reservation, Rejection> {
        self.check(partition, command)?;
        let rewritten = match self.rewritten(partition, command) {
            Rewritten::Bytes(bytes) => bytes,
            Rewritten::OnDisk(generation, keys) => {
                self.rewritten_on_disk(partition, generation, keys).await
            }
        };
        self.reserve(partition, command, rewritten, deadline)
    }

    /// As [`LocalStore::admit`]; none if that takes a look at the disk.
    pub(crate) fn admit_quickly(
        &self,
        partition: PartitionId,
        command: &Command,
        deadline: Instant,
    ) -> Option<Result<Reservation, Rejection>> {
        if let Err(refusal) = self.check(partition, command) {
            return Some(Err(refusal));
        }
        match self.rewritten(partition, command) {
            Rewritten::Bytes(bytes) => Some(self.reserve(partition, command, bytes, deadline)),
            Rewritten::OnDisk(..) => None,
        }
    }

    fn check(&self, partition: PartitionId, command: &Command) -> Result<(), Rejection> {
        let key = check_command(command, self.value_bytes_max)
            .map_err(|_exceeded| Rejection::OutOfLimits)?;
        let misplaced = self.view.with(|view| {
            let ring = &view.ok_or(Rejection::NotInitialised)?.ring;
            let is_elsewhere = |key: &[u8]| ring.partition_of(key) != partition;
            match command {
                // Its keys have no tag in common, and there may be none.
                Command::Restore { records, above: _ } => {
                    Ok(records.iter().any(|record| is_elsewhere(&record.key)))
                }
                Command::SetReadOnly { .. } => Ok(false),
                _ => key.map(is_elsewhere).ok_or(Rejection::Malformed),
            }
        })?;
        if misplaced {
            return Err(Rejection::Malformed);
        }
        if self.closing.load(Ordering::Acquire) {
            return Err(Rejection::ShuttingDown);
        }
        Ok(())
    }

    fn reserve(
        &self,
        partition: PartitionId,
        command: &Command,
        rewritten: usize,
        deadline: Instant,
    ) -> Result<Reservation, Rejection> {
        if matches!(command, Command::Batch(_)) && rewritten > Limits::BATCH_REWRITTEN_BYTES_MAX {
            return Err(Rejection::OutOfLimits);
        }
        let groups = self.groups.load();
        let group = groups.of_partition(partition);
        let bytes = command.size() + rewritten;
        // Clients retry a partition without a leader again and again.
        if let Some(group) = group.filter(|it| it.replica.is_some() && !it.leads_here)
            && bytes >= LARGE_COMMAND_BYTES
        {
            return Err(Rejection::NotLeader { leader: group.leader, epoch: self.view.epoch() });
        }
        let timeout = deadline.saturating_duration_since(Instant::now());
        let reserved = self.core.budget().reserve(partition, bytes, timeout);
        let reserved = reserved.ok_or(Rejection::Overloaded)?;
        if let Some(group) = group.filter(|group| group.leads_here)
            && let Some(replica) = &group.replica
        {
            replica.note_write();
            self.counters.writes.increment(1);
            self.hot_keys.note_command(command);
        }
        Ok(reserved)
    }

    /// What a command has written anew here; nothing if another node leads, which is going to be asked.
    fn rewritten(&self, partition: PartitionId, command: &Command) -> Rewritten {
        let keys = command.rewritten_keys();
        if keys.is_empty() {
            return Rewritten::Bytes(0);
        }
        let groups = self.groups.load();
        let leads_here = groups.of_partition(partition).is_some_and(|group| group.leads_here);
        let Some(replica) = self.replica(partition).filter(|_| leads_here) else {
            return Rewritten::Bytes(0);
        };
        let generation = replica.gate.generation();
        let in_memory = |key: &&Bytes| {
            // What cannot be read, the core meets by itself.
            self.database.record_bytes(partition, generation, key, false).unwrap_or(Some(0))
        };
        match keys.iter().map(in_memory).sum() {
            Some(bytes) => Rewritten::Bytes(bytes),
            None => Rewritten::OnDisk(generation, keys.into_iter().cloned().collect()),
        }
    }

    /// Reads the values once, which spares the core's thread the wait for the disk.
    async fn rewritten_on_disk(
        &self,
        partition: PartitionId,
        generation: Generation,
        keys: Vec<Bytes>,
    ) -> usize {
        let database = self.database.clone();
        let bytes_of = move |key: &Bytes| {
            database.record_bytes(partition, generation, key, true).ok().flatten().unwrap_or(0)
        };
        let read = tokio::task::spawn_blocking(move || keys.iter().map(bytes_of).sum());
        read.await.unwrap_or(0)
    }
}
