//! Shared test helpers: a store with small buffers, and batches like those that the core writes.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::cluster::{BootstrapSpec, ClusterState, Registration, bootstrap_state};
use kvcore::configuration::{Configuration, Member};
use kvcore::partition::system::{BucketEntry, bucket_rows};
use kvcore::partition::{Digest, PartitionDigest, PartitionState, Record};
use kvcore::storage::{Boot, Comparison, Progress, ReplicaRecord, Store, WriteBatch, WriteOp};
use kvcore::{
    ClusterId, Generation, GroupId, Level, LogIndex, LogPosition, ReplicaId, Term, Version,
};
use placement::{
    NodeId, NodeName, PartitionBits, PartitionId, ReplicationFactor, TokenPolicy, Weight, Zone,
};
use raft::eraftpb::Entry;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use tempfile::TempDir;

use crate::internals::LiveFile;
use crate::{
    Database, Identity, OpenError, PageRequest, ReadPoint, StorageError, StorageSettings,
    StoreHandle,
};

pub const PARTITION: PartitionId = PartitionId::new(7);

pub fn group() -> GroupId {
    GroupId::of_partition(PARTITION)
}

pub fn settings() -> StorageSettings {
    StorageSettings {
        block_cache_bytes: 8 << 20,
        memtable_bytes: 64 << 20,
        // Otherwise the store would flush at random points, and each run would have other files.
        memtable_percent: 100,
        wal_bytes_max: 64 << 20,
        open_files_max: 64,
        ..StorageSettings::default()
    }
}

pub fn try_open(path: &Path) -> Result<(Database, Boot, Identity), OpenError> {
    Database::open(path, settings())
}

pub fn open(path: &Path) -> (Database, Boot) {
    match try_open(path) {
        Ok((database, boot, _)) => (database, boot),
        Err(error) => panic!("{}", crate::error::chain(&error)),
    }
}

/// A store in its own temporary directory.
pub struct Fixture {
    pub store: StoreHandle,
    pub database: Database,
    pub directory: TempDir,
}

impl Fixture {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (database, _) = open(directory.path());
        Self { store: StoreHandle::new(database.clone()), database, directory }
    }

    /// Creates a store with a replica of the test partition at `generation`.
    pub fn with_replica(generation: u64) -> Self {
        let mut fixture = Self::new();
        fixture.write(vec![
            WriteOp::Replica { group: group(), record: replica_record(generation) },
            WriteOp::Progress { group: group(), progress: progress(10) },
        ]);
        fixture
    }

    /// Like [`Fixture::with_replica`], in a directory of the newest format.
    pub fn at_newest_level() -> Self {
        let mut fixture = Self::with_replica(1);
        fixture.raise_to_newest_level();
        fixture
    }

    pub fn raise_to_newest_level(&mut self) {
        self.write(vec![WriteOp::View { state: view(1) }]);
    }

    pub fn write(&mut self, ops: Vec<WriteOp>) {
        self.store.write(WriteBatch { ops }).unwrap();
    }

    pub fn put(&mut self, generation: u64, key: &[u8], record: Bytes) {
        self.write(vec![put(generation, key, record)]);
    }

    /// Returns a path that is valid also after the store has been closed.
    pub fn path_of(&self, file: &LiveFile) -> PathBuf {
        self.directory.path().join("db").join(file.name.to_string())
    }

    pub fn flush(&self) {
        for family in crate::keys::Family::ALL {
            self.database.inner.db.flush_cf(self.database.family(family)).unwrap();
        }
    }

    /// Closes the store and opens it again.
    pub fn reopen(self) -> (Self, Boot) {
        let Self { store, database, directory } = self;
        drop(store);
        drop(database);
        let (database, boot) = open(directory.path());
        (Self { store: StoreHandle::new(database.clone()), database, directory }, boot)
    }

    /// Simulates a killed process: copies the files as they are, without a clean close.
    pub fn crash(&self) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        self.database.inner.db.disable_file_deletions().unwrap();
        copy_directory(self.directory.path(), copy.path());
        self.database.inner.db.enable_file_deletions().unwrap();
        copy
    }
}

/// Makes a directory look like one of level 1, which has neither marks nor second copies.
pub fn lower_to_level_1(path: &Path) {
    for name in ["FORMAT.copy", "SYNCED", "SYNCED.copy", "SYNCED-MANIFEST", "SYNCED-MANIFEST.copy"]
    {
        crate::identity::remove_if_present(&path.join(name)).unwrap();
    }
    fs::write(path.join("FORMAT"), "ringkv data directory, format 1\n").unwrap();
}

pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let entries = || fs::read_dir(from).unwrap().map(Result::unwrap);
    let is_manifest =
        |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("MANIFEST-");
    // Copy the manifest first: a compaction may add files to it that did not exist when the
    // directory was listed.
    for manifest in entries().filter(is_manifest) {
        fs::copy(manifest.path(), to.join(manifest.file_name())).unwrap();
    }
    for entry in entries().filter(|entry| !is_manifest(entry)) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            // A file whose deletion was already in progress is not part of the store.
            match fs::copy(entry.path(), target) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                copied => drop(copied.unwrap()),
            }
        }
    }
}

pub fn put(generation: u64, key: &[u8], record: Bytes) -> WriteOp {
    WriteOp::PutRecord {
        partition: PARTITION,
        generation: Generation(generation),
        key: Bytes::copy_from_slice(key),
        record,
    }
}

pub fn record(version: u64, value: &[u8]) -> Bytes {
    Record {
        version: Version(version),
        expires_at_ms: None,
        content_type: Some("text/plain".to_owned()),
        value: Bytes::copy_from_slice(value),
    }
    .encode()
}

pub fn replica_record(generation: u64) -> ReplicaRecord {
    let member = |replica, node| Member { replica: ReplicaId(replica), node: node_id(node) };
    ReplicaRecord {
        replica: ReplicaId(1),
        rank: 0,
        generation: Generation(generation),
        truncated: LogPosition { index: LogIndex(10), term: Term(1) },
        terms: Vec::new(),
        configuration: Configuration::of_voters(&[member(1, 1), member(2, 2), member(3, 3)]),
        compared: Comparison::default(),
        term_ranges: Vec::new(),
        is_set_aside: false,
        copied_from: None,
        needs_comparison: false,
        is_log_in_doubt: false,
        trust: kvcore::storage::Trust::default(),
    }
}

pub fn progress(applied: u64) -> Progress {
    Progress {
        term: Term(1),
        vote: ReplicaId(1),
        commit: LogIndex(applied),
        applied: LogPosition { index: LogIndex(applied), term: Term(1) },
        state: PartitionState {
            version: Version(applied),
            clock_ms: 99,
            ..PartitionState::default()
        },
        log_bytes: 0,
    }
}

pub fn node_id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

pub fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
    let mut entry = Entry::default();
    entry.set_index(index);
    entry.set_term(term);
    entry.set_data(Bytes::copy_from_slice(data));
    entry
}

pub fn append(entries: Vec<Entry>) -> WriteOp {
    WriteOp::Append { group: group(), entries }
}

/// The bootstrap view of a one-node cluster.
pub fn view(cluster: u128) -> Arc<ClusterState> {
    let initial_node = Registration {
        id: node_id(1),
        name: NodeName::parse("n1").unwrap(),
        zone: Zone::parse("a").unwrap(),
        weight: Weight::new(1).unwrap(),
        client_address: "127.0.0.1:7400".to_owned(),
        peer_address: "127.0.0.1:7401".to_owned(),
    };
    let bootstrap = BootstrapSpec {
        cluster: ClusterId(cluster),
        initial_nodes: vec![initial_node],
        partition_bits: PartitionBits::new(2).unwrap(),
        replication_factor: ReplicationFactor::new(3).unwrap(),
        vnodes_per_node: 4,
        policy: TokenPolicy::Random,
        now_ms: 1,
        level: Level::NEWEST,
    };
    Arc::new(bootstrap_state(&bootstrap).unwrap())
}

/// Lists a store's files with this extension, sorted by name.
pub fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(directory.join("db"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    files.sort();
    files
}

/// Generates deterministic pseudorandom bytes.
pub fn varied_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..length)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[3]
        })
        .collect()
}

/// Deletes a generation and reclaims its space, which a node does in two steps.
pub fn sweep(
    database: &Database,
    partition: PartitionId,
    generation: Generation,
) -> Result<(), StorageError> {
    database.delete_generation(partition, generation)?;
    database.reclaim_deleted(|| true);
    Ok(())
}

/// Computes the digest of a generation and its partition state.
pub fn digest_at(point: &ReadPoint, generation: Generation, state: &PartitionState) -> Digest {
    partition_digest(point, generation, state).unwrap().whole
}

/// Like `digest_at`, but includes the subrange sums and returns read errors.
pub fn partition_digest(
    point: &ReadPoint,
    generation: Generation,
    state: &PartitionState,
) -> Result<PartitionDigest, StorageError> {
    let bits = PartitionBits::new(4).unwrap();
    let digest =
        point.partition_digest(PARTITION, generation, state, bits, |_| ControlFlow::Continue(()));
    digest.map(|digest| digest.expect("the pace callback never breaks"))
}

/// A request for the first thousand records with a prefix.
pub fn page_of(prefix: &[u8]) -> PageRequest<'_> {
    PageRequest {
        prefix,
        after: None,
        before: None,
        reverse: false,
        records_max: 1000,
        bytes_max: usize::MAX,
        record_bytes_max: usize::MAX,
        clock_ms: 0,
        deadline: Instant::now() + Duration::from_secs(60),
    }
}

pub fn delete(generation: u64, key: &[u8]) -> WriteOp {
    let (generation, key) = (Generation(generation), Bytes::copy_from_slice(key));
    WriteOp::DeleteRecord { partition: PARTITION, generation, key }
}

/// The end of a bucket that [`progress`] shows as removed.
const BUCKET_END_MS: u64 = 50;

/// Stores a row in a bucket of generation 1.
pub fn put_in_bucket(partition: PartitionId, scope: &[u8], record: Bytes) -> WriteOp {
    let key = BucketEntry { text: b"a", position: 0, is_hashed: false, scope }.row(BUCKET_END_MS);
    WriteOp::PutRecord { partition, generation: Generation(1).system(), key, record }
}

/// Deletes the bucket of [`put_in_bucket`].
pub fn delete_bucket(partition: PartitionId) -> WriteOp {
    let keys = bucket_rows(BUCKET_END_MS);
    WriteOp::DeleteRange { partition, generation: Generation(1).system(), keys }
}

/// Returns the increase of a RocksDB perf counter while this thread runs `work`.
pub fn counted(metric: PerfMetric, work: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    work();
    context.metric(metric)
}

/// Returns the size of the files under a directory, excluding the WAL, which has its own limit.
pub fn disk_bytes(directory: &Path) -> u64 {
    let mut sum = 0;
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        match entry.metadata() {
            Ok(found) if found.is_dir() => sum += disk_bytes(&entry.path()),
            Ok(_) if entry.path().extension().is_some_and(|it| it == "log") => {}
            Ok(found) => sum += found.len(),
            // RocksDB deleted the file concurrently.
            Err(_) => {}
        }
    }
    sum
}
