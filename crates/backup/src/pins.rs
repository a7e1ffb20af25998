//! Protects single backups from prunes.
//!
//! A prune announces in its lock which backups it will delete, and then lists the pins. A reader writes its pin, and then
//! lists the locks. So either the prune sees the pin, or the reader sees the announcement and waits for the outcome.

use std::collections::BTreeMap;
use std::sync::{Arc, Once, OnceLock};

use backup_format::Manifest;
use bytes::Bytes;
use kvapi::moment::RemoteClock;
use serde::Serialize;

use crate::catalog::{self, Backup};
use crate::health::State;
use crate::lock::{Lock, LockInfo, LockKind, POLL_BACKOFF, locks};
use crate::target::{Target, TargetFile};
use crate::{Error, Observer};

/// The directory of empty files named `BACKUP`, or `BACKUP.restore-CLUSTER`.
const KEPT: &str = "kept";
const RESTORE_INFIX: &str = ".restore-";
/// A pin of `BACKUP.changes` protects all change files of that backup's cluster.
const CHANGES_SUFFIX: &str = ".changes";
/// How long after its last start an interrupted restore protects its backup.
const RESUME_WINDOW_MS: u64 = 7 * 24 * 3600 * 1000;

/// Why a prune keeps a backup regardless of its age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protection {
    /// Retained recovery points build on it.
    Base,
    UnfinishedRestore,
    /// An operator has run `backup keep`.
    Kept,
    InUse,
}

/// Pins the backup that it has opened last. Call [`Reader::close`] at the end, also after a cancellation.
#[derive(Debug)]
pub struct Reader {
    pub(crate) target: Target,
    pub(crate) observer: Arc<dyn Observer>,
    lock: Lock,
    changes_lock: Lock,
    clock: OnceLock<RemoteClock>,
    warning: Once,
}

impl Reader {
    pub fn new(target: &Target, observer: &Arc<dyn Observer>) -> Self {
        let lock = Lock::new(target, LockKind::Read, observer);
        Self {
            target: target.clone(),
            observer: Arc::clone(observer),
            lock,
            changes_lock: Lock::new(target, LockKind::Read, observer),
            clock: OnceLock::new(),
            warning: Once::new(),
        }
    }

    /// Returns the name of the backup that [`Reader::open`] would use.
    pub async fn find(&self, name: Option<&str>) -> Result<String, Error> {
        catalog::resolve(&self.target, name, None).await
    }

    /// Opens the backup with this name, or the newest backup. `cluster` chooses among the backups of several clusters.
    pub async fn open(&self, name: Option<&str>, cluster: Option<&str>) -> Result<Backup, Error> {
        let found = catalog::resolve(&self.target, name, cluster).await?;
        self.pin(&found).await?;
        let backup = Backup::open(&self.target, found).await?;
        if name.is_none()
            && State::if_intact(&backup.manifest) != State::Complete
            && let Some(better) = catalog::best_backup(&self.target, &backup.manifest.cluster)
                .await?
                .filter(|it| it.name != backup.name)
        {
            self.observer.note(&format!(
                "warning: the newest complete backup is {}; name it to use it instead",
                better.name
            ));
        }
        Ok(backup)
    }

    /// If the backup exists afterward, it is safe from prunes.
    pub(crate) async fn pin(&self, name: &str) -> Result<(), Error> {
        let (clock, mut backoff) = match self.lock.write(Some(name)).await {
            Ok(clock) => (self.clock.get_or_init(|| clock), POLL_BACKOFF),
            Err(error) => {
                let warning = format!(
                    "warning: the backup cannot be pinned, so do not prune while it is read: {error}"
                );
                self.warning.call_once(|| self.observer.note(&warning));
                return Ok(());
            }
        };
        let is_deleting = |lock: &LockInfo| {
            !lock.is_expired(clock.now_ms()) && lock.deleting.iter().any(|it| it == name)
        };
        while let Some((path, _)) =
            locks(&self.target).await?.into_iter().find(|(_, it)| is_deleting(it))
            && catalog::exists(&self.target, name).await?
        {
            if backoff.failures() == 0 {
                self.observer.note(&format!("waiting: a prune may delete {name}; if that prune was killed, delete its lock {}", self.target.path(&path)));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    /// Protects the change files after a backup, including those that build on later backups.
    pub(crate) async fn pin_changes(&self, backup: &str) {
        // Pinning the backup has already warned of a read-only target.
        let _ = self.changes_lock.write(Some(&format!("{backup}{CHANGES_SUFFIX}"))).await;
    }

    /// Returns the target's time, unless the target is read-only.
    pub(crate) fn now_ms(&self) -> Option<u64> {
        self.clock.get().map(|it| it.now_ms())
    }

    /// Reads the target's clock, unless the target is read-only. Call this before a backup is opened.
    pub async fn read_clock(&self) -> Option<RemoteClock> {
        self.lock.write(None).await.ok()
    }

    pub async fn close(&self) {
        tokio::join!(self.lock.release(), self.changes_lock.release());
    }
}

impl Protection {
    /// Describes the reason for messages.
    pub fn describe(self) -> &'static str {
        match self {
            Self::UnfinishedRestore => {
                "its restore is unfinished; `kvctl backup keep --remove` releases it"
            }
            Self::Kept => "it is marked with `kvctl backup keep`",
            Self::Base => "recovery points build on it",
            Self::InUse => "it is being read",
        }
    }
}

/// Protects a backup until [`unkeep`] is called.
pub async fn keep(backup: &Backup) -> Result<(), Error> {
    backup.target.write(&format!("{KEPT}/{}", backup.name), Bytes::new()).await
}

/// Protects the last complete backup before a discard of unreadable keys, which may have their last copy.
/// Call it before `next` is published, because a prune lets that backup displace the earlier ones.
pub(crate) async fn keep_discarded_keys(
    target: &Target,
    next: &Manifest,
    observer: &dyn Observer,
) -> Result<(), Error> {
    let has_discards = next.partitions.iter().any(|point| point.discards > 0);
    if !has_discards || State::if_intact(next) != State::Complete {
        return Ok(());
    }

    let last = catalog::best_backup(target, &next.cluster).await?;
    let Some(last) = last.filter(|it| it.manifest.cluster == next.cluster) else { return Ok(()) };

    let earlier = last.manifest.partitions.iter();
    let earlier: BTreeMap<_, _> = earlier.map(|point| (point.partition, point.discards)).collect();
    let mut points = next.partitions.iter();
    if !points.any(|it| earlier.get(&it.partition).is_some_and(|count| *count < it.discards)) {
        return Ok(());
    }

    keep(&last).await?;
    let name = &last.name;
    observer.note(&format!(
        "warning: unreadable keys were discarded after backup {name}, so `prune` keeps that backup. \
         Restore the keys with `kvctl undo {target} {name} --prefix PREFIX`, then run `kvctl backup \
         keep --remove {target} {name}`"
    ));
    Ok(())
}

/// Ends the protection by [`keep`] and by interrupted restores. Returns whether there was any.
pub async fn unkeep(target: &Target, names: &[String]) -> Result<bool, Error> {
    let is_pin = |file: &TargetFile| {
        let backup = parse(&file.name).0.trim_end_matches(CHANGES_SUFFIX);
        file.bytes == 0 && names.iter().any(|name| name == backup)
    };
    let files = target.list(KEPT).await?.into_iter().filter(is_pin);

    let paths: Vec<_> = files.map(|it| format!("{KEPT}/{}", it.name)).collect();
    let was_kept = !paths.is_empty();
    target.delete_all(paths).await.map(|()| was_kept)
}

/// Returns the paths of the files that protect a backup between the attempts of a restore.
pub fn restore_pins(backup: &Backup, cluster: u128) -> Vec<String> {
    let suffixes = [""].into_iter().chain(backup.has_explicit_base().then_some(CHANGES_SUFFIX));
    suffixes
        .map(|suffix| format!("{KEPT}/{}{suffix}{RESTORE_INFIX}{cluster:032x}", backup.name))
        .collect()
}

/// Returns whether all change files of a cluster are pinned.
pub fn are_changes_pinned(pins: &BTreeMap<String, Protection>, cluster: &str) -> bool {
    let mut backups = pins.keys().filter_map(|name| name.strip_suffix(CHANGES_SUFFIX));
    backups.any(|backup| catalog::is_of_cluster(backup, cluster))
}

/// Returns the names of the backups that an operator keeps.
pub async fn kept(target: &Target) -> Result<Vec<String>, Error> {
    Ok(target
        .list(KEPT)
        .await?
        .into_iter()
        .map(|it| it.name)
        .filter(|it| parse(it).1 == Protection::Kept)
        .collect())
}

/// Returns the protected backups. `now_ms` is the target's time.
pub async fn protected(
    target: &Target,
    now_ms: u64,
) -> Result<BTreeMap<String, Protection>, Error> {
    // The locks come first, because a reader may leave a lasting pin before it deletes its lock.
    let mut protected = BTreeMap::new();
    for (_, lock) in locks(target).await?.into_iter().filter(|(_, it)| !it.is_expired(now_ms)) {
        lock.read_error.map_or(Ok(()), |reason| Err(Error::other(reason)))?;
        protected.extend(lock.backup.map(|name| (name, Protection::InUse)));
    }
    for file in target.list(KEPT).await? {
        let (name, protection) = parse(&file.name);
        if protection == Protection::Kept
            || now_ms.saturating_sub(file.modified_ms) < RESUME_WINDOW_MS
        {
            protected
                .entry(name.to_owned())
                .and_modify(|it| *it = protection.max(*it))
                .or_insert(protection);
        }
    }
    Ok(protected)
}

fn parse(file: &str) -> (&str, Protection) {
    file.split_once(RESTORE_INFIX)
        .map_or((file, Protection::Kept), |(name, _)| (name, Protection::UnfinishedRestore))
}
