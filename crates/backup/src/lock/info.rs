//! The locks that a target has, whoever holds them.

use backup_format::layout::{after_time, is_hex};
use serde::{Deserialize, Serialize};

use crate::{Error, Target};

pub(super) const LOCKS: &str = "running";
pub(super) const EXPIRY_MS: u64 = 15 * 60 * 1000;

/// The operation that holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LockKind {
    /// Creating a backup.
    Create,
    /// Deleting backups and chunks.
    Prune,
    /// Reading one backup. Earlier releases take this for a running backup, and do not prune.
    Read,
}

/// The content of a lock file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockInfo {
    pub work: LockKind,
    /// When the lock was acquired, in Unix milliseconds.
    pub began_ms: u64,
    /// When the lock was last renewed, in Unix milliseconds.
    pub seen_ms: u64,
    /// The backup that is being read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<String>,
    /// The backups that a prune is about to delete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) deleting: Vec<String>,
    /// Why the file cannot be read.
    #[serde(skip)]
    pub(crate) read_error: Option<String>,
}

impl LockInfo {
    pub(super) fn new(work: LockKind, began_ms: u64) -> Self {
        Self {
            work,
            began_ms,
            seen_ms: began_ms,
            backup: None,
            deleting: Vec::new(),
            read_error: None,
        }
    }

    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.seen_ms) > EXPIRY_MS
    }
}

impl LockKind {
    pub(super) fn conflicts_with(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Prune, Self::Prune | Self::Create) | (Self::Create, Self::Prune)
        )
    }

    /// Describes the operation for messages.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Create => "a backup has been running",
            Self::Prune => "a prune has been running",
            Self::Read => "a backup has been in use",
        }
    }
}

/// Returns the locks of backups and prunes that are running, or were killed.
pub async fn unfinished(target: &Target) -> Result<Vec<LockInfo>, Error> {
    let all = locks(target).await?.into_iter().map(|(_, lock)| lock);
    Ok(all.filter(|lock| lock.work != LockKind::Read).collect())
}

/// Returns all locks with their paths. A lock that cannot be parsed counts as a backup. A lock that cannot be read may
/// belong to a running prune.
pub async fn locks(target: &Target) -> Result<Vec<(String, LockInfo)>, Error> {
    let mut locks = Vec::new();
    for file in target.list(LOCKS).await? {
        if !after_time(&file.name).is_some_and(|id| is_hex(id, 8)) {
            continue;
        }

        let path = format!("{LOCKS}/{}", file.name);
        let seen_ms = file.modified_ms;
        let unknown = |work| LockInfo::new(work, seen_ms);

        let info = match target.try_read(&path).await? {
            Ok(Some(json)) => serde_json::from_slice(&json).unwrap_or(unknown(LockKind::Create)),
            Ok(None) => continue,
            Err(error) => LockInfo { read_error: Some(error.message), ..unknown(LockKind::Prune) },
        };
        locks.push((path, LockInfo { seen_ms, ..info }));
    }
    Ok(locks)
}
