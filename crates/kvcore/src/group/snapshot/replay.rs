//! Decides whether a replica that replays log after its snapshot would finish sooner with a new one.
//!
//! Only times can be compared: a throttle slows snapshots but not the log, and a slow link slows both.

use std::time::Duration;

use crate::time::Time;

/// A new snapshot must be this many times faster, because the times are estimates.
const ADVANTAGE_MIN: u128 = 2;

/// The state of a replay at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub at: Time,
    /// The bytes that the replica has received so far.
    pub bytes_moved: u64,
    /// The bytes of log that the replica lacks.
    pub backlog_bytes: u64,
}

/// The replay of the log that was written during a transfer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replay {
    snapshot_duration: Duration,
    window_start: Position,
    /// The highest rate of any window, so that a stall does not make the replay look slow.
    bytes_per_second_max: u128,
    is_snapshot_faster: bool,
}

impl Replay {
    pub fn new(snapshot_duration: Duration, start: Position) -> Self {
        Self {
            snapshot_duration,
            window_start: start,
            bytes_per_second_max: 0,
            is_snapshot_faster: false,
        }
    }

    /// Returns whether a new snapshot would be faster, as of the last complete window.
    pub fn is_snapshot_faster(&self) -> bool {
        self.is_snapshot_faster
    }

    /// Ends the current window if it has lasted for `window`.
    pub fn update(&mut self, position: Position, window: Duration) {
        let length = position.at.since(self.window_start.at);
        if length < window || length.is_zero() {
            return;
        }
        let start = std::mem::replace(&mut self.window_start, position);

        let bytes = u128::from(position.bytes_moved.saturating_sub(start.bytes_moved));
        let rate = bytes * 1_000_000_000 / length.as_nanos();
        self.bytes_per_second_max = self.bytes_per_second_max.max(rate);

        // While writes outpace the replica, they would outpace a new attempt too.
        let is_gaining = position.backlog_bytes < start.backlog_bytes;
        let snapshot_cost = self.bytes_per_second_max * self.snapshot_duration.as_millis() / 1000;
        self.is_snapshot_faster =
            is_gaining && u128::from(position.backlog_bytes) > ADVANTAGE_MIN * snapshot_cost;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(5);

    /// Replays a backlog after a snapshot of ten seconds. Each window has the bytes replayed and
    /// the bytes written.
    fn is_snapshot_faster(backlog_bytes: u64, windows: &[(u64, u64)]) -> bool {
        let mut position = Position { at: Time::ZERO, bytes_moved: 0, backlog_bytes };
        let mut replay = Replay::new(2 * WINDOW, position);
        for (replayed, written) in windows {
            position.at = position.at + WINDOW;
            position.bytes_moved += replayed;
            position.backlog_bytes = position.backlog_bytes + written - replayed;
            replay.update(position, WINDOW);
        }
        replay.is_snapshot_faster()
    }

    #[test]
    fn a_long_replay_is_abandoned_only_when_a_new_attempt_would_finish() {
        assert!(is_snapshot_faster(1800, &[(100, 300), (100, 0)]), "the load has ended");
        assert!(!is_snapshot_faster(1800, &[(100, 0), (100, 300)]), "writes outpace it");
        assert!(!is_snapshot_faster(500, &[(100, 0)]), "little is left");
        assert!(!is_snapshot_faster(1800, &[(600, 0)]), "the snapshot was throttled");
        assert!(!is_snapshot_faster(1800, &[(600, 0), (5, 0)]), "the replica has stalled");
    }
}
