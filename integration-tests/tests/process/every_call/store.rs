//! A short workload that uses the store as a node does: it opens the store, writes, flushes,
//! replaces its data with a snapshot, and exits without closing the store.
//!
//! The workload records what must be durable in a file outside the faulty disk, and panics if any
//! of that data is missing.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use kvcore::configuration::{Configuration, Member};
use kvcore::partition::{PartitionState, Record};
use kvcore::snapshot::SnapshotManifest;
use kvcore::storage::{Comparison, Progress, ReplicaRecord, Store, WriteBatch, WriteOp};
use kvcore::{Generation, GroupId, LogIndex, LogPosition, ReplicaId, Term, Version};
use placement::PartitionId;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use storage::snapshot::{SnapshotInstaller, Snapshots};
use storage::{Database, EXIT_STORE_FAILED, StorageSettings, StoreHandle};

/// The directory on the faulty disk. The store creates its own directory below it.
pub const DISK: &str = "disk";
/// File with the identity, generation and record count at the last sync.
const DURABLE_STATE_FILE: &str = "promised";
const PARTITION: PartitionId = PartitionId::new(0);

/// Runs the workload and exits the process.
pub fn run(home: &Path) -> ! {
    let Err(error) = work(home) else { storage::exit(0) };
    eprintln!("{error:#}");
    storage::exit(EXIT_STORE_FAILED)
}

fn work(home: &Path) -> anyhow::Result<()> {
    let settings = StorageSettings {
        wal_bytes_max: 32 << 10,
        snapshot_chunk_bytes: 16 << 10,
        install_file_bytes: 16 << 10,
        ..StorageSettings::default()
    };
    let (database, boot, identity) =
        Database::open(&home.join(DISK).join("ringkv/data"), settings)?;
    let (generation, generation_max, records) = match boot.replicas.first() {
        Some(it) => (it.record.generation, it.generation_max, it.progress.applied.index.get()),
        None => (Generation(1), Generation(1), 0),
    };
    // Never close the database, as if the process were killed.
    std::mem::forget(database.clone());
    let mut replica = Replica { home, database, generation, records };
    replica.check()?;
    replica.record_durable()?;
    for copy in boot.partial_transfers {
        replica.resume(copy.manifest, copy.generation)?;
    }
    for _ in 0..3 {
        replica.add(2)?;
        replica.database.sync()?;
        replica.record_durable()?;
    }
    let (group, snapshots) =
        (GroupId::of_partition(PARTITION), Snapshots::new(replica.database.clone()));
    let manifest = snapshots.open(group, identity.node)?.manifest;
    replica.install(
        snapshots,
        manifest,
        Generation(generation_max.max(replica.generation).get() + 1),
    )?;
    replica.add(2)?;
    replica.check()
}

struct Replica<'a> {
    home: &'a Path,
    database: Database,
    generation: Generation,
    records: u64,
}

impl Replica<'_> {
    fn add(&mut self, records: u64) -> anyhow::Result<()> {
        for _ in 0..records {
            let (key, record) = row(self.records);
            self.records += 1;
            let generation = self.generation;
            self.write(vec![WriteOp::PutRecord { partition: PARTITION, generation, key, record }])?;
        }
        Ok(())
    }

    /// Checks that the partial data of an interrupted transfer can be opened, then deletes it. The
    /// transfer cannot continue, because its source ended with the previous process.
    fn resume(&self, manifest: SnapshotManifest, generation: Generation) -> anyhow::Result<()> {
        drop(SnapshotInstaller::begin(&self.database, manifest, PARTITION, generation)?);
        Ok(self.database.delete_generation(PARTITION, generation)?)
    }

    fn install(
        &mut self,
        snapshots: Snapshots,
        manifest: SnapshotManifest,
        generation: Generation,
    ) -> anyhow::Result<()> {
        let id = manifest.id;
        let mut installer =
            SnapshotInstaller::begin(&self.database, manifest, PARTITION, generation)?;
        while !installer.is_complete() {
            let number = installer.resume_point();
            installer.add_chunk(number, &snapshots.chunk(id, number)?.bytes)?;
        }
        drop(snapshots);
        installer.finish()?;
        let old = std::mem::replace(&mut self.generation, generation);
        self.write(Vec::new())?;
        self.database.sync()?;
        self.record_durable()?;
        Ok(self.database.delete_generation(PARTITION, old)?)
    }

    /// Writes `ops` and the replica's state in one batch.
    fn write(&self, mut ops: Vec<WriteOp>) -> anyhow::Result<()> {
        let (group, replica, term) = (GroupId::of_partition(PARTITION), ReplicaId(1), Term(1));
        let applied = LogPosition { index: LogIndex(self.records), term };
        let member = Member { replica, node: self.database.identity().node };
        let record = ReplicaRecord {
            replica,
            rank: 0,
            generation: self.generation,
            truncated: applied,
            terms: Vec::new(),
            configuration: Configuration::of_voters(&[member]),
            compared: Comparison::default(),
            term_ranges: Vec::new(),
            is_set_aside: false,
            copied_from: None,
            needs_comparison: false,
            is_log_in_doubt: false,
            trust: kvcore::storage::Trust::default(),
        };
        let (commit, state) = (applied.index, PartitionState::default());
        let progress = Progress { term, vote: replica, commit, applied, state, log_bytes: 0 };
        ops.extend([WriteOp::Replica { group, record }, WriteOp::Progress { group, progress }]);
        Ok(StoreHandle::new(self.database.clone()).write(WriteBatch { ops })?)
    }

    fn record_durable(&self) -> anyhow::Result<()> {
        let durable =
            (self.database.identity().node.to_string(), self.generation.get(), self.records);
        let unfinished = self.home.join(DURABLE_STATE_FILE).with_extension("tmp");
        fs::write(&unfinished, serde_json::to_vec(&durable)?)?;
        Ok(fs::rename(unfinished, self.home.join(DURABLE_STATE_FILE))?)
    }

    fn check(&self) -> anyhow::Result<()> {
        if let Ok(durable) = fs::read(self.home.join(DURABLE_STATE_FILE)) {
            let (node, generation, records): (String, u64, u64) = serde_json::from_slice(&durable)?;
            assert_eq!(node, self.database.identity().node.to_string());
            assert!(self.generation.get() >= generation, "generation {generation} is lost");
            assert!(self.records >= records, "{} of {records} records are left", self.records);
        }
        let mut listed = 0;
        self.database.read_point().records(PARTITION, self.generation, |_, _| {
            listed += 1;
            ControlFlow::Continue(())
        })?;
        assert_eq!(listed, self.records, "records in a scan");
        for number in 0..self.records {
            let (key, record) = row(number);
            let found = self.database.get(PARTITION, self.generation, &key)?;
            assert!(found == Some(record), "record {number} is wrong or missing");
        }
        Ok(())
    }
}

/// The key is long, so that a file's entry in RocksDB's manifest spans several sectors.
fn row(number: u64) -> (Bytes, Bytes) {
    let mut value = vec![0; 8 << 10];
    SmallRng::seed_from_u64(number).fill_bytes(&mut value);
    let record = Record {
        version: Version(number + 1),
        expires_at_ms: None,
        content_type: None,
        value: value.into(),
    };
    (format!("{number:0600}").into(), record.encode())
}
