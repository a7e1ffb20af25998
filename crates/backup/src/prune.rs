//! Deletes old backups, and the chunks that no remaining backup references.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use backup_format::ChunkId;
use backup_format::layout::{chunk_path, manifest_path};
use backup_format::retention::Retention;
use futures_util::future::join_all;
use serde::Serialize;

use super::catalog::{Chunks, load, names};
use super::lock::{Lock, LockKind};
use super::target::Target;
use crate::{Error, Observer};

/// Number of chunks that are deleted concurrently.
const DELETES_MAX: usize = 16;

/// What a prune deleted, or would delete in a dry run.
#[derive(Debug, Default, Serialize)]
pub struct Pruned {
    /// Names of the retained backups.
    pub kept: Vec<String>,
    /// Names of the deleted backups.
    pub deleted: Vec<String>,
    /// Number of chunks that no retained backup references.
    pub chunks: u64,
    /// Total size of those chunks.
    pub bytes: u64,
}

/// A backup and the chunks that it references.
struct Candidate {
    name: String,
    created_at_ms: u64,
    chunks: Vec<ChunkId>,
    is_complete: bool,
}

/// Applies the retention policy to each cluster's backups, and deletes unreferenced chunks. A dry
/// run only reports what would be deleted.
pub async fn prune(
    target: &Target,
    retention: Retention,
    is_dry_run: bool,
    observer: &Arc<dyn Observer>,
) -> Result<Pruned, Error> {
    if is_dry_run {
        return sweep(target, retention, None).await;
    }
    target.free_reserve().await?;
    let lock = Lock::acquire(target, LockKind::Prune, observer).await?;
    let pruned = sweep(target, retention, Some(&lock)).await;
    lock.release().await?;
    pruned
}

/// Finds and deletes the backups and chunks that are not retained. Without a lock, this is a dry
/// run.
async fn sweep(
    target: &Target,
    retention: Retention,
    lock: Option<&Lock>,
) -> Result<Pruned, Error> {
    if lock.is_some() {
        target.delete_unfinished().await?;
        crate::create::job::files::delete_old(target).await?;
    }
    let stored = Chunks::of(target).await?;
    let mut by_cluster: BTreeMap<String, Vec<Candidate>> = BTreeMap::new();
    for name in names(target).await? {
        let manifest = load(target, &name).await?.map_err(|reason| {
            // The backup's chunks are unknown, so no chunk is safe to delete.
            let message = format!("cannot read the manifest of backup {name}: {reason}");
            let hint =
                format!("delete {target}/{} if you do not need this backup", manifest_path(&name));
            Error::other(message).with_hint(hint)
        })?;
        let chunks = manifest.ranges.iter().flat_map(|range| &range.chunks);
        let chunks = chunks.map(|chunk| chunk.id).collect();
        let is_complete = stored.missing(&manifest) == 0 && manifest.missing_partitions.is_empty();
        let backup = Candidate { name, created_at_ms: manifest.began_ms, chunks, is_complete };
        by_cluster.entry(manifest.cluster).or_default().push(backup);
    }
    let (mut pruned, mut needed) = (Pruned::default(), BTreeSet::new());
    for backups in by_cluster.into_values() {
        // A backup that lacks chunks or partitions never displaces a complete one.
        let mut kept = retained(retention, backups.iter().collect());
        kept.extend(retained(retention, backups.iter().filter(|it| it.is_complete).collect()));
        for Candidate { name, chunks, .. } in backups {
            if kept.contains(&name) {
                needed.extend(chunks);
                pruned.kept.push(name);
            } else {
                pruned.deleted.push(name);
            }
        }
    }
    if lock.is_some() {
        // Delete the manifests first, so that no backup is left without its chunks.
        for name in &pruned.deleted {
            target.delete(&manifest_path(name)).await?;
        }
    }
    let mut unneeded = Vec::new();
    for (name, bytes) in stored.0 {
        let Ok(id) = name.parse() else { continue };
        if needed.contains(&id) {
            continue;
        }
        pruned.chunks += 1;
        pruned.bytes += bytes;
        unneeded.push(id);
    }
    let Some(lock) = lock else { return Ok(pruned) };
    for ids in unneeded.chunks(DELETES_MAX) {
        if !lock.is_valid().await? {
            let message = "pruning stalled for more than 15 minutes and lost its lock";
            return Err(Error::conflict(message).with_hint("run the command again"));
        }
        let paths: Vec<_> = ids.iter().map(|id| chunk_path(*id)).collect();
        // Wait for all deletions, even after an error, so that none is in flight when the lock is
        // released.
        let deleted = join_all(paths.iter().map(|path| target.delete(path))).await;
        deleted.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(pruned)
}

/// Returns the names of the backups that the policy retains.
fn retained(retention: Retention, backups: Vec<&Candidate>) -> BTreeSet<String> {
    let created_at_ms: Vec<u64> = backups.iter().map(|it| it.created_at_ms).collect();
    retention.kept(&created_at_ms).into_iter().map(|index| backups[index].name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::{LockInfo, locks};
    use kvapi::ErrorKind;

    #[derive(Debug)]
    struct Silent;

    impl Observer for Silent {
        fn note(&self, _: &str) {}

        fn start(&self, _: usize, _: &'static str) -> crate::Counter {
            Box::new(drop)
        }
    }

    #[tokio::test]
    async fn an_unreadable_lock_blocks_a_prune_only_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path()).unwrap();
        let observer: Arc<dyn Observer> = Arc::new(Silent);
        target.write("running/damaged", "{".into()).await.unwrap();
        let blocked = Lock::acquire(&target, LockKind::Prune, &observer).await.unwrap_err();
        assert_eq!(blocked.kind, ErrorKind::Conflict);

        let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
        let file = std::fs::File::open(directory.path().join("running/damaged")).unwrap();
        file.set_modified(an_hour_ago).unwrap();
        Lock::acquire(&target, LockKind::Prune, &observer).await.unwrap();
    }

    #[tokio::test]
    async fn a_prune_that_lost_its_lock_deletes_no_chunks() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path()).unwrap();
        let observer: Arc<dyn Observer> = Arc::new(Silent);
        let pruning = Lock::acquire(&target, LockKind::Prune, &observer).await.unwrap();
        let (path, info) = locks(&target).await.unwrap().remove(0);
        let old = serde_json::to_vec(&LockInfo { seen_ms: 0, ..info }).unwrap();
        target.write(&path, old.into()).await.unwrap();

        let _backup = Lock::acquire(&target, LockKind::Create, &observer).await.unwrap();
        let chunk = backup_format::ChunkFile::pack(&[]);
        target.write(&chunk_path(chunk.id), chunk.bytes).await.unwrap();
        let retention = Retention { last: 1, daily: 0, weekly: 0 };
        let stopped = sweep(&target, retention, Some(&pruning)).await.unwrap_err();
        assert_eq!(stopped.kind, ErrorKind::Conflict);
        assert_eq!(Chunks::of(&target).await.unwrap().0.len(), 1);
    }
}
