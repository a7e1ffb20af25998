//! The conditions that determine how much garbage is tolerated: free space and write rate.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvcore::message::FreeSpace;

use super::Written;
use crate::database::Database;
use crate::guard::DiskGuard;

/// The window over which the write rate is measured.
const PERIOD: Duration = Duration::from_secs(5);
const QUIET_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
const IDLE_ROWS_PER_SECOND: f64 = 200.0;

/// The free space of the store's disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub available: u64,
    /// Bytes that can be written before the node rejects writes.
    pub headroom: u64,
    /// Whether reclaiming space takes precedence over the latency of clients.
    pub is_short: bool,
}

/// The client write load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    /// Few rows and few bytes.
    Idle,
    /// Few bytes.
    Quiet,
    Busy,
}

/// Measures the [`Load`].
#[derive(Debug)]
pub(super) struct LoadMeter {
    since: Instant,
    written: Written,
    load: Load,
}

impl Database {
    /// Returns whether the disk is close to its reserve, in which case space is reclaimed without
    /// delay. Reads a cached value.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.inner.compactions.is_short.load(Ordering::Relaxed)
    }

    /// Returns the free space above the reserve, as last measured.
    pub(crate) fn headroom(&self) -> u64 {
        self.inner.compactions.headroom.load(Ordering::Relaxed)
    }

    /// Whether more free space can be expected soon.
    #[must_use]
    pub fn is_reclaiming(&self) -> bool {
        let is_collecting = self.inner.compactions.is_collecting.load(Ordering::Relaxed);
        is_collecting || self.inner.write_rate.is_reclaiming() || self.has_deleted()
    }

    /// Measures the free space, and adapts the deletion of files and the pace of compactions to it.
    pub(super) fn check_space(&self, disk: &DiskGuard) -> io::Result<Space> {
        let available = disk.space()?.available;
        let headroom =
            available.saturating_sub(disk.reserve().saturating_add(self.unflushed_bytes()));
        let data = self.data_bytes_on_disk();
        // A disk of the recommended size has a headroom of half the data.
        let is_short =
            disk.free_space() != FreeSpace::Enough || headroom < data / 3 + disk.reserve() / 2;
        self.inner.compactions.is_short.store(is_short, Ordering::Relaxed);
        self.inner.compactions.headroom.store(headroom, Ordering::Relaxed);
        self.inner.trash.adjust(is_short);
        Ok(Space { available, headroom, is_short })
    }
}

impl LoadMeter {
    pub fn new(now: Instant) -> Self {
        Self { since: now, written: Written::default(), load: Load::Busy }
    }

    /// Returns the load in the last complete period.
    pub fn load(&self) -> Load {
        self.load
    }

    /// Returns whether a period has ended.
    pub fn update(&mut self, database: &Database, now: Instant) -> bool {
        let elapsed = now - self.since;
        if elapsed < PERIOD {
            return false;
        }
        let written = database.written();
        let rate = |count: u64| count as f64 / elapsed.as_secs_f64();
        self.load = if rate(written.bytes - self.written.bytes) >= QUIET_BYTES_PER_SECOND {
            Load::Busy
        } else if rate(written.rows - self.written.rows) >= IDLE_ROWS_PER_SECOND {
            Load::Quiet
        } else {
            Load::Idle
        };
        self.since = now;
        self.written = written;
        true
    }
}
