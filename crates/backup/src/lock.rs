//! Lock files in a target. A backup reuses earlier chunks, so no prune may run at the same time.
//!
//! A process writes its lock first and then lists the other locks, so of two processes that start
//! together, at least one sees the other. A process renews its lock periodically, and deletes
//! expired locks when it starts. A backup checks that it still holds its lock after it has written
//! the manifest; a prune checks before each batch of chunk deletions.

use std::sync::Arc;
use std::time::Duration;

use kvapi::moment::{now_ms, utc};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::target::Target;
use crate::{Error, Observer};

const LOCKS: &str = "running";
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// A lock expires if it is not renewed for this long. The value allows for clock skew between
/// machines.
const EXPIRY_MS: u64 = 15 * 60 * 1000;

/// The operation that holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LockKind {
    /// Creating a backup.
    Create,
    /// Deleting backups and chunks.
    Prune,
}

/// The content of a lock file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockInfo {
    pub work: LockKind,
    /// When the lock was acquired, in Unix milliseconds.
    pub began_ms: u64,
    /// When the lock was last renewed, in Unix milliseconds.
    pub seen_ms: u64,
}

/// A lock that this process holds. Release it with [`Lock::release`]. The lock of a killed process
/// remains until it expires.
#[derive(Debug)]
pub struct Lock {
    target: Target,
    path: String,
    renewing: JoinHandle<()>,
}

impl LockInfo {
    /// Returns whether the owner has stopped renewing the lock and is presumed dead.
    fn is_expired(&self) -> bool {
        self.seen_ms.saturating_add(EXPIRY_MS) < now_ms()
    }
}

impl Lock {
    /// Locks a target. Fails if another process holds a conflicting lock.
    pub async fn acquire(
        target: &Target,
        work: LockKind,
        observer: &Arc<dyn Observer>,
    ) -> Result<Self, Error> {
        let began_ms = now_ms();
        let name =
            format!("{}-{:08x}", utc(began_ms).replace(['-', ':'], ""), rand::random::<u32>());
        let path = format!("{LOCKS}/{name}");
        write(target, &path, work, began_ms).await?;
        let renewing = {
            let (target, path, observer) = (target.clone(), path.clone(), Arc::clone(observer));
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(RENEW_INTERVAL).await;
                    let renewed = match target.read(&path).await {
                        // Another process deleted the lock as expired. Never recreate it.
                        Ok(None) => return,
                        Ok(Some(_)) => write(&target, &path, work, began_ms).await,
                        Err(error) => Err(error),
                    };
                    if let Err(error) = renewed {
                        observer.note(&error.message);
                    }
                }
            })
        };
        let lock = Self { target: target.clone(), path, renewing };
        // An owner that was only stalled finds its lock missing at its next check.
        delete_expired(target).await?;
        let others = locks(target).await?.into_iter().filter(|(path, _)| *path != lock.path);
        let conflicting = others.map(|(_, info)| info).find(|other| {
            // Concurrent backups do not conflict.
            (work, other.work) != (LockKind::Create, LockKind::Create)
        });
        let Some(other) = conflicting else { return Ok(lock) };
        lock.release().await?;
        let (what, since) = (other.work.describe(), utc(other.began_ms));
        let message = format!("{what} in {target} since {since}; nothing was changed");
        let hint = "wait for it to finish; the lock of a killed process expires after 15 minutes";
        Err(Error::conflict(message).with_hint(hint))
    }

    /// Returns whether the lock still exists, that is, no other process has deleted it as expired.
    pub async fn is_valid(&self) -> Result<bool, Error> {
        Ok(self.target.read(&self.path).await?.is_some())
    }

    /// Stops renewing the lock and deletes it.
    pub async fn release(self) -> Result<(), Error> {
        self.renewing.abort();
        // Wait for the renewal task, so that it cannot rewrite the lock after the deletion.
        let _ = self.renewing.await;
        self.target.delete(&self.path).await
    }
}

impl LockKind {
    /// Describes the operation for messages.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Create => "a backup has been running",
            Self::Prune => "a prune has been running",
        }
    }
}

async fn delete_expired(target: &Target) -> Result<(), Error> {
    for (path, info) in locks(target).await? {
        if info.is_expired() {
            target.delete(&path).await?;
        }
    }
    Ok(())
}

/// Returns the locks of running processes, and of processes that were killed.
pub async fn unfinished(target: &Target) -> Result<Vec<LockInfo>, Error> {
    Ok(locks(target).await?.into_iter().map(|(_, info)| info).collect())
}

/// Returns all locks in a target, with their paths. A lock that cannot be parsed counts as a
/// backup that was last renewed when the file was written.
pub async fn locks(target: &Target) -> Result<Vec<(String, LockInfo)>, Error> {
    let mut locks = Vec::new();
    for file in target.list(LOCKS).await? {
        let path = format!("{LOCKS}/{}", file.name);
        if let Some(bytes) = target.read(&path).await? {
            let seen_ms = file.modified_ms;
            let unknown = LockInfo { work: LockKind::Create, began_ms: seen_ms, seen_ms };
            locks.push((path, serde_json::from_slice(&bytes).unwrap_or(unknown)));
        }
    }
    Ok(locks)
}

async fn write(target: &Target, path: &str, work: LockKind, began_ms: u64) -> Result<(), Error> {
    let info = LockInfo { work, began_ms, seen_ms: now_ms() };
    let json = serde_json::to_vec(&info).expect("a lock has only strings and numbers");
    target.write(path, json.into()).await
}
