//! Reserves disk space for incoming snapshots, so that together they stay clear of the disk
//! reserve.
//!
//! A returning node installs each snapshot beside the old data of its partition, which is freed
//! afterward. So transfers advance no faster than space is reclaimed, and leave headroom for the
//! compactions that reclaim it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use placement::PartitionId;
use storage::{Database, DiskGuard};

use super::receive::ReceiveError;
use crate::runtime::threads::Threads;

/// Transfers leave an extra 1/16 of the reserve free, for concurrent writes.
const MARGIN_SHARE: u64 = 16;
/// While space is being reclaimed, a new transfer leaves 1/4 of the data's size free for
/// compactions, capped at the size of the reserve. A disk of the recommended size has twice as
/// much.
const COMPACTION_SHARE: u64 = 4;
/// Larger than any disk. Keeps the sum of the claims from overflowing, whatever size a peer
/// announces.
const CLAIM_BYTES_MAX: u64 = 1 << 50;
/// How long a transfer waits for disk space that is being reclaimed. After that, the leader retries
/// it.
const SPACE_TIMEOUT: Duration = Duration::from_secs(30);
const SPACE_POLL: Duration = Duration::from_millis(200);

/// How much of the disk a transfer may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    /// The free space above the reserve.
    Ordinary,
    /// Half of the reserve too, because the transfer replaces damaged data.
    Repair,
}

impl Allowance {
    /// Returns whether `bytes` more can be written. Queries the file system.
    pub(super) fn covers(self, disk: &DiskGuard, bytes: u64) -> io::Result<bool> {
        match self {
            Self::Ordinary => disk.has_space_for(bytes),
            Self::Repair => disk.has_space_for_repair(bytes),
        }
    }
}

/// The disk space that the running transfers still need. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct DiskClaims {
    database: Database,
    disk: Arc<DiskGuard>,
    total: Arc<AtomicU64>,
}

/// The bytes that one transfer has yet to write, released when it is dropped.
#[derive(Debug)]
pub(super) struct Claim {
    claims: DiskClaims,
    allowance: Allowance,
    bytes: u64,
}

/// Whether a claim fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    Now,
    /// The claim may fit once space has been reclaimed, or other transfers have ended.
    Later,
    No,
}

impl DiskClaims {
    pub fn new(database: Database, disk: Arc<DiskGuard>) -> Self {
        Self { database, disk, total: Arc::default() }
    }

    /// Creates an empty claim.
    pub fn claim(&self, allowance: Allowance) -> Claim {
        Claim { claims: self.clone(), allowance, bytes: 0 }
    }

    /// Waits until a snapshot with `bytes` of uncompressed data may start. The snapshot is expected
    /// to take as much space as the old data of its partition. The source can drop a snapshot that
    /// waits here, but not a snapshot that is being read.
    pub async fn admit(
        &self,
        partition: PartitionId,
        bytes: u64,
        allowance: Allowance,
        threads: &Threads,
    ) -> Result<Claim, ReceiveError> {
        let chunk = bytes.min(self.database.settings().snapshot_chunk_bytes as u64);
        let database = self.database.clone();
        let old = threads.run(move || database.partition_bytes_on_disk(partition)).await?;
        let expected = old.clamp(chunk, bytes);
        let deadline = Instant::now() + SPACE_TIMEOUT;
        match self.claim(allowance).wait_until(expected, deadline, threads).await {
            // The new data may compress better. The first chunk gives a better estimate.
            Err(ReceiveError::DiskFull) if expected > chunk => {
                self.claim(allowance).wait_until(chunk, deadline, threads).await
            }
            outcome => outcome,
        }
    }
}

impl Claim {
    /// Resizes the claim. If it does not fit, waits while space is being reclaimed, up to
    /// `SPACE_TIMEOUT`.
    pub async fn wait_for(self, bytes: u64, threads: &Threads) -> Result<Self, ReceiveError> {
        self.wait_until(bytes, Instant::now() + SPACE_TIMEOUT, threads).await
    }

    async fn wait_until(
        mut self,
        bytes: u64,
        deadline: Instant,
        threads: &Threads,
    ) -> Result<Self, ReceiveError> {
        loop {
            let may_wait = Instant::now() < deadline;
            let resize = move || {
                let fit = self.resize(bytes, may_wait);
                (self, fit)
            };
            let fit;
            (self, fit) = threads.run(resize).await?;
            match fit.map_err(ReceiveError::DiskUnknown)? {
                Fit::Now => return Ok(self),
                Fit::Later => tokio::time::sleep(SPACE_POLL).await,
                Fit::No => return Err(ReceiveError::DiskFull),
            }
        }
    }

    /// Resizes the claim, or releases it if it does not fit. Queries the file system, and may flush
    /// the memtables.
    pub fn resize(&mut self, bytes: u64, may_wait: bool) -> io::Result<Fit> {
        let DiskClaims { database, disk, total } = &self.claims;
        let bytes = bytes.min(CLAIM_BYTES_MAX);
        let before = std::mem::replace(&mut self.bytes, bytes);
        let others = total.fetch_add(bytes, Ordering::Relaxed) - before;
        total.fetch_sub(before, Ordering::Relaxed);

        let margin = database.unflushed_bytes() + disk.reserve() / MARGIN_SHARE;
        let is_reclaiming = may_wait && database.is_reclaiming();
        // A running transfer whose estimate has risen a little does not wait for compactions again.
        let is_new = bytes / 2 >= before;
        // A repair leaves the other half of the reserve to compactions.
        let is_ordinary = self.allowance == Allowance::Ordinary;
        let needed = match (bytes > before, is_reclaiming && is_new && is_ordinary) {
            (false, _) => margin,
            (true, false) => margin + others + bytes,
            (true, true) => {
                let compactions = database.data_bytes_on_disk() / COMPACTION_SHARE;
                compactions.min(disk.reserve()) + margin + others + bytes
            }
        };
        if self.allowance.covers(disk, needed)? {
            return Ok(Fit::Now);
        }

        total.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
        // The claim may fit once the other transfers have freed the old data of their partitions.
        let can_improve =
            is_reclaiming || (may_wait && others > 0 && self.allowance.covers(disk, 0)?);
        if can_improve {
            return Ok(Fit::Later);
        }

        // An idle node never flushes, so its WAL and its memtables would also block the next
        // attempt.
        database.free_log_files(disk.reserve() / 8, disk.space()?.available);
        Ok(Fit::No)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claims.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Estimates the disk space for the rest of a snapshot of `total` bytes, assuming that it
/// compresses like the `received` bytes, which took `on_disk`.
pub(super) fn disk_bytes_left(total: u64, received: u64, on_disk: u64) -> u64 {
    let ratio = (on_disk as f64 / received.max(1) as f64).min(1.0);
    (total.saturating_sub(received) as f64 * ratio) as u64
}
