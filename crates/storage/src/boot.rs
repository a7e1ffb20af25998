//! Startup: loads the node's state from the store, and deletes leftover data and snapshot files.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvcore::cluster::{ClusterState, ViewChange};
use kvcore::storage::{Boot, BootReplica, PartialTransfer, Progress, ReplicaRecord};
use kvcore::{Generation, GroupId, LogIndex, ReplicaId, TimeCheckpoint};
use placement::PartitionId;
use raft::eraftpb::Entry;
use rocksdb::{IteratorMode, ReadOptions};

use super::codec;
use super::damage::is_damage;
use super::database::Database;
use super::engine::CheckedLogs;
use super::error::StorageError;
use super::keys::{self, Family, KeyRange, MetaKey};
use super::log;
use super::snapshot::{self, Header};
use super::synced;

#[derive(Default)]
struct Meta {
    records: BTreeMap<GroupId, ReplicaRecord>,
    progress: BTreeMap<GroupId, Progress>,
    tombstones: Vec<(GroupId, ReplicaId)>,
    cluster: Option<Arc<ClusterState>>,
    view: Option<Arc<ClusterState>>,
    election_timeout: Option<Duration>,
    time: Option<TimeCheckpoint>,
}

/// Loads the boot state. Reads everything before sweeping, so that a directory with an invalid
/// value is left unchanged.
pub(super) fn collect(database: &Database) -> Result<Boot, StorageError> {
    let mut meta = read_meta(database)?;
    let current = meta
        .records
        .iter()
        .filter_map(|(group, record)| Some((group.partition()?, record.generation)))
        .collect();
    let Generations { found: generations, unreadable } = generations(database, &current)?;
    let mut boot = Boot {
        replicas: Vec::with_capacity(meta.records.len()),
        tombstones: meta.tombstones,
        cluster: meta.cluster,
        view: meta.view,
        election_timeout: meta.election_timeout,
        partial_transfers: Vec::new(),
        time: meta.time,
    };
    for (group, record) in meta.records {
        let Some(progress) = meta.progress.remove(&group) else {
            return Err(contradiction(group, "the replica has no progress"));
        };
        if boot.tombstones.contains(&(group, record.replica)) {
            return Err(contradiction(
                group,
                "the replica was removed from this node but still has a record",
            ));
        }
        let mut generation_max = record.generation;
        if let Some(partition) = group.partition() {
            let found = generations.get(&partition).and_then(|list| list.last());
            generation_max = generation_max.max(found.copied().unwrap_or_default());
        }
        let tail = read_tail(database, group, &record, &progress)?;
        boot.replicas.push(BootReplica { group, record, progress, tail, generation_max });
    }
    if let Some(&group) = meta.progress.keys().next() {
        return Err(contradiction(group, "a replica has progress but no record"));
    }

    for (partition, list) in generations {
        for generation in list {
            if current.get(&partition) != Some(&generation) {
                tracing::debug!(%partition, %generation, "sweeping data that is not current");
                database.delete_generation(partition, generation)?;
            }
        }
    }
    for range in unreadable {
        tracing::warn!("a block is unreadable: deleting the unused data around it");
        database.delete_data(&range)?;
    }
    for (group, _) in &boot.tombstones {
        if !boot.replicas.iter().any(|replica| replica.group == *group) {
            database.reclaim_log(*group);
        }
    }
    Ok(boot)
}

/// Records in each replica that the store may have lost writes, if a log had no mark. Call it before
/// new marks are written.
pub(super) fn distrust_unmarked_logs(
    database: &Database,
    boot: &mut Boot,
    logs: &CheckedLogs,
) -> Result<(), StorageError> {
    for name in &logs.lost_marks {
        database.report_finding(format!(
            "both copies of {name} were missing or damaged, so acknowledged writes may be lost. \
             Replicas vote once the other replicas have confirmed their logs"
        ));
    }
    if logs.lost_marks.is_empty() {
        return Ok(());
    }

    let meta = database.family(Family::Meta);
    let mut batch = rocksdb::WriteBatch::default();
    for BootReplica { group, record, .. } in &mut boot.replicas {
        record.is_log_in_doubt = true;
        record.needs_comparison |=
            logs.lost_marks.contains(&synced::MANIFEST) && group.partition().is_some();
        batch.put_cf(meta, keys::replica(*group), kvcore::codec::encode(record));
    }
    let written = database.inner.db.write_opt(batch, &database.inner.write);
    written.map_err(StorageError::engine("marking the replicas"))
}

/// Finds the files of incoming snapshots that can be resumed, and deletes all others.
pub(super) fn collect_partial_snapshots(database: &Database, boot: &mut Boot) -> io::Result<()> {
    boot.partial_transfers = collect_partial(database, &boot.replicas)?;
    Ok(())
}

fn replica_of(replicas: &[BootReplica], group: GroupId) -> Option<&BootReplica> {
    replicas.iter().find(|replica| replica.group == group)
}

/// Returns the latest partially received snapshot of each local replica.
fn collect_partial(
    database: &Database,
    replicas: &[BootReplica],
) -> io::Result<Vec<PartialTransfer>> {
    let mut partial: BTreeMap<GroupId, (PathBuf, PartialTransfer)> = BTreeMap::new();
    let mut obsolete = Vec::new();
    for (path, header) in snapshot::list(database.path())? {
        let Some(Header { partition, generation, manifest }) = header else {
            obsolete.push(path);
            continue;
        };

        let group = GroupId::of_partition(partition);
        // A generation that had data in the store was fully received: it is either current or was
        // swept.
        let can_resume =
            replica_of(replicas, group).is_some_and(|replica| generation > replica.generation_max);
        let is_superseded = partial.get(&group).is_some_and(|(_, it)| it.generation > generation);

        if can_resume && !is_superseded {
            let transfer = PartialTransfer { group, generation, manifest };
            if let Some((replaced, _)) = partial.insert(group, (path, transfer)) {
                obsolete.push(replaced);
            }
        } else {
            obsolete.push(path);
        }
    }

    for path in obsolete {
        tracing::debug!(path = %path.display(), "deleting a copy that will not go on");
        snapshot::discard(&path)?;
    }
    Ok(partial.into_values().map(|(_, transfer)| transfer).collect())
}

fn contradiction(group: GroupId, what: &str) -> StorageError {
    StorageError::contradiction(Family::Meta, &keys::replica(group), what.to_owned())
}

fn read_meta(database: &Database) -> Result<Meta, StorageError> {
    let mut meta = Meta::default();
    let iterator =
        database.inner.db.iterator_cf(database.family(Family::Meta), IteratorMode::Start);
    for item in iterator {
        let (key, value) = item.map_err(StorageError::engine("reading the node's state"))?;
        let parsed = keys::parse_meta(&key).ok_or_else(|| {
            StorageError::contradiction(Family::Meta, &key, "the key is unknown".to_owned())
        })?;

        match parsed {
            MetaKey::Identity
            | MetaKey::SnapshotId
            | MetaKey::AcceptedView
            | MetaKey::FirstTaggedBlob
            | MetaKey::FileAges(_)
            | MetaKey::Rewrites => {}
            MetaKey::Cluster => meta.cluster = Some(Arc::new(codec::decode(&key, &value)?)),
            MetaKey::ClusterChange(_) => {
                let change: ViewChange = codec::decode(&key, &value)?;
                let state = meta.cluster.as_mut().map(Arc::make_mut);
                state.and_then(|state| change.apply_to(state)).ok_or_else(|| {
                    let what = "the change does not apply to the stored cluster state".to_owned();
                    StorageError::contradiction(Family::Meta, &key, what)
                })?;
            }
            MetaKey::View => meta.view = Some(Arc::new(codec::decode(&key, &value)?)),
            MetaKey::ElectionTimeout => meta.election_timeout = Some(codec::decode(&key, &value)?),
            MetaKey::Time => meta.time = Some(codec::decode(&key, &value)?),
            MetaKey::Replica(group) => {
                meta.records.insert(group, codec::decode(&key, &value)?);
            }
            MetaKey::Progress(group) => {
                meta.progress.insert(group, codec::decode(&key, &value)?);
            }
            MetaKey::Tombstone(group, replica) => meta.tombstones.push((group, replica)),
        }
    }
    Ok(meta)
}

/// Reads the entries after the applied index. Checks that the log has no gap, which would make
/// raft-rs panic or misbehave.
fn read_tail(
    database: &Database,
    group: GroupId,
    record: &ReplicaRecord,
    progress: &Progress,
) -> Result<Vec<Entry>, StorageError> {
    if progress.commit < progress.applied.index || progress.applied.index < record.truncated.index {
        return Err(contradiction(
            group,
            "truncated, applied and committed index are out of order",
        ));
    }

    let first = progress.applied.index.next();
    let mut tail: Vec<Entry> = Vec::new();
    let mut expected = first;
    let mut term = progress.applied.term.get();
    let bypassed = log::visit_from(database.files(), group, first, |entry| {
        let index = LogIndex(entry.get_index());
        if index != expected || entry.get_term() < term {
            let what = format!(
                "the log continues with index {index}, term {} after index {}, term {term}",
                entry.get_term(),
                expected.get() - 1,
            );
            return Err(StorageError::contradiction(Family::Log, &keys::log(group, index), what));
        }

        term = entry.get_term();
        expected = index.next();
        tail.push(entry);
        Ok(())
    })?;
    if let Some(error) = bypassed {
        database.record_damage(error.as_ref());
    }

    if expected <= progress.commit {
        let what = format!("the log ends before the committed index {}", progress.commit);
        return Err(StorageError::contradiction(Family::Log, &keys::log(group, expected), what));
    }
    Ok(tail)
}

pub(super) fn parse_index(key: &[u8]) -> Result<LogIndex, StorageError> {
    keys::parse_log(key)
        .map(|(_, index)| index)
        .ok_or_else(|| StorageError::contradiction(Family::Log, key, "not a log key".to_owned()))
}

/// The generations that have data in the store.
#[derive(Default)]
pub(super) struct Generations {
    /// In ascending order.
    pub found: BTreeMap<PartitionId, Vec<Generation>>,
    /// Ranges between the current generations' records and system rows that contain a corrupt block.
    unreadable: Vec<KeyRange>,
}

/// Lists the generations that have data, with one seek each. After a corrupt block it resumes at
/// the next current generation; a replica with corrupt data is later rebuilt from a snapshot.
pub(super) fn generations(
    database: &Database,
    current: &BTreeMap<PartitionId, Generation>,
) -> Result<Generations, StorageError> {
    let mut generations = Generations::default();
    let family = database.family(Family::Data);
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let mut iterator = database.inner.db.raw_iterator_cf_opt(family, options);

    let mut from = keys::data_prefix(PartitionId::new(0), Generation(0));
    loop {
        iterator.seek(from);
        let (partition, generation) = match (iterator.key(), iterator.status()) {
            (Some(key), _) => {
                let Some((partition, generation, _)) = keys::parse_data(key) else {
                    let what = "not a record key".to_owned();
                    return Err(StorageError::contradiction(Family::Data, key, what));
                };
                (partition, generation)
            }
            (None, Ok(())) => return Ok(generations),
            (None, Err(error)) if is_damage(error.as_ref()) => {
                database.record_damage(error.as_ref());
                let mut in_use = current.iter().flat_map(|(&partition, &generation)| {
                    [(partition, generation), (partition, generation.system())]
                });
                let next =
                    in_use.find(|&(of, generation)| keys::data_prefix(of, generation) >= from);
                let to = next.map_or(keys::DATA_END, |(partition, generation)| {
                    keys::data_prefix(partition, generation)
                });
                if to > from {
                    generations.unreadable.push(KeyRange { from: from.to_vec(), to: to.to_vec() });
                }
                let Some(next) = next else { return Ok(generations) };
                next
            }
            (None, Err(source)) => return Err(StorageError::engine("listing the data")(source)),
        };

        let found = generations.found.entry(partition).or_default();
        if !found.contains(&generation.without_system()) {
            found.push(generation.without_system());
        }
        from = keys::data_successor(partition, generation);
    }
}
