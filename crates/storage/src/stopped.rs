//! Reads the data directory of a stopped node, of any format version, without modifying it.
//!
//! RocksDB opens a temporary shadow directory instead. It holds symbolic links to the table and
//! blob files, which RocksDB never modifies, and copies of the other files. So a damaged WAL can be
//! truncated, and the data before the damage can be read.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvcore::cluster::{ClusterState, Recovery};
use kvcore::codec::DecodeError;
use kvcore::storage::{Progress, ReplicaRecord};
use kvcore::{ClusterId, Generation, GroupId, Level, LogIndex, Revision};
use librocksdb_sys as ffi;
use placement::{PartitionBits, PartitionId, RingSnapshot};
use raft::eraftpb::Entry;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, DB, DBRawIterator, DBRecoveryMode};
use tempfile::TempDir;

use super::boot::parse_index;
use super::error::{Damage, OpenError, StorageError, chain};
use super::identity::{self, FORMAT_FILE, LOCK_FILE, STORE};
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange, MetaKey};
use super::options::{self, StorageSettings};
use super::read_point::scan_options;
use super::wal::{self, WalError};
use super::{codec, manifest, outdated, synced};

/// The name prefix of the shadow directory.
const SHADOW_PREFIX: &str = "ringkv-store-";
const SHADOW_RANDOM_BYTES: usize = 6;

/// The store of a stopped node. The node cannot start while this exists.
#[derive(Debug)]
pub struct StoppedStore {
    // Declared first, so that it is closed before its directory is removed.
    db: DB,
    _shadow: TempDir,
    _lock: Option<File>,
    /// The data directory.
    pub path: PathBuf,
    /// The stored cluster information; `None` if the node never joined a cluster.
    pub cluster: Option<StoppedCluster>,
    /// The partition replicas.
    pub replicas: BTreeMap<PartitionId, (ReplicaRecord, Progress)>,
    /// Reasons why the store may lack writes that its node had acknowledged.
    pub losses: Vec<String>,
}

/// The cluster information stored by a stopped node.
#[derive(Clone, Debug)]
pub struct StoppedCluster {
    pub id: ClusterId,
    /// The number of partitions, as bits.
    pub bits: PartitionBits,
    /// Whether the cluster places keys with the hash that this version uses.
    pub has_current_hash: bool,
    /// The cluster's recoveries, oldest first.
    pub recoveries: Vec<Recovery>,
    revision: Revision,
}

impl StoppedStore {
    /// Returns whether `path` is a data directory, and whether it still has a manifest, without
    /// which nothing can be read.
    #[must_use]
    pub fn probe(path: &Path) -> (bool, bool) {
        let has_manifest = newest_manifest(&path.join(STORE)).is_some();
        (has_manifest || path.join(FORMAT_FILE).exists(), has_manifest)
    }

    /// Opens a data directory. The temporary directory needs twice the size of the WAL.
    ///
    /// # Errors
    /// [`OpenError`]; [`OpenError::Damaged`] if none of the data can be trusted.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let io = |source| read_error(path, source);
        let damaged = |source| OpenError::Damaged { path: path.to_owned(), source };

        let mut losses = Vec::new();
        let format = fs::read(path.join(FORMAT_FILE)).unwrap_or_default();
        let level = match identity::parse_level(path, &format) {
            Err(OpenError::Foreign { .. }) => {
                losses.push(format!("{FORMAT_FILE} is missing or damaged"));
                Level::INITIAL
            }
            level => level?,
        };

        let lock = File::open(path.join(LOCK_FILE)).ok();
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(OpenError::Locked { path: path.to_owned() });
        }

        if outdated::is_marked(path) {
            losses.push("it is marked as having lost writes".to_owned());
        }
        // Below feature level 6, the synced marks may not exist.
        for name in [synced::WAL, synced::MANIFEST] {
            if level >= Level::SYNC_MARKS && synced::read_mark(path, name).is_none() {
                losses.push(format!(
                    "{name} is missing or damaged, so a truncated log would go unnoticed"
                ));
            }
        }

        let mut shadow = prepare_shadow(path, &mut losses)?;
        let db = match open_engine(shadow.path(), Strictness::AsNode) {
            Ok(db) => db,
            Err(error) => {
                losses.push(with_original_paths(error.as_ref(), path));
                shadow = prepare_shadow(path, &mut Vec::new())?;
                wal::truncate_at_gap(shadow.path()).map_err(io)?;
                // RocksDB does not open a store without a WAL file. This empty one is too old to be
                // replayed.
                File::create(wal::path(shadow.path(), 0)).map_err(io)?;
                open_engine(shadow.path(), Strictness::UpToDamage)
                    .map_err(|_| damaged(Damage::Engine(error)))?
            }
        };

        let mut store = Self {
            db,
            _shadow: shadow,
            _lock: lock,
            path: path.to_owned(),
            cluster: None,
            replicas: BTreeMap::new(),
            losses,
        };
        store.read_meta().map_err(|error| OpenError::from_storage_error(path, error))?;
        Ok(store)
    }

    /// Formats an error of this store, using the paths of the original files.
    #[must_use]
    pub fn describe(&self, error: &StorageError) -> String {
        with_original_paths(&chain(error), &self.path)
    }

    /// Reads a partition's log entries after `index`, up to the first missing or unreadable entry.
    #[must_use]
    pub fn entries_after(
        &self,
        partition: PartitionId,
        index: LogIndex,
    ) -> (Vec<Entry>, Option<StorageError>) {
        let group = GroupId::of_partition(partition);
        let mut entries = Vec::new();
        let mut read = || {
            let mut rows =
                self.scan(Family::Log, keys::log_range(group, index.next(), LogIndex(u64::MAX)));
            let mut expected = index.next();
            while let Some((key, value)) = rows.item() {
                if parse_index(key)? != expected {
                    return Err(StorageError::contradiction(
                        Family::Log,
                        key,
                        format!("entry {expected} is missing"),
                    ));
                }
                entries.push(codec::decode_entry(group, expected, value)?);
                expected = expected.next();
                rows.next();
            }
            rows.status().map_err(StorageError::engine("reading the log"))
        };
        let error = read().err();
        (entries, error)
    }

    /// Reads a stored row.
    pub fn row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        let row = self.db.get_cf(self.family(Family::Data), keys::data(partition, generation, key));
        Ok(row.map_err(StorageError::engine("reading a record"))?.map(Bytes::from))
    }

    /// Visits the rows of a generation in key order, until `visit` breaks. Fails at the first
    /// unreadable row.
    pub fn rows<B>(
        &self,
        partition: PartitionId,
        generation: Generation,
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<B>,
    ) -> Result<ControlFlow<B>, StorageError> {
        let mut rows = self.scan(Family::Data, keys::data_range(partition, generation));
        while let Some((key, row)) = rows.item() {
            if let ControlFlow::Break(reason) = visit(&key[DATA_PREFIX_BYTES..], row) {
                return Ok(ControlFlow::Break(reason));
            }
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading a partition"))?;
        Ok(ControlFlow::Continue(()))
    }

    /// Visits the keys of a generation without reading values, so that a damaged blob file does not
    /// end the scan. Returns whether all keys could be read.
    ///
    /// # Errors
    /// The first error from `visit`.
    #[expect(unsafe_code, reason = "the wrapper cannot iterate without reading values")]
    pub fn keys<E>(
        &self,
        partition: PartitionId,
        generation: Generation,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<bool, E> {
        let KeyRange { from, to } = keys::data_range(partition, generation);
        // SAFETY: the store, its column family and `to` outlive the iterator, and so do the
        // options. A key is used only until the iterator moves. RocksDB allocates the error's text,
        // which is freed here.
        unsafe {
            let options = ffi::rocksdb_readoptions_create();
            ffi::rocksdb_readoptions_set_allow_unprepared_value(options, 1);
            ffi::rocksdb_readoptions_set_iterate_upper_bound(options, to.as_ptr().cast(), to.len());
            let rows = ffi::rocksdb_create_iterator_cf(
                self.db.as_raw_ptr(),
                options,
                self.family(Family::Data).inner(),
            );

            ffi::rocksdb_iter_seek(rows, from.as_ptr().cast(), from.len());
            let mut result = Ok(());
            while result.is_ok() && ffi::rocksdb_iter_valid(rows) != 0 {
                let mut length = 0;
                let key = ffi::rocksdb_iter_key(rows, &raw mut length);
                let key = std::slice::from_raw_parts(key.cast::<u8>(), length);
                result = visit(&key[DATA_PREFIX_BYTES..]);
                ffi::rocksdb_iter_next(rows);
            }

            let mut error = std::ptr::null_mut();
            ffi::rocksdb_iter_get_error(rows, &raw mut error);
            let is_complete = error.is_null();
            ffi::rocksdb_free(error.cast());

            ffi::rocksdb_iter_destroy(rows);
            ffi::rocksdb_readoptions_destroy(options);
            result.map(|()| is_complete)
        }
    }

    fn read_meta(&mut self) -> Result<(), StorageError> {
        let mut records = BTreeMap::new();
        let mut progress = BTreeMap::new();
        let mut views = Vec::new();
        let mut rows = self.db.raw_iterator_cf(self.family(Family::Meta));
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            match keys::parse_meta(key) {
                Some(MetaKey::View | MetaKey::Cluster | MetaKey::AcceptedView) => {
                    let view = decode_cluster(value)
                        .map_err(|error| StorageError::value(Family::Meta, key, error))?;
                    views.push(view);
                }
                Some(MetaKey::Replica(group)) => {
                    records.insert(group, codec::decode::<ReplicaRecord>(key, value)?);
                }
                Some(MetaKey::Progress(group)) => {
                    progress.insert(group, codec::decode::<Progress>(key, value)?);
                }
                Some(_) | None => {}
            }
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading the node's state"))?;
        drop(rows);

        self.cluster = views.into_iter().max_by_key(|view| view.revision);
        let replica = |(group, record): (GroupId, _)| {
            Some((group.partition()?, (record, *progress.get(&group)?)))
        };
        self.replicas = records.into_iter().filter_map(replica).collect();
        Ok(())
    }

    fn scan(&self, family: Family, range: KeyRange) -> DBRawIterator<'_> {
        let mut rows = self.db.raw_iterator_cf_opt(self.family(family), scan_options(range));
        rows.seek_to_first();
        rows
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        self.db.cf_handle(family.name()).expect("opened with every column family")
    }
}

/// Decodes a stored cluster state. If it uses another hash, only its leading fields are decoded;
/// such clusters had no recoveries.
fn decode_cluster(bytes: &[u8]) -> Result<StoppedCluster, DecodeError> {
    match kvcore::codec::decode::<ClusterState>(bytes) {
        Ok(ClusterState { cluster: id, revision, ring, recoveries, .. }) => Ok(StoppedCluster {
            id,
            bits: ring.partition_bits(),
            has_current_hash: true,
            recoveries,
            revision,
        }),
        Err(DecodeError::Ring(_)) => {
            let (id, revision, ring): (_, _, Bytes) = kvcore::codec::decode_prefix(bytes)?;
            let bits = RingSnapshot::partition_bits_of(&ring).map_err(DecodeError::Ring)?;
            Ok(StoppedCluster {
                id,
                bits,
                has_current_hash: false,
                recoveries: Vec::new(),
                revision,
            })
        }
        Err(error) => Err(error),
    }
}

/// Returns the name of the store's highest-numbered manifest.
fn newest_manifest(store: &Path) -> Option<String> {
    let names = fs::read_dir(store).ok()?.filter_map(|it| it.ok()?.file_name().into_string().ok());
    let numbered = names.filter_map(|it| Some((it.strip_prefix("MANIFEST-")?.parse().ok()?, it)));
    numbered.max().map(|(_, name): (u64, String)| name)
}

fn read_error(path: &Path, source: io::Error) -> OpenError {
    OpenError::Io { what: "reading data directory", path: path.to_owned(), source }
}

/// Creates the shadow of the data directory `path`, and repairs its `CURRENT` file and logs. Adds
/// what the repairs may have lost to `losses`.
fn prepare_shadow(path: &Path, losses: &mut Vec<String>) -> Result<TempDir, OpenError> {
    let io = |source| read_error(path, source);

    let shadow = tempfile::Builder::new()
        .prefix(SHADOW_PREFIX)
        .rand_bytes(SHADOW_RANDOM_BYTES)
        .tempdir()
        .map_err(|source| OpenError::Io {
            what: "creating a directory in TMPDIR,",
            path: std::env::temp_dir(),
            source,
        })?;
    fill_shadow(shadow.path(), &path.join(STORE)).map_err(io)?;

    let current = shadow.path().join("CURRENT");
    let named = fs::read_to_string(&current).unwrap_or_default();
    if let Some(newest) = newest_manifest(shadow.path())
        && !named.strip_suffix('\n').is_some_and(|name| shadow.path().join(name).is_file())
    {
        losses.push(format!("db/CURRENT is missing or damaged, so {newest} is used"));
        fs::write(current, format!("{newest}\n")).map_err(io)?;
    }

    manifest::prepare(shadow.path(), synced::read_mark(path, synced::MANIFEST)).map_err(
        |error| match error {
            WalError::Damage(damage) => {
                OpenError::Damaged { path: path.to_owned(), source: Damage::Manifest(damage) }
            }
            WalError::Io(error) => io(error),
        },
    )?;

    let cut =
        wal::truncate_at_damage(shadow.path(), synced::read_mark(path, synced::WAL)).map_err(io)?;
    if let Some(cut) = cut {
        losses.push(format!(
            "its write-ahead log {:06}.log is damaged from byte {}",
            cut.log, cut.offset
        ));
    }

    Ok(shadow)
}

fn fill_shadow(shadow: &Path, store: &Path) -> io::Result<()> {
    for entry in fs::read_dir(fs::canonicalize(store)?)? {
        let entry = entry?;
        let name = entry.file_name();
        let target = shadow.join(entry.file_name());
        let name = name.to_string_lossy();
        if name.ends_with(".sst") || name.ends_with(".blob") {
            symlink(entry.path(), target)?;
        } else if name.ends_with(".log") || name.starts_with("MANIFEST-") || name == "CURRENT" {
            // Not `fs::copy`, which would preserve read-only permissions.
            io::copy(&mut File::open(entry.path())?, &mut File::create(target)?)?;
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Strictness {
    AsNode,
    /// Replays the WAL up to the first damage. A damaged or missing table file fails only the reads
    /// of that file.
    UpToDamage,
}

fn open_engine(shadow: &Path, strictness: Strictness) -> Result<DB, rocksdb::Error> {
    // Small limits, because many directories may be open at the same time.
    let settings = StorageSettings {
        block_cache_bytes: 8 << 20,
        memtable_bytes: 64 << 20,
        open_files_max: 64,
        ..StorageSettings::default()
    };
    let mut options = options::database(&settings, false)?;
    if strictness == Strictness::UpToDamage {
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options.set_track_and_verify_wals_in_manifest(false);
        options.set_paranoid_checks(false);
    }
    DB::open_cf_descriptors(&options, shadow, options::families(&settings, false, Level::INITIAL)?)
}

/// Replaces shadow directory paths in a message with the path of the original store.
#[must_use]
pub fn with_original_paths(text: &str, directory: &Path) -> String {
    let shadow = std::env::temp_dir().join(SHADOW_PREFIX);
    let mut parts =
        text.split(&*shadow.to_string_lossy()).map(str::to_owned).collect::<Vec<_>>().into_iter();
    let first = parts.next().unwrap_or_default();
    let store = directory.join(STORE);
    parts.fold(first, |text, part| {
        format!("{text}{}{}", store.display(), part.get(SHADOW_RANDOM_BYTES..).unwrap_or_default())
    })
}
