//! Logs when the disk becomes slow or full, and when it recovers.

use std::time::Duration;

use kvcore::message::FreeSpace;
use migration::readable_bytes;

use crate::observability::journal::{Kind, Line, Severity};

/// A sync that takes at least this long is logged as a warning.
const SYNC_WARN_THRESHOLD: Duration = Duration::from_secs(1);
/// Number of polls without a slow sync after which the disk counts as fast again.
const FAST_POLLS: u32 = 10;

/// The last logged state of the disk.
#[derive(Debug)]
pub(crate) struct Disk {
    /// A longer sync makes the node transfer its leaderships.
    pub stall: Duration,
    reserve_bytes: u64,
    free_space: FreeSpace,
    slow: Option<Slow>,
}

#[derive(Debug)]
struct Slow {
    severity: Severity,
    longest: Duration,
    fast_polls: u32,
}

impl Disk {
    pub fn new(stall: Duration, reserve_bytes: u64) -> Self {
        Self { stall, reserve_bytes, free_space: FreeSpace::Enough, slow: None }
    }

    /// Returns the lines for the current free space and the longest sync since the last poll.
    pub fn poll(&mut self, free_space: FreeSpace, longest: Duration) -> Vec<Line> {
        let lines = [self.free_space(free_space), self.speed(longest)];
        lines.into_iter().flatten().collect()
    }

    fn free_space(&mut self, free_space: FreeSpace) -> Option<Line> {
        let before = std::mem::replace(&mut self.free_space, free_space);
        let reserve = readable_bytes(self.reserve_bytes);
        match free_space {
            _ if free_space == before => None,
            FreeSpace::Enough => Some(Line::info("disk has enough free space again")),
            FreeSpace::Low => Some(Line::warn(format!(
                "disk is nearly full: free space is below the reserve of {reserve} \
                 (disk_reserve_bytes); transferring leaderships to nodes with free space",
            ))),
            FreeSpace::Full => Some(Line::warn(format!(
                "disk is full: free space is below half of the reserve of {reserve} \
                 (disk_reserve_bytes); this node has stopped accepting replicated writes",
            ))),
        }
    }

    fn speed(&mut self, longest: Duration) -> Option<Line> {
        if longest < self.stall {
            let slow = self.slow.as_mut()?;
            slow.fast_polls += 1;
            if slow.fast_polls < FAST_POLLS {
                return None;
            }
            let longest = slow.longest.as_secs_f32();
            self.slow = None;
            let text = format!("disk is fast again: the longest sync took {longest:.1} s");
            return Some(Line::info(text).event(Kind::DiskFast));
        }
        let text = format!(
            "disk is slow: a sync takes {:.1} s; transferring leaderships to other nodes",
            longest.as_secs_f32()
        );
        let line = if longest < SYNC_WARN_THRESHOLD { Line::info(text) } else { Line::warn(text) };
        let severity = line.severity;
        let before = self.slow.as_ref();
        let should_log =
            before.is_none_or(|it| it.severity == Severity::Info && severity == Severity::Warn);
        let previous_longest = before.map_or(Duration::ZERO, |slow| slow.longest);
        let severity =
            if should_log { severity } else { before.map_or(severity, |slow| slow.severity) };
        self.slow = Some(Slow { severity, longest: longest.max(previous_longest), fast_polls: 0 });
        should_log.then_some(line.event(Kind::DiskSlow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OK: FreeSpace = FreeSpace::Enough;
    const NOTHING: [&str; 0] = [];

    fn poll(disk: &mut Disk, free_space: FreeSpace, millis: u64) -> Vec<String> {
        let lines = disk.poll(free_space, Duration::from_millis(millis));
        lines.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_slow_disk_is_logged_when_it_slows_worsens_and_recovers() {
        let mut disk = Disk::new(Duration::from_millis(400), 1 << 30);
        assert_eq!(poll(&mut disk, OK, 399), NOTHING);
        let slow = poll(&mut disk, OK, 500);
        assert!(slow[0].starts_with("INFO disk is slow: a sync takes 0.5 s"), "{slow:?}");
        assert_eq!(poll(&mut disk, OK, 600), NOTHING);
        let worse = poll(&mut disk, OK, 1_500);
        assert!(worse[0].starts_with("WARN disk is slow: a sync takes 1.5 s"), "{worse:?}");
        assert_eq!(poll(&mut disk, OK, 600), NOTHING);
        assert_eq!(poll(&mut disk, OK, 2_500), NOTHING);
        for _ in 1..FAST_POLLS {
            assert_eq!(poll(&mut disk, OK, 1), NOTHING);
        }
        assert_eq!(
            poll(&mut disk, OK, 1),
            ["INFO disk is fast again: the longest sync took 2.5 s"]
        );
        assert_eq!(poll(&mut disk, OK, 1), NOTHING);
    }

    #[test]
    fn a_filling_disk_is_logged_at_each_threshold_and_when_it_recovers() {
        let mut disk = Disk::new(Duration::from_millis(400), 1 << 30);
        let low = poll(&mut disk, FreeSpace::Low, 0);
        assert!(low[0].starts_with("WARN disk is nearly full"), "{low:?}");
        let full = poll(&mut disk, FreeSpace::Full, 0);
        assert!(full[0].starts_with("WARN disk is full"), "{full:?}");
        assert_eq!(poll(&mut disk, FreeSpace::Full, 0), NOTHING);
        assert_eq!(poll(&mut disk, OK, 0), ["INFO disk has enough free space again"]);
    }
}
