//! Finds the backups in a target and loads their manifests.

use std::sync::Arc;

use backup_format::Manifest;
use backup_format::changes::{Base, PartitionProgress, Point};
use backup_format::layout::{MANIFESTS, cluster_in, manifest_path};
use kvapi::ErrorKind;
use kvapi::moment::{utc, utc_millis};

use crate::Error;
use crate::chain::Chain;
use crate::decisions::order::Stamp;
use crate::health::State;
use crate::target::{Target, TargetFile};
use crate::tasks::run_blocking;

/// The length of the time at the start of a name.
const TIME_CHARACTERS: usize = 16;
/// A larger file without a backup's name is not examined.
const RENAMED_BYTES_MAX: u64 = 256 << 20;

/// A backup whose manifest has been loaded. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Backup {
    pub(crate) target: Target,
    pub name: String,
    pub manifest: Arc<Manifest>,
    /// Set if the backup is continued to a later time.
    pub changes: Option<Arc<RecoveryPoint>>,
}

/// The changes that continue a backup.
#[derive(Debug)]
pub struct RecoveryPoint {
    pub point: Point,
    pub(crate) chain: Chain,
    pub(crate) base: Base,
    pub(crate) progress: Vec<PartitionProgress>,
}

impl Backup {
    pub(crate) async fn open(target: &Target, name: String) -> Result<Self, Error> {
        let manifest = load(target, &name)
            .await?
            .ok_or_else(|| not_found(target, Some(&name)))?
            .map_err(|reason| {
                let message = format!("invalid manifest for backup {name}: {reason}");
                Error::other(message)
                    .with_hint("specify an older backup; `kvctl backup ls` lists them")
            })?;
        Ok(Self { target: target.clone(), name, manifest, changes: None })
    }

    /// Returns the name, followed by ` at TIME` for a recovery point.
    pub fn label(&self) -> String {
        let time = self.changes.as_ref().map(|it| format!(" at {}", utc_millis(it.point.ended_ms)));
        self.name.clone() + &time.unwrap_or_default()
    }

    /// Returns two times. The data has every write that was acknowledged before the first, and none sent after the second.
    pub fn times_ms(&self) -> (u64, u64) {
        self.changes.as_ref().map_or((self.manifest.began_ms, ended_ms(&self.manifest)), |it| {
            (it.point.began_ms, it.point.ended_ms)
        })
    }

    /// Returns whether this state was saved before another state of the same cluster.
    pub fn precedes(&self, other: &Self) -> bool {
        match (&self.changes, &other.changes) {
            (Some(own), Some(other)) => own.point.number < other.point.number,
            _ => self.times_ms() < other.times_ms(),
        }
    }

    /// Returns whether this is a recovery point on another backup than its own base.
    pub(crate) fn has_explicit_base(&self) -> bool {
        let own_base = self.changes.as_ref().and_then(|changes| changes.point.base.as_ref());
        own_base.is_some_and(|base| base.name != self.name)
    }

    pub(crate) fn chain(&self) -> Chain {
        Chain { target: self.target.clone(), cluster: self.manifest.cluster.clone() }
    }

    /// Returns the partitions that may lack acknowledged writes.
    pub fn stale_partitions(&self) -> Vec<u32> {
        self.changes.as_ref().map_or_else(
            || self.manifest.stale_partitions(),
            |it| it.point.stale_partitions.clone(),
        )
    }

    /// Returns the last version of each partition that is not missing.
    pub(crate) fn versions(&self) -> Vec<u64> {
        match &self.changes {
            Some(changes) => changes.progress.iter().map(|it| it.version).collect(),
            None => self.manifest.partitions.iter().map(|it| it.version).collect(),
        }
    }
}

/// Returns a time after which a backup has no writes.
pub fn ended_ms(manifest: &Manifest) -> u64 {
    // A partition's clock stays ahead when the cluster's clock is set back.
    if manifest.has_cluster_time {
        return manifest.ended_ms;
    }

    // The clock of the backup's `kvctl` may have been behind the partitions.
    manifest.partitions.iter().map(|it| it.clock_ms).fold(manifest.ended_ms, u64::max)
}

pub async fn exists(target: &Target, name: &str) -> Result<bool, Error> {
    Ok(target.modified_ms(&manifest_path(name)).await?.is_some())
}

/// Returns the manifest files, oldest first, with the names of their backups.
pub async fn manifests(target: &Target) -> Result<Vec<TargetFile>, Error> {
    let mut found = Vec::new();
    for file in target.list(MANIFESTS).await? {
        let Some(name) = file.name.strip_suffix(".json").map(str::to_owned) else { continue };
        let file = TargetFile { name, ..file };
        let named = cluster_in(&file.name).map(|_| file.name[..TIME_CHARACTERS].to_owned());
        let second = match named {
            Some(second) if second <= second_of(file.modified_ms) => second,
            None if !is_renamed_manifest(target, &file).await? => continue,
            Some(_) | None => second_of(load_time(target, &file).await?),
        };
        found.push((second, 0, file));
    }
    found.sort_by(|one, other| one.0.cmp(&other.0));
    for tied in found.chunk_by_mut(|one, other| one.0 == other.0).filter(|tied| tied.len() > 1) {
        for (_, began_ms, file) in tied.iter_mut() {
            *began_ms = load_time(target, file).await?;
        }
        tied.sort_by_key(|(_, began_ms, file)| (*began_ms, file.name.clone()));
    }
    Ok(found.into_iter().map(|(_, _, file)| file).collect())
}

/// Returns when a backup began, as far as that is plausible. Earlier releases recorded the time of `kvctl`'s machine.
fn plausible_time(manifest: &Manifest, file: &TargetFile) -> u64 {
    if manifest.has_cluster_time {
        manifest.began_ms
    } else {
        manifest.began_ms.min(file.modified_ms)
    }
}

async fn load_time(target: &Target, file: &TargetFile) -> Result<u64, Error> {
    Ok(load(target, &file.name)
        .await?
        .and_then(Result::ok)
        .map_or(file.modified_ms, |it| plausible_time(&it, file)))
}

/// A file that cannot be examined counts as a manifest, so that its chunks are not pruned.
async fn is_renamed_manifest(target: &Target, file: &TargetFile) -> Result<bool, Error> {
    if file.bytes > RENAMED_BYTES_MAX {
        return Ok(true);
    }
    let Ok(bytes) =
        target.try_read(&manifest_path(&file.name)).await?.map(Option::unwrap_or_default)
    else {
        return Ok(true);
    };
    Ok(bytes
        .strip_prefix(b"{\"format\":")
        .and_then(|it| it.get(1..))
        .is_some_and(|it| it.starts_with(b",\"cluster\":")))
}

/// Loads a manifest, or returns `None` if it does not exist. The inner error is an unreadable or invalid manifest.
pub async fn load(
    target: &Target,
    name: &str,
) -> Result<Option<Result<Arc<Manifest>, String>>, Error> {
    let read = target.try_read(&manifest_path(name)).await?.map_err(|it| it.message).transpose();
    let name = name.to_owned();
    let naming = target.naming();
    run_blocking(move || {
        read.map(|bytes| {
            Manifest::decode(&name, &bytes?, naming).map(Arc::new).map_err(|it| it.to_string())
        })
    })
    .await
}

/// Returns whether a backup's name refers to the cluster with this ID.
pub fn is_of_cluster(name: &str, cluster: &str) -> bool {
    cluster_in(name).is_some_and(|it| cluster.starts_with(it))
}

/// Checks that a named backup exists, or returns the name of the newest backup. That needs a backup of `cluster`, or a
/// target with the backups of only one cluster.
pub async fn resolve(
    target: &Target,
    name: Option<&str>,
    cluster: Option<&str>,
) -> Result<String, Error> {
    let mut found = manifests(target).await?;
    found.retain(|file| name.is_none_or(|name| file.name == name));

    let is_own = |file: &TargetFile| cluster.is_some_and(|id| is_of_cluster(&file.name, id));
    if found.iter().any(is_own) {
        found.retain(is_own);
    }

    let newest = found.last().ok_or_else(|| not_found(target, name))?;
    if found.iter().any(|other| cluster_in(&other.name) != cluster_in(&newest.name)) {
        let message =
            format!("{target} contains backups of several clusters: specify a backup name");
        return Err(Error::invalid(message).with_hint(format!(
            "`kvctl backup ls {target}` lists them; add `--at latest` for that cluster's later recovery points"
        )));
    }

    // The cluster's clock may have been wrong.
    let last_written = found.iter().max_by_key(|file| file.modified_ms).unwrap_or(newest);
    if last_written != newest
        && let Some(Ok(one)) = load(target, &last_written.name).await?
        && let Some(Ok(other)) = load(target, &newest.name).await?
        && stamp(&one, last_written).is_newer_than(&stamp(&other, newest))
    {
        return Ok(last_written.name.clone());
    }
    Ok(newest.name.clone())
}

pub fn stamp(manifest: &Manifest, file: &TargetFile) -> Stamp {
    Stamp {
        began_ms: plausible_time(manifest, file),
        written_ms: file.modified_ms,
        versions: manifest.partitions.iter().map(|partition| partition.version).collect(),
    }
}

/// Returns the evidence for a backup whose manifest cannot be read.
pub fn stamp_of_file(file: &TargetFile) -> Stamp {
    Stamp { began_ms: file.modified_ms, written_ms: file.modified_ms, versions: Vec::new() }
}

/// Returns whether the listing alone shows that both clocks put a backup before `stamp`.
pub fn is_listed_before(file: &TargetFile, stamp: &Stamp) -> bool {
    let has_earlier_name =
        cluster_in(&file.name).is_some() && file.name < second_of(stamp.began_ms);
    has_earlier_name && file.modified_ms < stamp.written_ms
}

/// Formats a time like the start of a backup's name.
fn second_of(unix_ms: u64) -> String {
    utc(unix_ms).replace(['-', ':'], "")
}

/// Returns this cluster's newest backup that was complete, or else its newest backup. Falls back to a backup of another
/// cluster, from which this cluster may have been restored.
pub async fn best_backup(target: &Target, cluster: &str) -> Result<Option<Backup>, Error> {
    let (own, others): (Vec<_>, Vec<_>) =
        manifests(target).await?.into_iter().partition(|it| is_of_cluster(&it.name, cluster));
    let mut fallback = None;
    for file in if own.is_empty() { others } else { own }.into_iter().rev() {
        let Some(Ok(manifest)) = load(target, &file.name).await? else { continue };
        let backup = Backup { target: target.clone(), name: file.name, manifest, changes: None };
        if State::if_intact(&backup.manifest) == State::Complete {
            return Ok(Some(backup));
        }
        fallback = fallback.or(Some(backup));
    }
    Ok(fallback)
}

pub fn not_found(target: &Target, name: Option<&str>) -> Error {
    let message = match name {
        Some(name) => format!("backup {name} not found in {target}"),
        None => format!("no backups found in {target}"),
    };
    Error::new(ErrorKind::NotFound, message).with_hint(format!("kvctl backup ls {target}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backups_within_one_second_are_ordered_by_start_time() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path(), None).await.unwrap();
        for began_ms in 0..8 {
            let manifest = Manifest::new("c".to_owned(), began_ms);
            let (name, bytes) = backup_format::layout::name_and_bytes(
                &manifest,
                &kvapi::moment::utc(began_ms),
                target.naming(),
            );
            target.write(&manifest_path(&name), bytes.into()).await.unwrap();
            assert_eq!(resolve(&target, None, None).await.unwrap(), name);
        }
    }
}
