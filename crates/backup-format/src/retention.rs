//! The retention policy for backups.

use std::collections::BTreeSet;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Which backups to keep. A backup is kept if any rule keeps it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Keep this many of the newest backups.
    pub last: usize,
    /// Keep the newest backup of each of this many most recent days (UTC) that have a backup.
    pub daily: usize,
    /// Like `daily`, for weeks that start on Monday.
    pub weekly: usize,
    /// Keep the backups that are less than this much older than the newest.
    pub within_ms: u64,
}

impl Retention {
    /// Returns the indexes of the backups to keep, given their creation times in Unix milliseconds.
    #[must_use]
    pub fn kept(&self, created_at_ms: &[u64]) -> BTreeSet<usize> {
        let mut newest_first: Vec<usize> = (0..created_at_ms.len()).rev().collect();
        newest_first.sort_by_key(|&index| std::cmp::Reverse(created_at_ms[index]));
        let mut kept: BTreeSet<usize> = newest_first.iter().copied().take(self.last).collect();
        let age_ms = |index: usize| created_at_ms[newest_first[0]] - created_at_ms[index];
        kept.extend(newest_first.iter().take_while(|index| age_ms(**index) < self.within_ms));
        // The first of January 1970 was a Thursday.
        for (count, days, offset) in [(self.daily, 1, 0), (self.weekly, 7, 3)] {
            let mut seen = BTreeSet::new();
            for &index in &newest_first {
                if seen.len() == count {
                    break;
                }
                if seen.insert((created_at_ms[index] / DAY_MS + offset) / days) {
                    kept.insert(index);
                }
            }
        }
        kept
    }
}
