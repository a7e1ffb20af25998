//! Logs when the disk becomes slow or full, and when it recovers.

use std::time::Duration;

use kvcore::message::DiskRoom;
use migration::readable_bytes;

use super::line::{Line, Severity};

/// A sync that takes at least this long is logged as a warning.
const ALARMING: Duration = Duration::from_secs(1);
/// Number of polls without a slow sync after which the disk counts as fast again.
const FAST_LOOKS: u32 = 10;

/// The last logged state of the disk.
#[derive(Debug)]
pub(crate) struct Disk {
    /// A longer sync makes the node transfer its leaderships.
    pub stall: Duration,
    reserve_bytes: u64,
    room: DiskRoom,
    slow: Option<Slow>,
}

#[derive(Debug)]
struct Slow {
    told: Severity,
    longest: Duration,
    fast_looks: u32,
}

impl Disk {
    pub fn new(stall: Duration, reserve_bytes: u64) -> Self {
        Self { stall, reserve_bytes, room: DiskRoom::Enough, slow: None }
    }

    /// Returns the lines for the current free space and the longest sync since the last poll.
    pub fn look(&mut self, room: DiskRoom, longest: Duration) -> Vec<Line> {
        let lines = [self.room(room), self.speed(longest)];
        lines.into_iter().flatten().collect()
    }

    fn room(&mut self, room: DiskRoom) -> Option<Line> {
        let before = std::mem::replace(&mut self.room, room);
        let reserve = readable_bytes(self.reserve_bytes);
        match room {
            _ if room == before => None,
            DiskRoom::Enough => Some(Line::info("disk has enough free space again")),
            DiskRoom::Low => Some(Line::warn(format!(
                "disk is nearly full: free space is below the reserve of {reserve} \
                 (disk_reserve_bytes); transferring leaderships to nodes with free space",
            ))),
            DiskRoom::Full => Some(Line::warn(format!(
                "disk is full: free space is below half of the reserve of {reserve} \
                 (disk_reserve_bytes); this node has stopped accepting replicated writes",
            ))),
        }
    }

    fn speed(&mut self, longest: Duration) -> Option<Line> {
        if longest < self.stall {
            let slow = self.slow.as_mut()?;
            slow.fast_looks += 1;
            if slow.fast_looks < FAST_LOOKS {
                return None;
            }
            let longest = slow.longest.as_secs_f32();
            self.slow = None;
            let text = format!("disk is fast again: the longest sync took {longest:.1} s");
            return Some(Line::info(text));
        }
        let text = format!(
            "disk is slow: a sync takes {:.1} s; transferring leaderships to other nodes",
            longest.as_secs_f32()
        );
        let line = if longest < ALARMING { Line::info(text) } else { Line::warn(text) };
        let told = line.severity;
        let before = self.slow.as_ref();
        let is_news = before.is_none_or(|it| it.told == Severity::Info && told == Severity::Warn);
        let known = before.map_or(Duration::ZERO, |slow| slow.longest);
        let told = if is_news { told } else { before.map_or(told, |slow| slow.told) };
        self.slow = Some(Slow { told, longest: longest.max(known), fast_looks: 0 });
        is_news.then_some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OK: DiskRoom = DiskRoom::Enough;
    const NOTHING: [&str; 0] = [];

    fn look(disk: &mut Disk, room: DiskRoom, millis: u64) -> Vec<String> {
        let lines = disk.look(room, Duration::from_millis(millis));
        lines.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_slow_disk_leaves_a_line_when_it_begins_gets_worse_and_is_over() {
        let mut disk = Disk::new(Duration::from_millis(400), 1 << 30);
        assert_eq!(look(&mut disk, OK, 399), NOTHING);
        let slow = look(&mut disk, OK, 500);
        assert!(slow[0].starts_with("INFO disk is slow: a sync takes 0.5 s"), "{slow:?}");
        assert_eq!(look(&mut disk, OK, 600), NOTHING);
        let worse = look(&mut disk, OK, 1_500);
        assert!(worse[0].starts_with("WARN disk is slow: a sync takes 1.5 s"), "{worse:?}");
        assert_eq!(look(&mut disk, OK, 600), NOTHING);
        assert_eq!(look(&mut disk, OK, 2_500), NOTHING);
        for _ in 1..FAST_LOOKS {
            assert_eq!(look(&mut disk, OK, 1), NOTHING);
        }
        assert_eq!(
            look(&mut disk, OK, 1),
            ["INFO disk is fast again: the longest sync took 2.5 s"]
        );
        assert_eq!(look(&mut disk, OK, 1), NOTHING);
    }

    #[test]
    fn a_disk_that_fills_leaves_a_line_at_each_bound_and_another_when_there_is_room() {
        let mut disk = Disk::new(Duration::from_millis(400), 1 << 30);
        let low = look(&mut disk, DiskRoom::Low, 0);
        assert!(low[0].starts_with("WARN disk is nearly full"), "{low:?}");
        let full = look(&mut disk, DiskRoom::Full, 0);
        assert!(full[0].starts_with("WARN disk is full"), "{full:?}");
        assert_eq!(look(&mut disk, DiskRoom::Full, 0), NOTHING);
        assert_eq!(look(&mut disk, OK, 0), ["INFO disk has enough free space again"]);
    }
}
