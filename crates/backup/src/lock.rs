//! Lock files in a target. A backup reuses earlier chunks, so no prune may run at the same time.
//!
//! A process writes its lock first and then lists the other locks, so of two processes that start together, at least one
//! sees the other. A prune then withdraws its lock, while a backup keeps its lock and waits.
//!
//! A lock expires if it is not renewed. Only modification times are compared, so only the target's clock matters. A backup
//! checks its lock after it has written the manifest; a prune checks before each batch of deletions.

mod file;
mod info;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvapi::moment::{RemoteClock, now_ms, utc};
use retry::Backoff;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::file::LockFile;
use self::info::LOCKS;
pub use self::info::{LockInfo, LockKind, locks, unfinished};
use crate::target::Target;
use crate::{Error, Observer};

const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// A target that hangs must not keep an interrupted command from exiting.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
pub const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));

/// This process's lock. Any call may be cancelled, provided that [`Lock::release`] follows.
#[derive(Debug)]
pub struct Lock {
    target: Target,
    path: String,
    work: LockKind,
    observer: Arc<dyn Observer>,
    file: Arc<Mutex<LockFile>>,
    _renewing: JoinSet<()>,
}

impl Lock {
    /// Prepares a lock, without writing it.
    pub fn new(target: &Target, work: LockKind, observer: &Arc<dyn Observer>) -> Self {
        let time = utc(now_ms()).replace(['-', ':'], "");
        let path = format!("{LOCKS}/{time}-{:08x}", rand::random::<u32>());
        let file = Arc::new(Mutex::new(LockFile::new(target.clone(), path.clone(), work)));

        let mut renewing = JoinSet::new();
        renewing.spawn(keep_renewing(Arc::clone(&file), Arc::clone(observer)));

        Self {
            target: target.clone(),
            path,
            work,
            observer: Arc::clone(observer),
            file,
            _renewing: renewing,
        }
    }

    /// Writes the lock, and waits until no other lock conflicts with it. Returns the target's clock.
    pub async fn acquire(&self, timeout: Duration) -> Result<RemoteClock, Error> {
        let started = Instant::now();
        let mut backoff = POLL_BACKOFF;

        loop {
            let clock = self.write(None).await?;
            let mut is_withdrawn = false;

            while let Some((path, other)) = self.conflict(clock.now_ms()).await? {
                if self.work == LockKind::Prune && !is_withdrawn {
                    self.release().await;
                    is_withdrawn = true;
                }

                let conflict = format!(
                    "{} in {} since {}",
                    other.work.describe(),
                    self.target,
                    utc(other.began_ms)
                );
                if started.elapsed() >= timeout {
                    return Err(timed_out(&conflict, &self.target.path(&path)));
                }

                if backoff.failures() == 0 {
                    self.observer.note(&format!("waiting: {conflict}"));
                }
                sleep(backoff.next_delay()).await;
            }

            // Only a listing that follows the write proves that there is no conflict.
            if !is_withdrawn {
                return Ok(clock);
            }
        }
    }

    /// Writes the lock, regardless of other locks. Returns the target's clock.
    pub async fn write(&self, backup: Option<&str>) -> Result<RemoteClock, Error> {
        let backup = backup.map(str::to_owned);
        self.with_file(|mut file| async move { file.begin(backup).await }).await
    }

    /// Tells readers which backups are about to be deleted.
    pub async fn announce(&self, deleting: Vec<String>) -> Result<(), Error> {
        self.with_file(|mut file| async move { file.announce(deleting).await }).await
    }

    /// Returns whether the lock has been held without a gap.
    pub async fn is_valid(&self) -> Result<bool, Error> {
        self.file.lock().await.check().await
    }

    /// Deletes files, unless the lock has been lost.
    pub async fn delete_while_held(&self, paths: Vec<String>) -> Result<(), Error> {
        let target = self.target.clone();
        self.with_file(|mut file| async move {
            if !file.check().await? {
                let error = Error::conflict("pruning stalled for too long and lost its lock");
                return Err(error.with_hint("run the command again"));
            }
            target.delete_all(paths).await
        })
        .await
    }

    /// Deletes the lock once no call is in flight. If that fails, the lock expires.
    pub async fn release(&self) {
        let release = self.with_file(|mut file| async move { file.delete().await });
        let released = timeout(RELEASE_TIMEOUT, release)
            .await
            .unwrap_or_else(|_| Err(Error::other("the target does not respond")));

        if let Err(error) = released {
            self.observer
                .note(&format!("the lock {} remains for up to 15 minutes: {error}", self.path));
        }
    }

    /// Runs an operation to its end, even if the caller is cancelled.
    async fn with_file<T: Send + 'static, F>(
        &self,
        operation: impl FnOnce(OwnedMutexGuard<LockFile>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let file = Arc::clone(&self.file).lock_owned().await;
        tokio::spawn(operation(file)).await?
    }

    /// Returns a conflicting lock. Deletes expired locks, so that their owners notice if they were only stalled.
    async fn conflict(&self, now_ms: u64) -> Result<Option<(String, LockInfo)>, Error> {
        let mut others = locks(&self.target).await?;
        others.retain(|(path, _)| *path != self.path);

        for (path, other) in others {
            if other.is_expired(now_ms) {
                self.target.delete(&path).await?;
            } else if self.work.conflicts_with(other.work) {
                return Ok(Some((path, other)));
            }
        }
        Ok(None)
    }
}

async fn keep_renewing(file: Arc<Mutex<LockFile>>, observer: Arc<dyn Observer>) {
    loop {
        sleep(RENEW_INTERVAL).await;

        let renewed = file.lock().await.keep_alive().await;
        if let Err(error) = renewed {
            observer.note(&error.message);
        }
    }
}

fn timed_out(conflict: &str, path: &str) -> Error {
    Error::conflict(format!("{conflict}; nothing was changed")).with_hint(format!(
        "wait longer with --lock-timeout; if that process was killed, its lock {path} expires after 15 minutes"
    ))
}
