//! The file of this process's lock, and whether it has been held without a gap.

use bytes::Bytes;
use kvapi::moment::{RemoteClock, now_ms};

use super::info::{EXPIRY_MS, LockInfo, LockKind};
use crate::error::TargetFault;
use crate::{Error, Target};

/// Earlier releases expire a lock by the time in its contents, so that time must be about right.
const CLOCK_ERROR_MS_MAX: u64 = 60_000;
/// A lock counts as lost well before others see it expire, so that the step after a check can finish.
const GAP_MS_MAX: u64 = EXPIRY_MS * 2 / 3;

#[derive(Debug)]
pub(super) struct LockFile {
    target: Target,
    path: String,
    info: LockInfo,
    /// The target's clock, once the file has been written.
    clock: RemoteClock,
    state: State,
    has_freed_reserve: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent,
    /// With the file's last known modification time.
    Held {
        modified_ms: u64,
    },
    /// The file may exist, but another process may have missed it or seen it expire.
    Lost,
}

impl LockFile {
    pub fn new(target: Target, path: String, work: LockKind) -> Self {
        Self {
            target,
            path,
            info: LockInfo::new(work, 0),
            clock: RemoteClock::at(now_ms()),
            state: State::Absent,
            has_freed_reserve: false,
        }
    }

    /// Writes the file as a new lock. Returns the target's clock.
    pub async fn begin(&mut self, backup: Option<String>) -> Result<RemoteClock, Error> {
        self.state = State::Lost;
        self.info = LockInfo { backup, ..LockInfo::new(self.info.work, self.clock.now_ms()) };

        // The first write reveals the target's clock.
        let mut modified_ms = self.store().await?;
        if modified_ms.is_none_or(|time| time.abs_diff(self.info.seen_ms) >= CLOCK_ERROR_MS_MAX) {
            self.info.began_ms = self.clock.now_ms();
            modified_ms = self.store().await?;
        }

        let Some(modified_ms) = modified_ms else {
            return Err(Error::other(format!(
                "{}/{} has vanished after it was written",
                self.target, self.path
            )));
        };
        self.state = State::Held { modified_ms };
        Ok(self.clock)
    }

    pub async fn announce(&mut self, deleting: Vec<String>) -> Result<(), Error> {
        self.info.deleting = deleting;
        self.renew().await
    }

    /// Renews the lock. A lost lock is written again, so that it protects what is left, but stays lost.
    pub async fn keep_alive(&mut self) -> Result<(), Error> {
        if self.state == State::Absent {
            return Ok(());
        }

        let renewed = self.renew().await;
        if self.state == State::Lost { Ok(()) } else { renewed }
    }

    /// Returns whether the lock is still held.
    pub async fn check(&mut self) -> Result<bool, Error> {
        let State::Held { modified_ms: last_ms } = self.state else { return Ok(false) };

        let found_ms = self.target.modified_ms(&self.path).await?;
        let gap_ms =
            |modified_ms: u64| self.clock.now_ms().max(modified_ms).saturating_sub(last_ms);

        self.state = match found_ms {
            Some(modified_ms) if gap_ms(modified_ms) < GAP_MS_MAX => State::Held { modified_ms },
            Some(_) | None => State::Lost,
        };
        Ok(self.state != State::Lost)
    }

    /// Deletes the file. Fails only if a held lock remains.
    pub async fn delete(&mut self) -> Result<(), Error> {
        let state = std::mem::replace(&mut self.state, State::Absent);
        if state == State::Absent {
            return Ok(());
        }

        let deleted = self.target.delete(&self.path).await;
        if self.has_freed_reserve
            && let Some(directory) = self.target.as_directory()
        {
            directory.fill_reserve().await;
        }
        if state == State::Lost { Ok(()) } else { deleted }
    }

    async fn renew(&mut self) -> Result<(), Error> {
        self.check().await?;
        self.store().await.map(drop)
    }

    /// Returns the new modification time.
    async fn store(&mut self) -> Result<Option<u64>, Error> {
        self.info.seen_ms = self.clock.now_ms();
        let json = serde_json::to_vec(&self.info).expect("a lock has only strings and numbers");
        self.write(json.into()).await?;

        let modified_ms = self.target.modified_ms(&self.path).await?;
        self.clock = modified_ms.map_or(self.clock, RemoteClock::at);
        Ok(modified_ms)
    }

    /// Prunes and readers must work on a full disk, so they may use the directory's reserve.
    async fn write(&mut self, json: Bytes) -> Result<(), Error> {
        let Err(error) = self.target.write(&self.path, json.clone()).await else { return Ok(()) };

        let may_use_reserve =
            error.target_fault == Some(TargetFault::Full) && self.info.work != LockKind::Create;
        let Some(directory) = self.target.as_directory().filter(|_| may_use_reserve) else {
            return Err(error);
        };

        directory.free_reserve().await?;
        self.has_freed_reserve = true;
        self.target.write(&self.path, json).await
    }
}
