//! Lock files in a target. A backup reuses earlier chunks, so no prune may run at the same time.
//!
//! A process writes its lock first and then lists the other locks, so of two processes that start together, at least one
//! sees the other. A prune then withdraws its lock, while a backup keeps its lock and waits.
//!
//! A lock expires if it is not renewed. Only modification times are compared, so only the target's clock matters. A backup
//! checks its lock after it has written the manifest; a prune checks before each batch of deletions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::layout::{after_time, is_hex};
use bytes::Bytes;
use kvapi::moment::{RemoteClock, now_ms, utc};
use retry::Backoff;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::error::TargetFault;
use crate::target::Target;
use crate::{Error, Observer};

const LOCKS: &str = "running";
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
const EXPIRY_MS: u64 = 15 * 60 * 1000;
/// Earlier releases expire a lock by the time in its contents, so that time must be about right.
const CLOCK_ERROR_MS_MAX: u64 = 60_000;
/// A target that hangs must not keep an interrupted command from exiting.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
pub const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));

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

#[derive(Debug)]
struct LockFile {
    target: Target,
    path: String,
    info: LockInfo,
    /// The target's clock, once the file has been written.
    clock: RemoteClock,
    may_exist: bool,
    has_freed_reserve: bool,
    /// The file's last known modification time. `None` once another process may have seen the lock expire.
    valid_ms: Option<u64>,
}

impl Lock {
    /// Prepares a lock, without writing it.
    pub fn new(target: &Target, work: LockKind, observer: &Arc<dyn Observer>) -> Self {
        let path = format!(
            "{LOCKS}/{}-{:08x}",
            utc(now_ms()).replace(['-', ':'], ""),
            rand::random::<u32>()
        );
        let file = Arc::new(Mutex::new(LockFile {
            target: target.clone(),
            path: path.clone(),
            info: LockInfo::new(work, 0),
            clock: RemoteClock::at(now_ms()),
            may_exist: false,
            has_freed_reserve: false,
            valid_ms: None,
        }));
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
        let (started, mut backoff) = (Instant::now(), POLL_BACKOFF);
        let (mut clock, mut is_written) = (self.write(None).await?, true);
        loop {
            let Some((path, other)) = self.conflict(clock.now_ms()).await? else {
                if is_written {
                    return Ok(clock);
                }
                (clock, is_written) = (self.write(None).await?, true);
                continue;
            };
            if self.work == LockKind::Prune && std::mem::take(&mut is_written) {
                self.release().await;
            }
            let conflict = format!(
                "{} in {} since {}",
                other.work.describe(),
                self.target,
                utc(other.began_ms)
            );
            if started.elapsed() >= timeout {
                return Err(Error::conflict(format!("{conflict}; nothing was changed")).with_hint(format!(
                    "wait longer with --lock-timeout; if that process was killed, its lock {} expires after 15 minutes", self.target.path(&path)
                )));
            }
            if backoff.failures() == 0 {
                self.observer.note(&format!("waiting: {conflict}"));
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Writes the lock, regardless of other locks. Returns the target's clock.
    pub async fn write(&self, backup: Option<&str>) -> Result<RemoteClock, Error> {
        let backup = backup.map(str::to_owned);
        self.with_file(|mut file| async move { file.begin(backup).await }).await
    }

    /// Tells readers which backups are about to be deleted.
    pub async fn announce(&self, deleting: Vec<String>) -> Result<(), Error> {
        self.with_file(|mut file| async move {
            file.info.deleting = deleting;
            file.renew().await
        })
        .await
    }

    /// Returns whether the lock has been held without a gap.
    pub async fn is_valid(&self) -> Result<bool, Error> {
        self.file.lock().await.check().await
    }

    /// Deletes files, unless the lock has been lost.
    pub async fn delete_while_held(&self, paths: Vec<String>) -> Result<(), Error> {
        self.with_file(|mut file| async move {
            match file.check().await? {
                true => file.target.delete_all(paths).await,
                false => Err(Error::conflict("pruning stalled for too long and lost its lock")
                    .with_hint("run the command again")),
            }
        })
        .await
    }

    /// Deletes the lock once no call is in flight. If that fails, the lock expires.
    pub async fn release(&self) {
        let release = self.with_file(|mut file| async move {
            let was_valid = file.valid_ms.take().is_some();
            let paths =
                Vec::from_iter(std::mem::take(&mut file.may_exist).then(|| file.path.clone()));
            let deleted = file.target.delete_all(paths).await;
            if let Some(directory) = file.target.as_directory().filter(|_| file.has_freed_reserve) {
                directory.fill_reserve().await;
            }
            if was_valid { deleted } else { Ok(()) }
        });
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
        tokio::spawn(operation(Arc::clone(&self.file).lock_owned().await)).await?
    }

    /// Returns a conflicting lock. Deletes expired locks, so that their owners notice if they were only stalled.
    async fn conflict(&self, now_ms: u64) -> Result<Option<(String, LockInfo)>, Error> {
        for (path, other) in
            locks(&self.target).await?.into_iter().filter(|(path, _)| *path != self.path)
        {
            let kinds = [self.work, other.work];
            if other.is_expired(now_ms) {
                self.target.delete(&path).await?;
            } else if kinds.contains(&LockKind::Prune) && !kinds.contains(&LockKind::Read) {
                return Ok(Some((path, other)));
            }
        }
        Ok(None)
    }
}

impl LockFile {
    async fn begin(&mut self, backup: Option<String>) -> Result<RemoteClock, Error> {
        (self.info, self.valid_ms) =
            (LockInfo { backup, ..LockInfo::new(self.info.work, 0) }, None);
        for _attempt in 0..2 {
            self.info.began_ms = self.clock.now_ms();
            self.valid_ms = self.store().await?;
            if self.valid_ms.is_some_and(|it| it.abs_diff(self.info.seen_ms) < CLOCK_ERROR_MS_MAX) {
                break;
            }
        }
        let vanished = || {
            Error::other(format!("{}/{} has vanished after it was written", self.target, self.path))
        };
        self.valid_ms.map(|_| self.clock).ok_or_else(vanished)
    }

    /// Returns the new modification time.
    async fn store(&mut self) -> Result<Option<u64>, Error> {
        (self.may_exist, self.info.seen_ms) = (true, self.clock.now_ms());
        let json = Bytes::from(
            serde_json::to_vec(&self.info).expect("a lock has only strings and numbers"),
        );
        if let Err(error) = self.target.write(&self.path, json.clone()).await {
            let may_use_reserve =
                error.target_fault == Some(TargetFault::Full) && self.info.work != LockKind::Create;
            self.target
                .as_directory()
                .filter(|_| may_use_reserve)
                .ok_or(error)?
                .free_reserve()
                .await?;
            self.has_freed_reserve = true;
            self.target.write(&self.path, json).await?;
        }
        let modified_ms = self.target.modified_ms(&self.path).await?;
        self.clock = modified_ms.map_or(self.clock, RemoteClock::at);
        Ok(modified_ms)
    }

    async fn renew(&mut self) -> Result<(), Error> {
        self.check().await?;
        self.store().await.map(drop)
    }

    /// A lock counts as lost well before others see it expire, so that the step after the check can finish.
    async fn check(&mut self) -> Result<bool, Error> {
        let (modified_ms, now_ms) =
            (self.target.modified_ms(&self.path).await?, self.clock.now_ms());
        self.valid_ms = self.valid_ms.and_then(|last| {
            modified_ms.filter(|it| now_ms.max(*it).saturating_sub(last) < EXPIRY_MS * 2 / 3)
        });
        Ok(self.valid_ms.is_some())
    }
}

/// A lost lock is written again, so that it protects what is left. It stays invalid.
async fn keep_renewing(file: Arc<Mutex<LockFile>>, observer: Arc<dyn Observer>) {
    loop {
        sleep(RENEW_INTERVAL).await;
        let mut file = file.lock().await;
        if file.may_exist
            && let Err(error) = file.renew().await
            && file.valid_ms.is_some()
        {
            observer.note(&error.message);
        }
    }
}

impl LockInfo {
    fn new(work: LockKind, began_ms: u64) -> Self {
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
    Ok(locks(target)
        .await?
        .into_iter()
        .map(|(_, info)| info)
        .filter(|it| it.work != LockKind::Read)
        .collect())
}

/// Returns all locks with their paths. A lock that cannot be parsed counts as a backup. A lock that cannot be read may
/// belong to a running prune.
pub async fn locks(target: &Target) -> Result<Vec<(String, LockInfo)>, Error> {
    let mut locks = Vec::new();
    for file in target.list(LOCKS).await? {
        if !after_time(&file.name).is_some_and(|id| is_hex(id, 8)) {
            continue;
        }
        let (path, seen_ms) = (format!("{LOCKS}/{}", file.name), file.modified_ms);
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
