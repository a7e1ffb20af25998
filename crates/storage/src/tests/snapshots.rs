//! Snapshot transfers between two stores.

use std::assert_matches;
use std::fs;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::partition::Digest;
use kvcore::partition::system::{Expiration, ExpiryTarget};
use kvcore::snapshot::SnapshotManifest;
use kvcore::storage::WriteOp;
use kvcore::{Generation, GroupId, SnapshotId};
use placement::PartitionId;
use rocksdb::perf::PerfMetric;
use xxhash_rust::xxh3::xxh3_128;

use super::support::*;
use crate::snapshot::{
    BuildError, ChunkDamage, ChunkError, InstallError, SnapshotInstaller, Snapshots,
};
use crate::{Database, StorageSettings, StoreHandle};

pub const FRESH: Generation = Generation(2);

pub fn small_chunks() -> StorageSettings {
    StorageSettings {
        snapshot_chunk_bytes: 4 << 10,
        install_file_bytes: 20 << 10,
        install_loss_max: Duration::ZERO,
        ..settings()
    }
}

/// A store with small chunks and files.
pub fn small() -> Fixture {
    with(small_chunks())
}

fn with(settings: StorageSettings) -> Fixture {
    let Fixture { store, database, directory } = Fixture::with_replica(1);
    drop((store, database));
    let (database, _, _) = Database::open(directory.path(), settings).unwrap();
    Fixture { store: StoreHandle::new(database.clone()), database, directory }
}

/// A source with `count` records of about 300 bytes, in small chunks.
pub fn source(count: u32) -> Fixture {
    let mut fixture = small();
    for number in 0..count {
        fixture.put(1, &number.to_be_bytes(), record(1, &varied_bytes(u64::from(number), 300)));
    }
    fixture
}

/// An offered snapshot.
pub struct Built {
    pub manifest: SnapshotManifest,
    snapshots: Snapshots,
}

impl Built {
    pub fn chunks(&self) -> Vec<Bytes> {
        let mut chunks = Vec::new();
        while let Ok(chunk) =
            self.snapshots.chunk(self.manifest.id, chunks.len().try_into().unwrap())
        {
            chunks.push(chunk.bytes);
            if chunk.last {
                break;
            }
        }
        chunks
    }
}

/// Offers a streamed snapshot.
pub fn build(fixture: &Fixture) -> Built {
    let snapshots = Snapshots::new(fixture.database.clone());
    Built { manifest: snapshots.open(group(), node_id(1)).unwrap().manifest, snapshots }
}

pub fn digest(database: &Database, generation: Generation) -> Digest {
    let state = progress(10).state;
    digest_at(&database.read_point(), generation, &state)
}

fn begin(target: &Fixture, manifest: &SnapshotManifest) -> SnapshotInstaller {
    SnapshotInstaller::begin(&target.database, manifest.clone(), PARTITION, FRESH).unwrap()
}

fn install(target: &Fixture, manifest: &SnapshotManifest, chunks: &[Bytes]) {
    let mut installer = begin(target, manifest);
    for (number, chunk) in (0..).zip(chunks) {
        installer.add_chunk(number, chunk).unwrap();
    }
    installer.finish().unwrap();
}

#[test]
fn reading_a_small_installed_value_does_not_read_its_large_neighbor() {
    let mut source = Fixture::with_replica(1);
    for number in 0..200_u32 {
        let bytes = if number % 10 == 9 { 100 << 10 } else { 200 };
        source.put(1, &number.to_be_bytes(), record(1, &varied_bytes(number.into(), bytes)));
    }
    let built = build(&source);
    let target = Fixture::with_replica(1);
    install(&target, &built.manifest, &built.chunks());

    let bytes = counted(PerfMetric::BlockReadByte, || {
        assert!(target.database.get(PARTITION, FRESH, &55_u32.to_be_bytes()).unwrap().is_some());
    });
    assert!((1..16 << 10).contains(&bytes), "{bytes} bytes were read");
}

#[test]
fn only_idle_snapshots_are_dropped_once_they_pin_too_much() {
    let mut source = source(100);
    let snapshots = Snapshots::new(source.database.clone());
    let open = || snapshots.open(group(), node_id(1)).unwrap().manifest.id;
    let (waiting, running) = (open(), open());
    snapshots.chunk(running, 0).unwrap();
    source.put(1, b"key", record(2, &[0; 1000]));
    let (fresh, now) = (open(), Instant::now());

    assert_eq!(snapshots.discard_idle(2000, now), 0);
    assert_eq!(snapshots.discard_idle(500, now), 1);
    assert_matches!(snapshots.chunk(waiting, 0), Err(ChunkError::NoSnapshot(_)));
    snapshots.chunk(running, 1).unwrap();
    assert_eq!(snapshots.discard_idle(500, now + Duration::from_secs(3600)), 1);
    assert_matches!(snapshots.chunk(running, 2), Err(ChunkError::NoSnapshot(_)));
    snapshots.chunk(fresh, 0).unwrap();

    let later = Instant::now() + Duration::from_secs(3600);
    assert_eq!(snapshots.discard_abandoned(later), 0, "it pins nothing");
    source.write(vec![delete(1, b"key")]);
    assert_eq!(snapshots.discard_abandoned(now), 0);
    assert_eq!(snapshots.discard_abandoned(later), 1);
}

/// Creates a source that also has system rows: 100 entries in the expiry index.
fn source_with_expiring_rows(records: u32) -> Fixture {
    let mut source = source(records);
    let system = Generation(1).system().get();
    for number in 0..100_u64 {
        let target = ExpiryTarget::Record(Bytes::copy_from_slice(&varied_bytes(number, 200)));
        let row = Expiration { at_ms: 1000 + number, target }.row();
        source.put(system, &row, Bytes::new());
    }
    source
}

#[test]
fn system_rows_are_transferred_with_a_snapshot_and_swept_with_its_generation() {
    for records in [0, 50] {
        let source = source_with_expiring_rows(records);
        let built = build(&source);
        let target = small();
        let chunks = built.chunks();
        // Use a new installer for each chunk, as after a restart.
        for (number, chunk) in (0..).zip(&chunks) {
            begin(&target, &built.manifest).add_chunk(number, chunk).unwrap();
        }
        begin(&target, &built.manifest).finish().unwrap();
        assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));

        let expired =
            |through, rows_max| target.database.expired(PARTITION, FRESH, (0, through), rows_max);
        let (due, next_ms) = expired(1009, 100).unwrap();
        assert_eq!((due.len(), next_ms), (10, 1010));
        assert_eq!(expired(1009, 4).unwrap().0, due[..4]);
        assert_eq!(expired(999, 4).unwrap(), (Vec::new(), 1000));
        let page = target.database.read_point().page(PARTITION, FRESH, page_of(b"")).unwrap();
        assert_eq!(page.records.len(), records as usize);

        sweep(&target.database, PARTITION, FRESH).unwrap();
        assert_eq!(expired(u64::MAX - 1, 4).unwrap(), (Vec::new(), u64::MAX));
    }
}

#[test]
fn a_digest_covers_system_rows() {
    let mut source = source_with_expiring_rows(5);
    let before = digest(&source.database, Generation(1));
    source.put(Generation(1).system().get(), b"\x02more", Bytes::new());
    assert_ne!(digest(&source.database, Generation(1)), before);
}

#[test]
fn an_installed_snapshot_has_its_sources_digest_despite_concurrent_writes() {
    let mut source = source(500);
    let before = digest(&source.database, Generation(1));
    let built = build(&source);
    assert_eq!(built.manifest.state, progress(10).state);
    assert_eq!(built.manifest.configuration, replica_record(1).configuration);
    assert_eq!(built.manifest.source, node_id(1));
    let target = small();
    let mut installer = begin(&target, &built.manifest);
    while !installer.is_complete() {
        // Between any two chunks the source is overwritten, extended and flushed.
        let number = installer.resume_point();
        source.put(1, &(number * 17).to_be_bytes(), record(99, b"later"));
        source.put(1, &(10_000 + number).to_be_bytes(), record(99, b"later"));
        source.flush();
        let chunk = built.snapshots.chunk(built.manifest.id, number).unwrap();
        installer.add_chunk(number, &chunk.bytes).unwrap();
        assert_eq!(chunk.last, installer.is_complete());
    }
    assert!(installer.resume_point() > 20);
    installer.finish().unwrap();
    assert_ne!(digest(&source.database, Generation(1)), before);
    assert_eq!(digest(&target.database, FRESH), before);
}

#[test]
fn chunks_are_the_same_in_any_order_of_requests() {
    let source = source(100);
    let built = build(&source);
    let chunk = |number| built.snapshots.chunk(built.manifest.id, number).map(|it| it.bytes);
    assert!(matches!(chunk(7), Err(ChunkError::NoChunk { .. })), "it is too far ahead");
    let early = [2, 0, 1, 1, 5, 3, 4].map(|number| (number, chunk(number).unwrap()));
    let all = built.chunks();
    assert!(early.iter().all(|(number, chunk)| all[*number as usize] == chunk));
    // Receivers request a few chunks past the end.
    assert!(
        built
            .snapshots
            .chunk(built.manifest.id, 2 + u32::try_from(all.len()).unwrap())
            .unwrap()
            .last
    );
}

#[test]
fn a_fast_transfer_writes_each_byte_once_and_resumes_after_its_last_file() {
    let source = source_with_expiring_rows(400);
    let built = build(&source);
    let all = built.chunks();
    for taken in (12..all.len()).step_by(3) {
        let settings = StorageSettings { install_loss_max: Duration::MAX, ..small_chunks() };
        let target = with(settings);
        let mut installer = begin(&target, &built.manifest);
        for (number, chunk) in (0..).zip(&all[..taken]) {
            installer.add_chunk(number, chunk).unwrap();
        }
        let tail = target.directory.path().join("incoming/7-2/TAIL");
        assert_eq!(fs::metadata(tail).unwrap().len(), 0);
        drop(installer);
        let mut installer = begin(&target, &built.manifest);
        let first = installer.resume_point();
        assert!((1..=taken).contains(&(first as usize)), "{first} of {taken}");
        for (number, chunk) in (0..).zip(&all).skip(first as usize) {
            installer.add_chunk(number, chunk).unwrap();
        }
        installer.finish().unwrap();
        assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));
    }
}

#[test]
fn snapshots_that_wait_for_an_ingestion_share_the_next_one() {
    let source = source(50);
    let built = build(&source);
    let (target, all) = (small(), built.chunks());
    let partitions = [1, 2, 3].map(PartitionId::new);
    let held = target.database.incoming_lock();
    std::thread::scope(|scope| {
        for partition in partitions {
            let manifest = built.manifest.clone();
            let mut installer =
                SnapshotInstaller::begin(&target.database, manifest, partition, FRESH).unwrap();
            (0..).zip(&all).for_each(|(number, chunk)| installer.add_chunk(number, chunk).unwrap());
            scope.spawn(|| installer.finish().unwrap());
        }
        while target.database.inner.ingestions.waiting() < partitions.len() {
            std::thread::yield_now();
        }
        drop(held);
    });
    for partition in partitions {
        let page = target.database.read_point().page(partition, FRESH, page_of(b"")).unwrap();
        assert_eq!(page.records.len(), 50);
    }
}

#[test]
fn an_installed_generation_is_durable_and_becomes_current_by_one_batch() {
    let source = source(200);
    let built = build(&source);
    let target = Fixture::with_replica(1);
    install(&target, &built.manifest, &built.chunks());

    // The generation is not current, so it is swept after a crash, and its number stays used.
    let (swept, boot) = open(target.crash().path());
    assert_eq!(boot.replicas[0].generation_max, FRESH);
    assert!(swept.read_point().page(PARTITION, FRESH, page_of(b"")).unwrap().records.is_empty());

    let mut target = target;
    target.write(vec![
        WriteOp::Replica { group: group(), record: replica_record(FRESH.get()) },
        WriteOp::Progress { group: group(), progress: progress(10) },
    ]);
    let (database, boot) = open(target.crash().path());
    assert_eq!(boot.replicas[0].record.generation, FRESH);
    assert_eq!(digest(&database, FRESH), digest(&source.database, Generation(1)));
}

#[test]
fn an_empty_partition_can_be_transferred() {
    let source = source(0);
    let built = build(&source);
    assert_eq!((built.chunks().len(), built.manifest.bytes), (2, 0));
    let target = Fixture::with_replica(1);
    install(&target, &built.manifest, &built.chunks());
    assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));
}

#[test]
fn values_of_a_mebibyte_are_transferred() {
    let mut source = Fixture::with_replica(1);
    for number in 0..24_u32 {
        let value = varied_bytes(u64::from(number), 1 << 20);
        source.put(1, &number.to_be_bytes(), record(1, &value));
    }
    let built = build(&source);
    assert_eq!(built.chunks().len(), 24 + 2);
    let target = Fixture::with_replica(1);
    install(&target, &built.manifest, &built.chunks());
    assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));
}

#[test]
fn a_bad_chunk_is_rejected_and_the_transfer_continues() {
    let source = source(200);
    let built = build(&source);
    let other = build(&source);
    let chunks = built.chunks();
    assert!(chunks.len() > 8);
    let target = Fixture::with_replica(1);
    let mut installer = begin(&target, &built.manifest);
    assert_eq!(installer.resume_point(), 0);
    installer.add_chunk(0, &chunks[0]).unwrap();

    for at in [0, 9, 13, 17, 30, chunks[1].len() / 2, chunks[1].len() - 1] {
        let mut flipped = chunks[1].to_vec();
        flipped[at] ^= 4;
        let error = installer.add_chunk(1, &flipped).unwrap_err();
        assert!(matches!(error, InstallError::Chunk { number: 1, .. }), "byte {at}: {error}");
    }
    for length in [0, 10, 36, chunks[1].len() - 1] {
        let error = installer.add_chunk(1, &chunks[1][..length]).unwrap_err();
        assert!(
            matches!(error, InstallError::Chunk { source: ChunkDamage::Length { .. }, .. }),
            "{error}"
        );
    }
    let foreign = other.chunks().swap_remove(1);
    let error = installer.add_chunk(1, &foreign).unwrap_err();
    assert!(
        matches!(error, InstallError::Chunk { source: ChunkDamage::OtherSnapshot { .. }, .. }),
        "{error}"
    );
    for (number, chunk, found) in [(0, 0, 0), (2, 2, 2), (1, 2, 2), (1, 0, 0)] {
        let error = installer.add_chunk(number, &chunks[chunk]).unwrap_err();
        assert!(
            matches!(error, InstallError::OutOfOrder { expected: 1, found: it } if it == found),
            "{error}"
        );
    }

    let next = installer.resume_point();
    assert_eq!(next, 1);
    for (number, chunk) in (0..).zip(&chunks).skip(1) {
        installer.add_chunk(number, chunk).unwrap();
    }
    installer.finish().unwrap();
    assert_eq!(digest(&target.database, FRESH), digest(&source.database, Generation(1)));
}

#[test]
fn an_incomplete_or_overlong_snapshot_installs_nothing() {
    let source = source(200);
    let built = build(&source);
    let chunks = built.chunks();
    let target = Fixture::with_replica(1);
    let empty = digest(&target.database, FRESH);

    let mut installer = begin(&target, &built.manifest);
    for (number, chunk) in (0..).zip(&chunks[..chunks.len() - 1]) {
        installer.add_chunk(number, chunk).unwrap();
    }
    assert_matches!(installer.finish(), Err(InstallError::Incomplete { .. }));

    let mut installer = begin(&target, &built.manifest);
    let add_next = |installer: &mut SnapshotInstaller| {
        let number = installer.resume_point();
        installer
            .add_chunk(number, &built.snapshots.chunk(built.manifest.id, number).unwrap().bytes)
    };
    while !installer.is_complete() {
        add_next(&mut installer).unwrap();
    }
    assert_matches!(add_next(&mut installer), Err(InstallError::AfterEnd));
    drop(installer);

    assert_eq!(digest(&target.database, FRESH), empty);
    sweep(&target.database, PARTITION, FRESH).unwrap();
    let incoming = target.directory.path().join("incoming");
    assert_eq!(fs::read_dir(incoming).unwrap().count(), 0, "nothing is left");
}

#[test]
fn a_generation_in_use_is_not_installed_into() {
    let source = source(10);
    let built = build(&source);
    let mut target = Fixture::with_replica(1);
    target.put(3, b"k", record(1, b"v"));
    for generation in [1, 3] {
        let result = SnapshotInstaller::begin(
            &target.database,
            built.manifest.clone(),
            PARTITION,
            Generation(generation),
        );
        assert_matches!(result.err(), Some(InstallError::GenerationInUse { .. }));
    }
    let installers = [begin(&target, &built.manifest), begin(&target, &built.manifest)];
    drop(installers);
}

#[test]
fn a_snapshot_ends_with_its_process_and_ids_are_never_reused() {
    let source = source(100);
    let Built { manifest: first, snapshots } = build(&source);
    let second = snapshots.open(group(), node_id(1)).unwrap().manifest;
    assert!(second.id > first.id && source.database.has_readers());
    for id in [first.id, second.id, second.id] {
        snapshots.discard(id);
        assert_matches!(snapshots.chunk(id, 0), Err(ChunkError::NoSnapshot(it)) if it == id);
    }
    assert!(!source.database.has_readers());
    drop(snapshots);

    let files_of_an_earlier_release = source.directory.path().join("snapshots");
    fs::create_dir(&files_of_an_earlier_release).unwrap();
    fs::write(files_of_an_earlier_release.join("10.snap"), "chunks").unwrap();
    let (source, _) = source.reopen();
    assert!(!files_of_an_earlier_release.exists());
    assert!(build(&source).manifest.id > second.id);
}

#[test]
fn only_a_local_partition_has_a_snapshot() {
    let source = source(100);
    let snapshots = Snapshots::new(source.database.clone());
    let cluster = snapshots.open(GroupId::CLUSTER, node_id(1));
    assert_matches!(cluster, Err(BuildError::NotAPartition));
    let no_replica = snapshots.open(GroupId::from_raw(500), node_id(1));
    assert_matches!(no_replica, Err(BuildError::NoReplica(group)) if group.get() == 500);
}

#[test]
fn golden_chunk_bytes() {
    let mut source = Fixture::with_replica(1);
    source.put(1, b"k", record(1, b"v"));
    let built = build(&source);
    let chunk = built.chunks().swap_remove(0);
    let (covered, checksum) = chunk.split_at(chunk.len() - 16);
    let hex: String = covered.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(built.manifest.id, SnapshotId(1));
    assert_eq!(
        hex,
        "0100000000000000 00000000 01000000 20000000 01000000 6b 17000000 \
         0102 0100000000000000 0a00 746578742f706c61696e 76"
            .replace(' ', "")
    );
    assert_eq!(checksum, xxh3_128(covered).to_le_bytes());
}
