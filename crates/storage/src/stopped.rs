//! Reads the data directory of a stopped node, of any format version, without modifying it.
//!
//! RocksDB opens a temporary [`Shadow`] directory instead. It replays the WAL only if a scan finds
//! no hole. Otherwise the [`Salvager`] does, and keeps what follows the damage.

mod batch;
mod flushed;
mod salvage;
mod scan;
mod shadow;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvcore::cluster::{ClusterState, Recovery};
use kvcore::codec::DecodeError;
use kvcore::rebuild::{Page, RowQuery};
use kvcore::storage::{Progress, ReplicaRecord};
use kvcore::{ClusterId, Generation, GroupId, Level, LogIndex, Revision};
use librocksdb_sys as ffi;
use placement::{PartitionBits, PartitionId, RingSnapshot};
use raft::eraftpb::Entry;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, DB, DBRawIterator};

pub use self::salvage::{RowsState, Salvage, SalvagedReplica};
use self::salvage::{Salvager, TAG_ENTRY, TAG_ROW, tagged};
use self::scan::{Event, Hole, scan};
pub use self::shadow::with_original_paths;
use self::shadow::{Shadow, Strictness, newest_manifest};
use super::boot::parse_index;
use super::damage::{Ages, Cause, ReadRowsError, RowReader, is_inconclusive};
use super::error::{Damage, OpenError, StorageError, chain};
use super::identity::{self, FORMAT_FILE, LOCK_FILE, STORE};
use super::internals::{Files, TableItem};
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange, LOG_KEY_BYTES, MetaKey};
use super::legacy;
use super::read_point::scan_options;
use super::wal::{self, Position, WalError};
use super::{codec, log, outdated, synced};

type Replicas = BTreeMap<PartitionId, (ReplicaRecord, Progress)>;

/// The store of a stopped node. The node cannot start while this exists.
#[derive(Debug)]
pub struct StoppedStore {
    // Declared first, so that it is closed before its directory is removed.
    db: DB,
    _shadow: Shadow,
    _lock: Option<File>,
    /// The data directory.
    pub path: PathBuf,
    /// The stored cluster information; `None` if the node never joined a cluster.
    pub cluster: Option<StoppedCluster>,
    /// The partition replicas. If there is a `salvage`, their rows may not match their progress.
    pub replicas: Replicas,
    /// Reasons why the store may lack writes that its node had acknowledged.
    pub losses: Vec<String>,
    /// Whether the store may lack writes that `salvage` does not account for.
    pub has_unknown_losses: bool,
    /// Whether the WAL's mark is lost, so that any part of the WAL's end may be missing.
    pub is_wal_unmarked: bool,
    /// What is known about the replicas, if the WAL could not be replayed as usual.
    pub salvage: Option<Salvage>,
}

/// Which part of a damaged WAL is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalScope {
    /// The records up to the damage that ended the replay of the rows.
    BeforeDamage,
    /// All intact records.
    All,
}

/// The last write of a row in the WAL after its damage. The replica's rows do not include it.
#[derive(Clone, Copy, Debug)]
pub struct LaterRow<'a> {
    pub generation: Generation,
    pub key: &'a [u8],
    /// The applied index at which the row had this value.
    pub applied: LogIndex,
    /// `None` if the row was deleted.
    pub row: Option<&'a [u8]>,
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
    /// The newest stored state; `None` if the cluster uses another hash.
    pub state: Option<Box<ClusterState>>,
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
        let mut losses = Vec::new();
        let level = match identity::read_level(path) {
            Ok(Some(level)) => level,
            Err(OpenError::Io { source, .. }) if Cause::of_io(&source) == Cause::Inconclusive => {
                return Err(read_error(path, source));
            }
            Ok(None) | Err(OpenError::Foreign { .. } | OpenError::Io { .. }) => {
                losses.push(format!("{FORMAT_FILE} is missing or damaged"));
                Level::INITIAL
            }
            Err(error) => return Err(error),
        };

        let lock = File::open(path.join(LOCK_FILE)).ok();
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(OpenError::Locked { path: path.to_owned() });
        }

        if outdated::is_marked(path) {
            losses.push("it is marked as having lost writes".to_owned());
        }
        let is_unmarked =
            |name| legacy::has_marks(level) && synced::read_mark(path, name).is_none();
        for name in [synced::WAL, synced::MANIFEST] {
            if is_unmarked(name) {
                losses.push(format!(
                    "{name} is missing or damaged, so a truncated log would go unnoticed"
                ));
            }
        }

        let shadow = Shadow::create(path, &mut losses)?;
        let has_unknown_losses = !losses.is_empty();
        let (db, shadow, salvage) = replay(path, shadow, &mut losses)?;
        let (cluster, replicas) = read_meta(&db, path)?;
        Files(&db).require_blob_tags().map_err(|it| OpenError::from_storage_error(path, it))?;
        Ok(Self {
            db,
            _shadow: shadow,
            _lock: lock,
            path: path.to_owned(),
            cluster,
            replicas,
            losses,
            has_unknown_losses,
            is_wal_unmarked: is_unmarked(synced::WAL),
            salvage,
        })
    }

    /// Formats an error of this store, using the paths of the original files.
    #[must_use]
    pub fn describe(&self, error: &StorageError) -> String {
        with_original_paths(&chain(error), &self.path)
    }

    /// Visits a partition's log entries after `index`. If there is a `salvage`, they can have gaps,
    /// repeat, and include entries that were overwritten later.
    ///
    /// # Errors
    /// [`StorageError`] if an entry is unreadable. Some entries may have been visited.
    pub fn entries_after(
        &self,
        partition: PartitionId,
        index: LogIndex,
        scope: WalScope,
        mut visit: impl FnMut(Entry),
    ) -> Result<(), StorageError> {
        let group = GroupId::of_partition(partition);
        let range = keys::log_range(group, index.next(), LogIndex(u64::MAX));
        let decode =
            |key: &[u8], value: &[u8]| codec::decode_entry(group, parse_index(key)?, value);

        if let Some(replica) = self.salvage.as_ref().and_then(|it| it.replicas.get(&partition)) {
            self.visit_salvaged(TAG_ENTRY, &range, |key, value| {
                let (key, suffix) = key.split_at(LOG_KEY_BYTES);
                let is_after_damage = suffix[0] != 0;
                if scope == WalScope::All || !is_after_damage {
                    visit(decode(key, value)?);
                }
                Ok(())
            })?;
            if replica.is_flushed_log_obsolete {
                return Ok(());
            }
        }

        let visited = log::visit_from(Files(&self.db), group, index.next(), |entry| {
            visit(entry);
            Ok(())
        });
        visited.map(drop)
    }

    /// Visits the rows of a partition that were written after damage in the WAL.
    ///
    /// # Errors
    /// [`StorageError`] if the temporary directory is unreadable.
    pub fn later_rows(
        &self,
        partition: PartitionId,
        mut visit: impl FnMut(LaterRow<'_>),
    ) -> Result<(), StorageError> {
        let range = keys::partitions_range(partition, partition);
        self.visit_salvaged(TAG_ROW, &range, |key, value| {
            let (_, generation, key) = keys::parse_data(key).expect("the salvager has parsed it");
            let (applied, rest) = value.split_first_chunk().expect("the salvager has written it");
            let applied = LogIndex(u64::from_le_bytes(*applied));
            let row = rest.strip_prefix(&[u8::from(true)]);
            visit(LaterRow { generation, key, applied, row });
            Ok(())
        })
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

    /// Visits the rows of a generation in key order, from the key `from` until `visit` breaks.
    /// Fails at the first unreadable row.
    pub fn rows<B>(
        &self,
        partition: PartitionId,
        generation: Generation,
        from: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<B>,
    ) -> Result<ControlFlow<B>, StorageError> {
        let from = keys::data(partition, generation, from);
        let range = KeyRange { from, ..keys::data_range(partition, generation) };
        let mut rows = scan_range(&self.db, Family::Data, range);
        while let Some((key, row)) = rows.item() {
            if let ControlFlow::Break(reason) = visit(&key[DATA_PREFIX_BYTES..], row) {
                return Ok(ControlFlow::Break(reason));
            }
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading a partition"))?;
        Ok(ControlFlow::Continue(()))
    }

    /// Reads the first page of a range of a replica's rows, around any unreadable parts. No row may
    /// have changed after `applied`.
    pub fn readable_rows(
        &self,
        partition: PartitionId,
        record: &ReplicaRecord,
        applied: LogIndex,
        query: &RowQuery,
    ) -> Result<Page, ReadRowsError> {
        let files = Files(&self.db);
        let mut ages = Ages::load(files)?;
        if self.has_unknown_losses || self.salvage.as_ref().is_some_and(|it| it.has_holes) {
            ages.distrust_rewrite_record();
        }

        let reader = RowReader {
            files,
            snapshot: &self.db.snapshot(),
            partition,
            record,
            applied,
            ages: &ages,
            may_need: &|file| file.family == Family::Data,
            on_damage: &|_| {},
        };
        Ok(reader.read(query)?)
    }

    /// Visits the keys of a generation that are outside unreadable blocks. Their values may be
    /// unreadable. If there is such a block, returns the last key before it.
    ///
    /// # Errors
    /// The first error from `visit`.
    pub fn keys<E>(
        &self,
        partition: PartitionId,
        generation: Generation,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let mut last = Vec::new();
        let is_complete = self.scan_keys(partition, generation, |key| {
            key.clone_into(&mut last);
            visit(key)
        })?;
        if is_complete {
            return Ok(None);
        }

        let mut rest = keys::data_range(partition, generation);
        rest.from.extend(last.iter().chain(&[0]));
        for key in self.keys_in_files(&rest) {
            let key = &key[DATA_PREFIX_BYTES..];
            if !matches!(self.row(partition, generation, key), Ok(None)) {
                visit(key)?;
            }
        }
        Ok(Some(last))
    }

    /// Lists the keys of a range file by file, including deleted keys.
    fn keys_in_files(&self, range: &KeyRange) -> BTreeSet<Vec<u8>> {
        let mut found = BTreeSet::new();
        let mut add = |item: TableItem<'_>| {
            match item {
                TableItem::Key(key) if key >= &range.to[..] => return ControlFlow::Break(()),
                TableItem::Key(key) => drop(found.insert(key.to_vec())),
                TableItem::DeletedRange { .. } | TableItem::Unreadable { .. } => {}
            }
            ControlFlow::Continue(())
        };

        // The caller reports that keys are missing.
        let files = Files(&self.db);
        let _ = files.visit_memtables(&range.from, &mut add);
        for table in
            files.live().iter().filter(|it| it.family == Family::Data && it.overlaps(range))
        {
            let _ = files.visit_table(table, &range.from, &mut add);
        }
        found
    }

    /// Visits keys without reading values, so that a damaged blob file does not end the scan. Returns
    /// whether the scan has reached the end.
    #[expect(unsafe_code, reason = "the wrapper cannot iterate without reading values")]
    fn scan_keys<E>(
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

    /// Visits what the [`Salvager`] has kept under a tag. The keys are passed without the tag.
    fn visit_salvaged(
        &self,
        tag: u8,
        range: &KeyRange,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut rows = self.db.raw_iterator_opt(scan_options(tagged(tag, range)));
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            visit(&key[1..], value)?;
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading the salvaged write-ahead log"))
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        family_of(&self.db, family)
    }
}

/// Opens the shadow of the data directory `path` with its WAL replayed. Adds any damage to `losses`.
fn replay(
    path: &Path,
    mut shadow: Shadow,
    losses: &mut Vec<String>,
) -> Result<(DB, Shadow, Option<Salvage>), OpenError> {
    let io = |source| read_error(path, source);
    let mark = synced::try_read(path, synced::WAL).map_err(io)?;
    let synced = mark.map(|mark| mark.position);

    let mut first_hole = None;
    scan(shadow.path(), &shadow.flushed, synced, &mut |event| {
        if let Event::Hole(hole) = event {
            first_hole.get_or_insert(hole.at);
        }
        Ok(())
    })
    .map_err(io)?;

    let mut is_damage_unlocated = false;
    if let Some(Position { log, offset }) = first_hole {
        losses.push(format!("its write-ahead log {log:06}.log is damaged from byte {offset}"));
    } else {
        let prepared = wal::prepare(shadow.path(), synced)
            .and_then(|()| synced::verify_wal(shadow.path(), mark));
        let error = match prepared {
            Ok(()) => match shadow.open(Strictness::AsNode) {
                Ok(db) => return Ok((db, shadow, None)),
                Err(error) if is_inconclusive(error.as_ref()) => {
                    return Err(open_error(path, error));
                }
                Err(error) => error.into_string(),
            },
            Err(WalError::Damage(damage)) => damage.to_string(),
            Err(WalError::Io(error)) => return Err(io(error)),
        };
        is_damage_unlocated = !error.contains(".sst") && !error.contains(".blob");
        losses.push(with_original_paths(&error, path));
        shadow = Shadow::create(path, &mut Vec::new())?;
    }

    let logs = shadow.move_logs_aside().map_err(io)?;
    let db = shadow.open(Strictness::Tolerant).map_err(|error| open_error(path, error))?;

    let (_, flushed_replicas) = read_meta(&db, path)?;
    let mut salvager = Salvager::new(&db, &shadow.flushed, flushed_replicas);
    let [oldest_log, .., newest_log] = shadow.flushed.first_logs();
    // Damage that only RocksDB has found could be anywhere, so both ends count as lost.
    let assume_hole = |salvager: &mut Salvager<'_>, log| match is_damage_unlocated {
        true => salvager.handle(Event::Hole(Hole::in_files(log, newest_log))).map_err(io),
        false => Ok(()),
    };
    assume_hole(&mut salvager, oldest_log)?;
    scan(&logs, &shadow.flushed, synced, &mut |event| salvager.handle(event)).map_err(io)?;
    assume_hole(&mut salvager, newest_log)?;

    let (_, replicas) = read_meta(&db, path)?;
    let salvage = salvager.finish(&replicas).map_err(io)?;
    fs::remove_dir_all(logs).map_err(io)?;
    Ok((db, shadow, Some(salvage)))
}

fn read_meta(db: &DB, path: &Path) -> Result<(Option<StoppedCluster>, Replicas), OpenError> {
    let invalid = |error| OpenError::from_storage_error(path, error);

    let mut records = BTreeMap::new();
    let mut progress = BTreeMap::new();
    let mut views = Vec::new();
    let mut rows = db.raw_iterator_cf(family_of(db, Family::Meta));
    rows.seek_to_first();
    while let Some((key, value)) = rows.item() {
        match keys::parse_meta(key) {
            Some(MetaKey::View | MetaKey::Cluster | MetaKey::AcceptedView) => {
                let view = decode_cluster(value)
                    .map_err(|error| invalid(StorageError::value(Family::Meta, key, error)))?;
                views.push(view);
            }
            Some(MetaKey::Replica(group)) => {
                records.insert(group, codec::decode::<ReplicaRecord>(key, value).map_err(invalid)?);
            }
            Some(MetaKey::Progress(group)) => {
                progress.insert(group, codec::decode::<Progress>(key, value).map_err(invalid)?);
            }
            Some(_) | None => {}
        }
        rows.next();
    }
    rows.status().map_err(StorageError::engine("reading the node's state")).map_err(invalid)?;

    let cluster = views.into_iter().max_by_key(|view| view.revision);
    let replica = |(group, record): (GroupId, _)| {
        Some((group.partition()?, (record, *progress.get(&group)?)))
    };
    Ok((cluster, records.into_iter().filter_map(replica).collect()))
}

fn scan_range(db: &DB, family: Family, range: KeyRange) -> DBRawIterator<'_> {
    let mut rows = db.raw_iterator_cf_opt(family_of(db, family), scan_options(range));
    rows.seek_to_first();
    rows
}

fn family_of(db: &DB, family: Family) -> &ColumnFamily {
    db.cf_handle(family.name()).expect("opened with every column family")
}

/// Decodes a stored cluster state. If it uses another hash, only its leading fields are decoded;
/// such clusters had no recoveries.
fn decode_cluster(bytes: &[u8]) -> Result<StoppedCluster, DecodeError> {
    match kvcore::codec::decode::<ClusterState>(bytes) {
        Ok(state) => Ok(StoppedCluster {
            id: state.cluster,
            bits: state.ring.partition_bits(),
            has_current_hash: true,
            recoveries: state.recoveries.clone(),
            revision: state.revision,
            state: Some(Box::new(state)),
        }),
        Err(DecodeError::Ring(_)) => {
            let (id, revision, ring): (_, _, Bytes) = kvcore::codec::decode_prefix(bytes)?;
            let bits = RingSnapshot::partition_bits_of(&ring).map_err(DecodeError::Ring)?;
            Ok(StoppedCluster {
                id,
                bits,
                has_current_hash: false,
                recoveries: Vec::new(),
                state: None,
                revision,
            })
        }
        Err(error) => Err(error),
    }
}

fn open_error(path: &Path, source: rocksdb::Error) -> OpenError {
    let path = path.to_owned();
    match is_inconclusive(source.as_ref()) {
        true => OpenError::Unavailable { path, source },
        false => OpenError::Damaged { path, source: Damage::Engine(source) },
    }
}

fn read_error(path: &Path, source: io::Error) -> OpenError {
    OpenError::Io { what: "reading data directory", path: path.to_owned(), source }
}
