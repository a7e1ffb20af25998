//! Limits the disk space that a backup keeps from being reclaimed.
//!
//! A read point keeps overwritten values on disk. Compactions need time and space to remove them, so the read point
//! must be dropped well before the disk reaches its reserve.

use std::sync::atomic::{AtomicBool, Ordering};

use kvcore::flow::log_space::DiskHeadroom;
use parking_lot::Mutex;

/// Permits its holders to keep a read point until it is revoked.
#[derive(Debug, Default)]
pub struct SpaceLease {
    /// The first sample, with the most free space of any sample.
    best: Mutex<Option<DiskSample>>,
    is_revoked: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
pub struct DiskSample {
    pub free_bytes: u64,
    pub headroom: DiskHeadroom,
    /// The total size of all writes to the store.
    pub written_bytes: u64,
}

impl SpaceLease {
    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed)
    }

    /// Revokes the lease once writes have used half of the space above the reserve.
    pub(super) fn update(&self, now: DiskSample) {
        let mut best = self.best.lock();
        let best = best.get_or_insert(now);
        let spare = now.headroom.spare_bytes;
        best.free_bytes = best.free_bytes.max(now.free_bytes);
        best.headroom.spare_bytes = best.headroom.spare_bytes.max(spare);
        let is_costly = match best.headroom.spare_bytes {
            // A disk that was low from the start can still be backed up.
            0 => best.free_bytes - now.free_bytes > now.headroom.reserve_bytes / 8,
            // Without writes, the space went to something else, such as a compaction.
            most => spare < most / 2 && now.written_bytes - best.written_bytes >= spare / 4,
        };
        self.is_revoked.fetch_or(is_costly, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_revoked(free_and_written: [(u64, u64); 2]) -> bool {
        let lease = SpaceLease::default();
        for (free_bytes, written_bytes) in free_and_written {
            let headroom =
                DiskHeadroom { spare_bytes: free_bytes.saturating_sub(800), reserve_bytes: 800 };
            lease.update(DiskSample { free_bytes, headroom, written_bytes });
        }
        lease.is_revoked()
    }

    #[test]
    fn a_lease_is_revoked_before_writes_reach_the_reserve() {
        assert_eq!(
            [(1400, 9000), (1200, 600), (1200, 5), (800, 5)].map(|it| is_revoked([(1800, 5), it])),
            [false, true, false, true]
        );
        assert_eq!([650, 550].map(|it| is_revoked([(700, 0), (it, 50)])), [false, true]);
    }
}
