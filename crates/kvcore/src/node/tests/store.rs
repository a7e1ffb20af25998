//! An in-memory [`Store`] for the core's unit tests and the fuzz targets. Every write is durable
//! immediately.
//!
//! The simulator in `integration-tests` has its own disk, which can lose unsynced writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use placement::PartitionId;
use raft::eraftpb::Entry;

use crate::cluster::ClusterState;
use crate::event::{Effect, Event};
use crate::ids::{Generation, GroupId, ReplicaId};
use crate::partition::{
    Need, PartitionDigest, PartitionDigestBuilder, PartitionState, Record, RecordMap,
};
use crate::storage::{
    Boot, BootReplica, Progress, ReadError, ReplicaRecord, Store, StoreError, WriteBatch, WriteOp,
};

/// The contents of one node's disk.
#[derive(Clone, Default)]
pub struct MemoryStore {
    /// Log entries by group and index.
    pub log: BTreeMap<(GroupId, u64), Entry>,
    /// The metadata of each replica.
    pub replicas: BTreeMap<GroupId, ReplicaRecord>,
    /// The progress of each replica.
    pub progress: BTreeMap<GroupId, Progress>,
    tombstones: BTreeSet<(GroupId, ReplicaId)>,
    /// Encoded records and system rows.
    pub records: BTreeMap<(PartitionId, Generation, Bytes), Bytes>,
    cluster: Option<Arc<ClusterState>>,
    view: Option<Arc<ClusterState>>,
    time: Option<crate::TimeCheckpoint>,
    election_timeout: Option<Duration>,
    /// The record bytes in the largest batch written so far.
    pub most_written: usize,
    /// Whether every read misses the cache.
    pub is_cold: bool,
}

impl MemoryStore {
    /// Returns the state that a core starts from.
    #[must_use]
    pub fn boot(&self) -> Boot {
        let replicas = self.replicas.iter().map(|(&group, record)| {
            let progress = self.progress[&group];
            let after = progress.applied.index.get() + 1;
            BootReplica {
                group,
                record: record.clone(),
                progress,
                tail: self
                    .log
                    .range((group, after)..=(group, u64::MAX))
                    .map(|(_, it)| it.clone())
                    .collect(),
                generation_max: record.generation,
            }
        });
        Boot {
            replicas: replicas.collect(),
            tombstones: self.tombstones.iter().copied().collect(),
            cluster: self.cluster.clone(),
            view: self.view.clone(),
            election_timeout: self.election_timeout,
            time: self.time,
            partial_transfers: Vec::new(),
        }
    }

    /// Reads and decodes a record.
    #[must_use]
    pub fn get(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Option<Record> {
        let key = (partition, generation, Bytes::copy_from_slice(key));
        self.records.get(&key).map(|bytes| Record::decode(bytes.clone()).expect("it was encoded"))
    }

    /// Executes `Sync`, `FetchEntries`, `FindExpired`, `EstimateSize` or `ComputeDigest`, and returns
    /// the completion event. Returns `None` for any other effect.
    #[must_use]
    pub fn execute<R>(&self, effect: Effect<R>) -> Option<Event<R>> {
        Some(match effect {
            Effect::Sync { sync } => Event::Synced { sync },
            Effect::FetchEntries { group, low, high, bytes_max } => {
                let range = (group, low.get())..(group, high.get());
                let mut bytes = 0;
                let fits = |entry: &Entry| {
                    let is_first = bytes == 0;
                    bytes += 1 + entry.data.len() as u64;
                    is_first || bytes <= bytes_max
                };
                let entries = self.log.range(range).map(|(_, it)| it.clone());
                Event::EntriesFetched { group, low, entries: entries.take_while(fits).collect() }
            }
            Effect::FindExpired { group, generation, from_ms, through_ms, rows_max } => {
                let partition = group.partition().expect("nothing in group 0 expires");
                let system = self.rows(partition, generation.system());
                let rows = RecordMap { system, ..RecordMap::default() };
                let (due, next_ms) = rows.expired(from_ms, through_ms, rows_max);
                Event::ExpiredFound { group, due, next_ms }
            }
            Effect::EstimateSize { partition, generation } => {
                let rows = self.rows(partition, generation);
                let bytes = rows.iter().map(|(key, row)| (key.len() + row.len()) as u64).sum();
                Event::SizeEstimated { group: GroupId::of_partition(partition), bytes }
            }
            Effect::ComputeDigest { group, index, generation, state, .. } => {
                let digest = Some(self.digest(group, generation, &state));
                Event::DigestComputed { group, index, digest }
            }
            _ => return None,
        })
    }

    fn digest(
        &self,
        group: GroupId,
        generation: Generation,
        state: &PartitionState,
    ) -> PartitionDigest {
        let partition = group.partition().expect("group 0 has no digest");
        let bits = self.view.as_ref().expect("there is a cluster").ring.partition_bits();
        let mut digest = PartitionDigestBuilder::new(partition, bits);
        for (key, record) in self.rows(partition, generation) {
            digest.add(&key, &record);
        }
        for (row, value) in self.rows(partition, generation.system()) {
            digest.add_system(&row, &value);
        }
        digest.finish(state)
    }

    fn rows(&self, partition: PartitionId, generation: Generation) -> BTreeMap<Bytes, Bytes> {
        let rows = self.records.iter().filter(|(key, _)| (key.0, key.1) == (partition, generation));
        rows.map(|(key, row)| (key.2.clone(), row.clone())).collect()
    }
}

impl Store for MemoryStore {
    fn row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Result<Option<Bytes>, ReadError> {
        if self.is_cold {
            return Err(ReadError::NotInMemory);
        }
        let row = self.records.get(&(partition, generation, Bytes::copy_from_slice(key)));
        Ok(row.map(|row| need.extract(row)))
    }

    fn write(&mut self, batch: WriteBatch) -> Result<(), StoreError> {
        let bytes = batch.ops.iter().map(|op| match op {
            WriteOp::PutRecord { record, .. } => record.len(),
            _ => 0,
        });
        self.most_written = self.most_written.max(bytes.sum());
        for op in batch.ops {
            match op {
                WriteOp::Append { group, entries } => {
                    self.log.extend(entries.into_iter().map(|it| ((group, it.index), it)));
                }
                WriteOp::DropEntries { group, from, to } => {
                    let dropped = from.get()..to.get();
                    self.log.retain(|(of, index), _| *of != group || !dropped.contains(index));
                }
                WriteOp::Replica { group, record } => {
                    self.replicas.insert(group, record);
                }
                WriteOp::Progress { group, progress } => {
                    self.progress.insert(group, progress);
                }
                WriteOp::Tombstone { group, replica } => {
                    self.replicas.remove(&group);
                    self.progress.remove(&group);
                    self.tombstones.insert((group, replica));
                }
                WriteOp::PutRecord { partition, generation, key, record } => {
                    self.records.insert((partition, generation, key), record);
                }
                WriteOp::DeleteRecord { partition, generation, key } => {
                    self.records.remove(&(partition, generation, key));
                }
                WriteOp::DeleteRange { partition, generation, keys } => {
                    let rows =
                        (partition, generation, keys.start)..(partition, generation, keys.end);
                    self.records.retain(|row, _| !rows.contains(row));
                }
                WriteOp::Cluster { state } => self.cluster = Some(state),
                WriteOp::ClusterChange { change } => {
                    let state = self.cluster.as_mut().expect("a whole state was written before");
                    change.apply_to(Arc::make_mut(state)).expect("it goes on from there");
                }
                WriteOp::View { state } => self.view = Some(state),
                WriteOp::Time { checkpoint } => self.time = Some(checkpoint),
                WriteOp::ElectionTimeout { timeout } => self.election_timeout = Some(timeout),
            }
        }
        Ok(())
    }
}
