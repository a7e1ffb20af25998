//! Lock files in a target. A backup reuses earlier chunks, so no prune may run at the same time.
//!
//! A process writes its lock first and then lists the others, so of two processes that start
//! together, at least one sees the other. A process renews its lock periodically, and deletes
//! expired locks when it starts. A backup checks that it still holds its lock after it has written
//! the manifest; a prune checks before it deletes each chunk.

use std::sync::Arc;
use std::time::Duration;

use kvapi::moment::{now_ms, utc};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::target::Target;
use crate::{Error, Observer};

const LOCKS: &str = "running";
/// How often a lock is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// A process that has not renewed its lock for so long is dead, even if the clocks of two machines differ.
const EXPIRY_MS: u64 = 15 * 60 * 1000;

/// What is done in a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    /// A backup is made.
    Create,
    /// Chunks are deleted.
    Prune,
}

/// The content of a lock file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockInfo {
    /// What is done.
    pub work: Work,
    /// Since when, in unix milliseconds.
    pub began_ms: u64,
    /// When the process was last known to live.
    pub seen_ms: u64,
}

/// A lock that this process holds. It is released by [`Lock::release`]; a process that is killed leaves it.
#[derive(Debug)]
pub struct Lock {
    target: Target,
    path: String,
    renewing: JoinHandle<()>,
}

impl LockInfo {
    /// Whether its process has ended without taking it back.
    fn is_expired(&self) -> bool {
        self.seen_ms + EXPIRY_MS < now_ms()
    }
}

impl Lock {
    /// Begins to work in a target, unless somebody does what excludes it.
    pub async fn acquire(
        target: &Target,
        work: Work,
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
                        // Who deleted it took this process for dead: it must not come back.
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
        // A process that only stood still finds its lock gone.
        delete_expired(target).await?;
        let others = locks(target).await?.into_iter().filter(|(path, _)| *path != lock.path);
        let excluded = others.map(|(_, info)| info).find(|other| {
            // Backups do not disturb each other.
            (work, other.work) != (Work::Create, Work::Create)
        });
        let Some(other) = excluded else { return Ok(lock) };
        lock.release().await?;
        let (what, since) = (other.work.describe(), utc(other.began_ms));
        let message = format!("{what} in {target} since {since}; nothing was changed");
        let hint = "wait for it to finish; the lock of a killed process expires after 15 minutes";
        Err(Error::conflict(message).with_hint(hint))
    }

    /// Whether nobody has taken this process for dead.
    pub async fn is_valid(&self) -> Result<bool, Error> {
        Ok(self.target.read(&self.path).await?.is_some())
    }

    /// Ends the work.
    pub async fn release(self) -> Result<(), Error> {
        self.renewing.abort();
        // So that it does not write the lock again.
        let _ = self.renewing.await;
        self.target.delete(&self.path).await
    }
}

impl Work {
    /// What is under way.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Create => "a backup has been running",
            Self::Prune => "a prune has been running",
        }
    }
}

/// Takes back the locks of processes that ended without doing so.
async fn delete_expired(target: &Target) -> Result<(), Error> {
    for (path, info) in locks(target).await? {
        if info.is_expired() {
            target.delete(&path).await?;
        }
    }
    Ok(())
}

/// The locks of running processes, and of processes that were killed.
pub async fn unfinished(target: &Target) -> Result<Vec<LockInfo>, Error> {
    Ok(locks(target).await?.into_iter().map(|(_, info)| info).collect())
}

/// All locks in a target, with their paths. What cannot be read counts as new.
pub async fn locks(target: &Target) -> Result<Vec<(String, LockInfo)>, Error> {
    let mut locks = Vec::new();
    for file in target.list(LOCKS).await? {
        let path = format!("{LOCKS}/{}", file.name);
        if let Some(bytes) = target.read(&path).await? {
            let unknown = LockInfo { work: Work::Create, began_ms: now_ms(), seen_ms: now_ms() };
            locks.push((path, serde_json::from_slice(&bytes).unwrap_or(unknown)));
        }
    }
    Ok(locks)
}

async fn write(target: &Target, path: &str, work: Work, began_ms: u64) -> Result<(), Error> {
    let info = LockInfo { work, began_ms, seen_ms: now_ms() };
    let json = serde_json::to_vec(&info).expect("it has only strings and numbers");
    target.write(path, json.into()).await
}
