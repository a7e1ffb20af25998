//! The source side of snapshots: the snapshots that this node offers, and reads of their chunks.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::snapshot::{BuiltSnapshot, SnapshotManifest};
use kvcore::{Generation, GroupId, SnapshotId, codec};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId};
use thiserror::Error;

use super::super::census::CountedReplica;
use super::super::codec as stored;
use super::super::compaction::Written;
use super::super::database::Database;
use super::super::error::StorageError;
use super::super::keys::{self, DATA_PREFIX_BYTES, Family};
use super::super::options;
use super::super::read_point::ReadPoint;
use super::chunk::{ChunkWriter, Section};

/// Requests can be reordered by up to this many chunks. The skipped chunks are read too, and
/// buffered until they are requested.
const AHEAD_MAX: usize = 4;
/// Size limit of the buffered chunks of all snapshots together. A chunk that does not fit is read
/// again.
const AHEAD_BYTES_MAX: usize = 4 << 20;
/// The number of snapshot IDs reserved per synced write.
const IDS_RESERVED: u64 = 1024;
/// A transfer that has requested no chunk for this long is paused or has failed.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// Why a snapshot could not be created.
#[derive(Debug, Error)]
pub enum BuildError {
    /// Group 0's state is sent inside its Raft snapshot; only partitions have chunks.
    #[error("the membership service has no snapshot chunks")]
    NotAPartition,
    /// No replica of the group is on this node.
    #[error("this node holds no replica of group {0}")]
    NoReplica(GroupId),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Why a chunk could not be read.
#[derive(Debug, Error)]
pub enum ChunkError {
    /// The snapshot was dropped or never existed on this node. The receiver starts over with a new
    /// snapshot.
    #[error("snapshot {0} not found on this node")]
    NoSnapshot(SnapshotId),
    /// The preceding chunks have not been requested.
    #[error("snapshot {id} has no chunk {number}")]
    NoChunk { id: SnapshotId, number: u32 },
    /// The replica's data cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// An encoded chunk, as served to a receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedChunk {
    pub bytes: Bytes,
    /// Whether this is the last chunk.
    pub last: bool,
}

/// The snapshots that this node offers. Clones share them, and they keep the store open.
#[derive(Clone, Debug)]
pub struct Snapshots {
    database: Database,
    open: Arc<Mutex<HashMap<SnapshotId, Arc<Mutex<Source>>>>>,
    reserved: Arc<Mutex<Range<u64>>>,
    ahead: Arc<ReadAhead>,
}

/// Chunks that were read before they were requested, oldest first.
#[derive(Debug, Default)]
struct ReadAhead(Mutex<VecDeque<(SnapshotId, usize, Bytes)>>);

/// The source's state of one snapshot.
#[derive(Debug)]
struct Source {
    id: SnapshotId,
    point: ReadPoint,
    partition: PartitionId,
    generation: Generation,
    chunk_bytes: usize,
    /// The start of each chunk, up to the first chunk that has not been read yet.
    starts: Vec<Start>,
    /// The store's write totals when the snapshot was offered.
    written: Written,
    /// Whether a chunk has been requested.
    is_started: bool,
    /// When the snapshot was offered, or a chunk was last requested.
    used_at: Instant,
}

#[derive(Clone, Debug)]
struct Start {
    section: Section,
    /// The first stored key; none at the start of a section.
    key: Option<Vec<u8>>,
}

impl Snapshots {
    /// Creates an empty set. Create only one per store, or reserved IDs are wasted.
    #[must_use]
    pub fn new(database: Database) -> Self {
        Self { database, open: Arc::default(), reserved: Arc::default(), ahead: Arc::default() }
    }

    /// Offers a partition's current state as a streamed snapshot. Reads no records.
    pub fn open(&self, group: GroupId, node: NodeId) -> Result<BuiltSnapshot, BuildError> {
        let (source, mut built) = self.source(group, node)?;
        built.manifest.bytes = self.estimate_bytes(source.partition, source.generation);
        self.open.lock().insert(source.id, Arc::new(Mutex::new(source)));
        Ok(built)
    }

    /// Estimates the size of a snapshot of a replica. Reads no records.
    #[must_use]
    pub fn estimate_bytes(&self, partition: PartitionId, generation: Generation) -> u64 {
        self.database.estimated_bytes(&CountedReplica { partition, generation })
    }

    /// Reads a chunk. Repeated reads return the same bytes. May block on disk I/O.
    pub fn chunk(&self, id: SnapshotId, number: u32) -> Result<ServedChunk, ChunkError> {
        let source = self.open.lock().get(&id).cloned().ok_or(ChunkError::NoSnapshot(id))?;
        source.lock().chunk(number, &self.ahead)
    }

    /// Returns the generation that a snapshot reads. Blocks while a chunk is being read.
    #[must_use]
    pub fn generation(&self, id: SnapshotId) -> Option<Generation> {
        let source = self.open.lock().get(&id).cloned()?;
        Some(source.lock().generation)
    }

    /// Drops a snapshot, if it exists.
    pub fn discard(&self, id: SnapshotId) {
        let source = self.open.lock().remove(&id);
        // Dropped after releasing the lock, because RocksDB takes its own mutex.
        drop(source);
        self.ahead.0.lock().retain(|(snapshot, ..)| *snapshot != id);
    }

    /// Drops the snapshots that no transfer is reading, if the store has written more than
    /// `written_max` bytes since they were taken. A snapshot pins every value that those writes
    /// have replaced. Returns the number dropped.
    pub fn discard_idle(&self, written_max: u64, now: Instant) -> usize {
        let written = self.database.written().bytes;
        self.discard_if(|source| {
            (!source.is_started || source.is_abandoned(now))
                && written.saturating_sub(source.written.bytes) > written_max
        })
    }

    /// Drops the snapshots that have not been read for a long time, if any row has changed since
    /// they were taken. A deletion writes little, but its space is reclaimed only once the snapshot
    /// is gone. Returns the number dropped.
    pub fn discard_abandoned(&self, now: Instant) -> usize {
        let rows = self.database.written().rows;
        self.discard_if(|source| source.is_abandoned(now) && source.written.rows < rows)
    }

    /// Drops the snapshots that have not been read for a long time, if they keep a damaged file on
    /// disk. Returns the number dropped.
    pub fn discard_delaying_repair(&self, now: Instant) -> usize {
        self.discard_if(|source| source.is_abandoned(now) && source.point.delays_repair())
    }

    fn discard_if(&self, is_costly: impl Fn(&Source) -> bool) -> usize {
        // A snapshot that is locked is being read.
        let costly: Vec<SnapshotId> = self
            .open
            .lock()
            .values()
            .filter_map(|source| Some(source.try_lock().filter(|it| is_costly(it))?.id))
            .collect();
        costly.iter().for_each(|id| self.discard(*id));
        costly.len()
    }

    fn source(&self, group: GroupId, node: NodeId) -> Result<(Source, BuiltSnapshot), BuildError> {
        let partition = group.partition().ok_or(BuildError::NotAPartition)?;
        let point = self.database.read_point();
        let (record, progress) = point.replica(group)?.ok_or(BuildError::NoReplica(group))?;

        let id = self.next_id()?;
        let source = Source {
            id,
            point,
            partition,
            generation: record.generation,
            chunk_bytes: self.database.settings().snapshot_chunk_bytes,
            starts: vec![Start { section: Section::Records, key: None }],
            written: self.database.written(),
            is_started: false,
            used_at: Instant::now(),
        };

        let manifest = SnapshotManifest {
            id,
            source: node,
            configuration: record.configuration,
            state: progress.state,
            chunks: 0,
            bytes: 0,
            checksum: 0,
            system_chunks: 0,
            term_ranges: record.term_ranges,
            is_streamed: true,
        };
        Ok((source, BuiltSnapshot { position: progress.applied, manifest }))
    }

    /// Allocates an ID that this node has never used, even before a crash.
    fn next_id(&self) -> Result<SnapshotId, StorageError> {
        let mut reserved = self.reserved.lock();
        if let Some(id) = reserved.next() {
            return Ok(SnapshotId(id));
        }
        let db = &self.database.inner.db;
        let meta = self.database.family(Family::Meta);
        let last = db
            .get_pinned_cf(meta, keys::SNAPSHOT_ID)
            .map_err(StorageError::engine("reading the last snapshot id"))?;
        let last: SnapshotId = match last {
            Some(bytes) => stored::decode(keys::SNAPSHOT_ID, &bytes)?,
            None => SnapshotId(0),
        };
        let highest = SnapshotId(last.get() + IDS_RESERVED);
        db.put_cf_opt(meta, keys::SNAPSHOT_ID, codec::encode(&highest), &options::write_durably())
            .map_err(StorageError::engine("storing a snapshot id"))?;
        *reserved = last.get() + 2..highest.get() + 1;
        Ok(SnapshotId(last.get() + 1))
    }
}

impl ReadAhead {
    fn keep(&self, id: SnapshotId, index: usize, chunk: Bytes) {
        // Each chunk is allocated at its full size, so the count matters too.
        let is_full = |chunks: &VecDeque<(SnapshotId, usize, Bytes)>| {
            chunks.len() > AHEAD_MAX
                || chunks.iter().map(|(.., chunk)| chunk.len()).sum::<usize>() > AHEAD_BYTES_MAX
        };
        let mut chunks = self.0.lock();
        chunks.push_back((id, index, chunk));
        while is_full(&chunks) {
            chunks.pop_front();
        }
    }

    fn take(&self, id: SnapshotId, index: usize) -> Option<Bytes> {
        let mut chunks = self.0.lock();
        let position = chunks.iter().position(|it| it.0 == id && it.1 == index)?;
        chunks.remove(position).map(|(.., chunk)| chunk)
    }
}

impl Source {
    fn chunk(&mut self, number: u32, ahead: &ReadAhead) -> Result<ServedChunk, ChunkError> {
        let id = self.id;
        let index = number as usize;
        self.is_started = true;
        self.used_at = Instant::now();
        if index >= self.starts.len() + AHEAD_MAX {
            return Err(ChunkError::NoChunk { id, number });
        }
        while self.starts.len() <= index && self.next_section() != Section::End {
            let before = self.starts.len() - 1;
            let chunk = self.read(before)?;
            ahead.keep(id, before, chunk);
        }
        if self.starts.get(index).is_none_or(|start| start.section == Section::End) {
            // A receiver requests a few chunks before it sees that the stream has ended.
            let bytes = ChunkWriter::new(id, number, 0).finish();
            return Ok(ServedChunk { bytes, last: true });
        }
        let bytes = match ahead.take(id, index) {
            Some(bytes) => bytes,
            None => self.read(index)?,
        };
        Ok(ServedChunk { bytes, last: self.starts[index + 1].section == Section::End })
    }

    fn is_abandoned(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.used_at) >= ABANDONED_AFTER
    }

    fn next_section(&self) -> Section {
        self.starts.last().expect("the first chunk has a start").section
    }

    /// Reads a chunk whose start is known, and records the start of the next chunk.
    fn read(&mut self, index: usize) -> Result<Bytes, StorageError> {
        let start = &self.starts[index];
        let number = u32::try_from(index).expect("receivers count chunks in 32 bits");
        let mut chunk = ChunkWriter::new(self.id, number, self.chunk_bytes);
        let range = self.rest_of_section(start);
        let end = range.to.clone();
        let mut rows = self.point.scan_short(range);
        while chunk.len() < self.chunk_bytes
            && let Some((key, row)) = rows.item()
        {
            chunk.add(&key[DATA_PREFIX_BYTES..], row);
            rows.next();
        }
        self.point.check_end(&rows, "reading a partition")?;
        let (section, key) = match chunk.len() {
            0 => (start.section.next(), None),
            _ => (start.section, Some(rows.key().map_or(end, <[u8]>::to_vec))),
        };
        drop(rows);
        let bytes = chunk.finish();
        if index + 1 == self.starts.len() {
            self.starts.push(Start { section, key });
        }
        Ok(bytes)
    }

    fn rest_of_section(&self, start: &Start) -> keys::KeyRange {
        let mut range = keys::data_range(self.partition, start.section.of(self.generation));
        if let Some(key) = &start.key {
            range.from.clone_from(key);
        }
        range
    }
}
