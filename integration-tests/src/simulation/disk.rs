//! An in-memory disk that tracks both the state a process sees and the state that survives a power
//! failure.
//!
//! A batch is visible immediately. Batches become durable in order, when a sync that covers them
//! completes. A power failure keeps the durable state and a random prefix of the unsynced batches,
//! so it only ever loses a suffix.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::ClusterState;
use kvcore::partition::{
    Digest, Need, PartitionDigest, PartitionDigestBuilder, PartitionState, RecordMap,
};
use kvcore::rebuild::{RowKey, RowRange};
use kvcore::snapshot::SnapshotManifest;
use kvcore::storage::{
    Boot, BootReplica, PartialTransfer, Progress, ReadError, ReplicaRecord, Store, StoreError,
    Unreadable, WriteBatch, WriteOp,
};
use kvcore::{Generation, GroupId, LogIndex, ReplicaId, SnapshotId};
use placement::{PartitionBits, PartitionId};
use raft::eraftpb::Entry;

use super::handshakes::NodeMetadata;
use super::rebuilds::{FlushedRows, Hole};
use super::rng::Rng;

/// The on-disk metadata of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaTable {
    /// The metadata that rarely changes.
    pub record: ReplicaRecord,
    /// The metadata that changes with every entry.
    pub progress: Progress,
}

/// The contents of a disk at one point in time.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    pub replicas: BTreeMap<GroupId, ReplicaTable>,
    /// The Raft logs, by group and index.
    pub log: BTreeMap<(GroupId, u64), Entry>,
    /// The rows of each generation of a partition.
    pub data: BTreeMap<(PartitionId, Generation), RecordMap>,
    /// The replicas that were destroyed on this node.
    pub tombstones: BTreeSet<(GroupId, ReplicaId)>,
    /// Group 0's state machine.
    pub cluster: Option<Arc<ClusterState>>,
    /// The last verified view.
    pub view: Option<Arc<ClusterState>>,
    /// How long the node must not vote after a restart.
    pub time: Option<kvcore::TimeCheckpoint>,
    pub election_timeout: Option<std::time::Duration>,
    /// Progress written before its record, within one batch.
    early_progress: BTreeMap<GroupId, Progress>,
}

impl Tables {
    fn apply(&mut self, op: &WriteOp, dropped: &mut Vec<(GroupId, Entry)>) {
        match op {
            WriteOp::Append { group, entries } => {
                for entry in entries {
                    self.log.insert((*group, entry.index), entry.clone());
                }
            }
            WriteOp::DropEntries { group, from, to } => {
                let range = (*group, from.get())..(*group, to.get());
                let entries = self.log.extract_if(range, |_, _| true);
                dropped.extend(entries.map(|((group, _), entry)| (group, entry)));
            }
            WriteOp::Replica { group, record } => {
                let progress = self.early_progress.remove(group);
                let table = self.replicas.entry(*group).or_insert_with(|| ReplicaTable {
                    record: record.clone(),
                    progress: progress.unwrap_or_default(),
                });
                table.record = record.clone();
            }
            WriteOp::Progress { group, progress } => match self.replicas.get_mut(group) {
                Some(table) => table.progress = *progress,
                None => {
                    self.early_progress.insert(*group, *progress);
                }
            },
            WriteOp::Tombstone { group, replica } => {
                self.replicas.remove(group);
                self.early_progress.remove(group);
                self.log.retain(|(of, _), _| of != group);
                if *group == GroupId::CLUSTER {
                    self.cluster = None;
                }
                self.tombstones.insert((*group, *replica));
            }
            WriteOp::PutRecord { partition, generation, key, record } => {
                let rows = self.data.entry((*partition, generation.without_system())).or_default();
                rows_of(rows, *generation).insert(key.clone(), record.clone());
            }
            WriteOp::DeleteRecord { partition, generation, key } => {
                if let Some(rows) = self.data.get_mut(&(*partition, generation.without_system())) {
                    rows_of(rows, *generation).remove(key);
                }
            }
            WriteOp::DeleteRange { partition, generation, keys } => {
                if let Some(rows) = self.data.get_mut(&(*partition, generation.without_system())) {
                    rows_of(rows, *generation).retain(|key, _| !keys.contains(key));
                }
            }
            WriteOp::Cluster { state } => self.cluster = Some(Arc::clone(state)),
            WriteOp::ClusterChange { change } => {
                let state = self.cluster.as_mut().expect("a full state precedes any change");
                change
                    .apply_to(Arc::make_mut(state))
                    .expect("the change applies to the stored state");
            }
            WriteOp::View { state } => self.view = Some(Arc::clone(state)),
            WriteOp::Time { checkpoint } => self.time = Some(*checkpoint),
            WriteOp::ElectionTimeout { timeout } => self.election_timeout = Some(*timeout),
        }
    }

    /// Returns the current generation of a partition and its rows, or `None` if the node has no
    /// replica.
    #[must_use]
    pub fn current(&self, partition: PartitionId) -> Option<(Generation, RecordMap)> {
        let table = self.replicas.get(&GroupId::of_partition(partition))?;
        let generation = table.record.generation;
        Some((generation, self.data.get(&(partition, generation)).cloned().unwrap_or_default()))
    }

    /// Returns the digest of a partition's replicated state, or `None` if the node has no replica.
    #[must_use]
    pub fn digest(&self, partition: PartitionId) -> Option<Digest> {
        let table = self.replicas.get(&GroupId::of_partition(partition))?;
        let rows = self.data.get(&(partition, table.record.generation)).cloned();
        Some(rows.unwrap_or_default().digest(&table.progress.state))
    }

    /// Returns whether a replica has the entry with this index and term, or has applied or
    /// truncated that index.
    #[must_use]
    pub fn holds(&self, group: GroupId, replica: ReplicaId, index: u64, term: u64) -> bool {
        let Some(table) = self.replicas.get(&group) else { return false };
        table.record.replica == replica
            && (table.progress.applied.index.get() >= index
                || table.record.truncated.index.get() >= index
                || self.log.get(&(group, index)).is_some_and(|entry| entry.term == term))
    }
}

/// A node's disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The files outside the store. Changes are durable immediately.
    pub metadata: NodeMetadata,
    visible: Tables,
    durable: Tables,
    pending: VecDeque<WriteBatch>,
    durable_batches: u64,
    /// The snapshots that this node offers. They do not survive a restart.
    pub snapshot_files: BTreeMap<SnapshotId, RecordMap>,
    /// Incomplete incoming snapshots by target generation, with the number of chunks received. A
    /// chunk is durable once it is counted.
    pub partial: BTreeMap<(GroupId, Generation), (SnapshotManifest, u32)>,
    /// The entries dropped since the start of the last turn, kept for the audit. Holds the latest
    /// entry for each index.
    dropped_entries: BTreeMap<(GroupId, u64), Entry>,
    /// The ranges that were deleted since the world last counted them.
    pub range_deletions: u64,
    /// The generations whose records are unreadable.
    damaged: BTreeSet<(PartitionId, Generation)>,
    /// The generations that have one unreadable range.
    holes: BTreeMap<(PartitionId, Generation), Hole>,
    /// The partitions whose holes have become readable again.
    recovered: BTreeSet<PartitionId>,
    /// The rows at the last flush. A later hole does not affect them.
    flushed: BTreeMap<(PartitionId, Generation), FlushedRows>,
    /// The cache miss rate per thousand reads, and the generator that picks the misses.
    cache_misses: Option<(u64, RefCell<Rng>)>,
}

impl Disk {
    /// Creates an empty disk on which `per_mille` of a thousand reads miss the cache.
    #[must_use]
    pub fn with_cache_misses(per_mille: u64, seed: u64) -> Self {
        Self { cache_misses: Some((per_mille, RefCell::new(Rng::new(seed)))), ..Self::default() }
    }

    /// Returns the state that the process sees.
    #[must_use]
    pub fn visible(&self) -> &Tables {
        &self.visible
    }

    /// Returns the state that is guaranteed to survive a power failure.
    #[must_use]
    pub fn durable(&self) -> &Tables {
        &self.durable
    }

    /// Returns the number of batches ever written. A sync that starts at this point covers all of
    /// them.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.durable_batches + self.pending.len() as u64
    }

    /// Completes a sync that covers the first `through` batches.
    pub fn synced(&mut self, through: u64) {
        while self.durable_batches < through {
            let Some(batch) = self.pending.pop_front() else { break };
            self.make_durable(&batch);
        }
    }

    fn make_durable(&mut self, batch: &WriteBatch) {
        let mut dropped = Vec::new();
        for op in &batch.ops {
            self.durable.apply(op, &mut dropped);
        }
        self.durable_batches += 1;
    }

    /// Returns the number of batches that a power failure could lose.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.pending.len()
    }

    /// Simulates a crash in which the first `kept` unsynced batches survive. Only a power failure
    /// loses any. Returns whether a batch was lost.
    pub fn crash(&mut self, kept: usize) -> bool {
        let kept = kept.min(self.pending.len());
        let kept_batches: Vec<WriteBatch> = self.pending.drain(..kept).collect();
        for batch in &kept_batches {
            self.make_durable(batch);
        }
        let lost = !self.pending.is_empty();
        // Count the lost batches as written, so that an old sync's `through` never covers new
        // batches.
        self.durable_batches += self.pending.len() as u64;
        self.pending.clear();
        self.dropped_entries.clear();
        self.visible = self.durable.clone();
        lost
    }

    /// Makes the records of a partition unreadable. Returns false if there are no records or they
    /// are already damaged.
    pub fn damage(&mut self, partition: PartitionId) -> bool {
        match self.visible.current(partition) {
            Some((generation, records)) if !records.is_empty() => {
                self.damaged.insert((partition, generation))
            }
            Some(_) | None => false,
        }
    }

    /// Makes a range of a partition's rows unreadable. Returns false if the replica is already damaged.
    pub fn damage_range(&mut self, partition: PartitionId, range: RowRange) -> bool {
        let table = self.visible.replicas.get(&GroupId::of_partition(partition));
        let Some(table) = table.filter(|_| !self.is_damaged(partition)) else { return false };

        let generation = (partition, table.record.generation);
        let since = table.progress.applied.index;
        let older = self.flushed.remove(&generation);
        self.holes.insert(generation, Hole { range, since, rewritten: BTreeSet::new(), older });
        // The rows were flushed to a file.
        self.synced(self.written());
        true
    }

    /// Moves a partition's rows to files, so that later damage can spare them.
    pub fn flush(&mut self, partition: PartitionId) {
        let Some(table) = self.visible.replicas.get(&GroupId::of_partition(partition)) else {
            return;
        };
        let generation = (partition, table.record.generation);
        let applied = table.progress.applied.index;
        let below = self.flushed.remove(&generation).map(|it| it.rows).unwrap_or_default();
        let rows = self.all_rows(partition);
        let flushed = FlushedRows { applied, rows, below, ..FlushedRows::default() };
        self.flushed.insert(generation, flushed);
        self.synced(self.written());
    }

    /// Returns a partition's rows at its last flush.
    pub fn flushed(&mut self, partition: PartitionId) -> Option<&mut FlushedRows> {
        let table = self.visible.replicas.get(&GroupId::of_partition(partition))?;
        self.flushed.get_mut(&(partition, table.record.generation))
    }

    /// Makes a range unreadable in the files of the last flush. Returns false if there are none.
    pub fn damage_flushed_range(&mut self, partition: PartitionId, range: RowRange) -> bool {
        let Some((generation, _)) = self.visible.current(partition) else { return false };
        let Some(flushed) = self.flushed.remove(&(partition, generation)) else { return false };

        let hole = Hole { range, since: flushed.applied, rewritten: flushed.written, older: None };
        self.holes.insert((partition, generation), hole);
        self.synced(self.written());
        true
    }

    /// Makes all unreadable ranges readable again. Returns false if no current generation had one.
    pub fn end_read_errors(&mut self) -> bool {
        let was_damaged = self.holes.keys().any(|(partition, _)| self.is_damaged(*partition));
        let holes = std::mem::take(&mut self.holes);
        self.recovered.extend(holes.into_keys().map(|(partition, _)| partition));
        was_damaged
    }

    /// Returns whether a read of a partition fails, or has failed before its error passed.
    #[must_use]
    pub fn may_fail_reads(&self, partition: PartitionId) -> bool {
        self.is_damaged(partition) || self.recovered.contains(&partition)
    }

    /// Replaces or removes a record durably, without the core's knowledge.
    pub fn replace_record(
        &mut self,
        generation: (PartitionId, Generation),
        key: &Bytes,
        row: Option<Bytes>,
    ) {
        self.synced(self.written());
        for tables in [&mut self.visible, &mut self.durable] {
            let records = &mut tables.data.entry(generation).or_default().records;
            records.remove(key);
            records.extend(row.clone().map(|row| (key.clone(), row)));
        }
    }

    /// Returns the unreadable range of a partition's current generation.
    #[must_use]
    pub fn hole(&self, partition: PartitionId) -> Option<Hole> {
        let table = self.visible.replicas.get(&GroupId::of_partition(partition))?;
        let generation = (partition, table.record.generation);
        let since = table.progress.applied.index;
        match self.damaged.contains(&generation) {
            true => {
                Some(Hole { range: RowRange::ALL, since, rewritten: BTreeSet::new(), older: None })
            }
            false => self.holes.get(&generation).cloned(),
        }
    }

    /// Returns whether any part of a partition's current generation is unreadable.
    #[must_use]
    pub fn is_damaged(&self, partition: PartitionId) -> bool {
        self.hole(partition).is_some()
    }

    /// Returns whether any generation of a partition was ever damaged on this disk.
    #[must_use]
    pub fn was_damaged(&self, partition: PartitionId) -> bool {
        self.damaged.iter().chain(self.holes.keys()).any(|(of, _)| *of == partition)
            || self.recovered.contains(&partition)
    }

    /// Erases the disk.
    pub fn wipe(&mut self) {
        *self = Self::default();
    }

    /// Returns the state that a node loads at startup. Like a real node, it first sweeps the
    /// generations that are neither current nor the target of a transfer.
    pub fn boot(&mut self) -> Boot {
        let replicas = &self.visible.replicas;
        self.snapshot_files.clear();
        self.partial.retain(|(group, generation), _| {
            replicas.get(group).is_some_and(|table| *generation > table.record.generation)
        });

        let partial = &self.partial;
        for tables in [&mut self.visible, &mut self.durable] {
            let Tables { replicas, data, .. } = tables;
            data.retain(|(partition, generation), _| {
                let table = replicas.get(&GroupId::of_partition(*partition));
                table.is_some_and(|table| table.record.generation == *generation)
                    || partial.contains_key(&(GroupId::of_partition(*partition), *generation))
            });
        }

        let tables = &self.visible;
        let replicas = tables.replicas.iter().map(|(group, table)| {
            let after = table.progress.applied.index.get() + 1;
            let tail = tables.log.range((*group, after)..=(*group, u64::MAX));
            BootReplica {
                group: *group,
                record: table.record.clone(),
                progress: table.progress,
                tail: tail.map(|(_, entry)| entry.clone()).collect(),
                generation_max: table.record.generation,
            }
        });

        Boot {
            replicas: replicas.collect(),
            tombstones: tables.tombstones.iter().copied().collect(),
            cluster: tables.cluster.clone(),
            view: tables.view.clone(),
            election_timeout: tables.election_timeout,
            time: tables.time,
            partial_transfers: self.partial.iter().map(partial_transfer).collect(),
        }
    }

    /// Adds rows to a generation. They are durable immediately, like an ingested SST file.
    pub fn ingest(&mut self, partition: PartitionId, generation: Generation, file: &RecordMap) {
        for tables in [&mut self.visible, &mut self.durable] {
            let rows = tables.data.entry((partition, generation)).or_default();
            rows.records.extend(file.records.clone());
            rows.system.extend(file.system.clone());
        }
    }

    /// Removes a generation. Returns false if the visible or the durable state still uses it.
    pub fn sweep(&mut self, partition: PartitionId, generation: Generation) -> bool {
        let group = GroupId::of_partition(partition);
        let used = |tables: &Tables| {
            tables.replicas.get(&group).is_some_and(|it| it.record.generation == generation)
        };
        if used(&self.visible) || used(&self.durable) {
            return false;
        }
        self.partial.remove(&(group, generation));
        self.visible.data.remove(&(partition, generation));
        self.durable.data.remove(&(partition, generation));
        true
    }

    /// Returns the digest of one generation of a partition, from the visible state.
    #[must_use]
    pub fn partition_digest(
        &self,
        partition: PartitionId,
        generation: Generation,
        state: &PartitionState,
        bits: PartitionBits,
    ) -> PartitionDigest {
        let mut digest = PartitionDigestBuilder::new(partition, bits);
        if let Some(rows) = self.visible.data.get(&(partition, generation)) {
            rows.records.iter().for_each(|(key, record)| digest.add(key, record));
            rows.system.iter().for_each(|(row, value)| digest.add_system(row, value));
        }
        digest.finish(state)
    }

    /// Returns the contiguous log entries in `low..high`, up to `bytes_max`. The first entry may
    /// exceed the limit.
    #[must_use]
    pub fn entries(
        &self,
        group: GroupId,
        low: LogIndex,
        high: LogIndex,
        bytes_max: u64,
    ) -> Vec<Entry> {
        let mut bytes = 0;
        let mut taken = Vec::new();
        for (offset, (_, entry)) in
            self.visible.log.range((group, low.get())..(group, high.get())).enumerate()
        {
            bytes += entry.data.len() as u64;
            if entry.index != low.get() + offset as u64 || (bytes > bytes_max && offset > 0) {
                break;
            }
            taken.push(entry.clone());
        }
        taken
    }

    /// Returns a log entry, even if it was dropped since the last [`Disk::clear_dropped_entries`].
    #[must_use]
    pub fn entry(&self, group: GroupId, index: u64) -> Option<&Entry> {
        self.visible.log.get(&(group, index)).or_else(|| self.dropped_entries.get(&(group, index)))
    }

    pub fn clear_dropped_entries(&mut self) {
        self.dropped_entries.clear();
    }
}

/// Returns the client rows or the system rows, whichever `generation` addresses.
fn rows_of(rows: &mut RecordMap, generation: Generation) -> &mut BTreeMap<Bytes, Bytes> {
    match generation == generation.without_system() {
        true => &mut rows.records,
        false => &mut rows.system,
    }
}

fn partial_transfer(
    ((group, generation), (manifest, _)): (&(GroupId, Generation), &(SnapshotManifest, u32)),
) -> PartialTransfer {
    PartialTransfer { group: *group, generation: *generation, manifest: manifest.clone() }
}

impl Disk {
    /// Reads a row, without simulating cache misses.
    ///
    /// # Errors
    /// If the generation is damaged.
    pub fn read(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Bytes>, Unreadable> {
        let installation = generation.without_system();
        let hides = |hole: &Hole| hole.hides(&RowKey::new(generation != installation, key));
        if self.damaged.contains(&(partition, installation))
            || self.holes.get(&(partition, installation)).is_some_and(hides)
        {
            return Err(Unreadable { reason: "checksum mismatch".to_owned() });
        }
        let Some(rows) = self.visible.data.get(&(partition, installation)) else { return Ok(None) };
        let rows = if generation == installation { &rows.records } else { &rows.system };
        Ok(rows.get(key).cloned())
    }
}

impl Store for Disk {
    fn row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Result<Option<Bytes>, ReadError> {
        // Each read is an independent draw, so a row that was just cached may miss.
        if let Some((per_mille, rng)) = &self.cache_misses
            && rng.borrow_mut().chance(*per_mille)
        {
            return Err(ReadError::NotInMemory);
        }
        let row = self.read(partition, generation, key).map_err(ReadError::Unreadable)?;
        Ok(row.map(|row| need.extract(&row)))
    }

    fn write(&mut self, batch: WriteBatch) -> Result<(), StoreError> {
        let mut dropped = Vec::new();
        for op in &batch.ops {
            self.visible.apply(op, &mut dropped);
            self.range_deletions += u64::from(matches!(op, WriteOp::DeleteRange { .. }));
            if let WriteOp::PutRecord { partition, generation, key, .. }
            | WriteOp::DeleteRecord { partition, generation, key } = op
            {
                let data = (*partition, generation.without_system());
                let row = || RowKey::new(*generation != generation.without_system(), key);
                if let Some(hole) = self.holes.get_mut(&data) {
                    hole.rewritten.insert(row());
                }
                if let Some(flushed) = self.flushed.get_mut(&data) {
                    flushed.written.insert(row());
                }
            }
        }
        self.dropped_entries.extend(dropped.into_iter().map(|(group, it)| ((group, it.index), it)));
        self.pending.push_back(batch);
        Ok(())
    }
}
