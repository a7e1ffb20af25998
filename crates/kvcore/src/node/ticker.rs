//! Decides when a core ticks, and which of its ticks advance Raft or send heartbeats.
//!
//! Ticks that a busy or paused thread has missed are skipped, so its timeouts do not expire all at once. The
//! other nodes' timeouts keep running, so its heartbeats must not wait for the skipped ticks.

use std::time::Duration;

use crate::group::HeartbeatsDue;
use crate::settings::Settings;
use crate::time::Time;

#[derive(Debug)]
pub(super) struct Ticker {
    pub next: Time,
    /// The time elapsed toward the next Raft tick.
    raft_tick_elapsed: Duration,
    /// The Raft ticks and the skipped time since the last heartbeats.
    ticks_since_heartbeat: usize,
    skipped: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Tick {
    pub is_raft_tick: bool,
    pub heartbeats: HeartbeatsDue,
}

impl Ticker {
    pub fn new(first: Time) -> Self {
        Self {
            next: first,
            raft_tick_elapsed: Duration::ZERO,
            ticks_since_heartbeat: 0,
            skipped: Duration::ZERO,
        }
    }

    /// Returns the tick that is due, if any. Ticks are at least one interval apart.
    pub fn tick(&mut self, now: Time, settings: &Settings) -> Option<Tick> {
        if now < self.next {
            return None;
        }
        self.skipped += now.since(self.next);
        self.next = now + settings.tick;
        self.raft_tick_elapsed += settings.tick;

        let is_overdue = self.skipped >= settings.raft_tick();
        if self.raft_tick_elapsed < settings.raft_tick() && !is_overdue {
            return Some(Tick { is_raft_tick: false, heartbeats: HeartbeatsDue::None });
        }

        // At most one tick of the remainder carries over.
        self.raft_tick_elapsed =
            self.raft_tick_elapsed.saturating_sub(settings.raft_tick()).min(settings.tick);
        self.ticks_since_heartbeat += 1;
        if self.ticks_since_heartbeat < settings.heartbeat_ticks && !is_overdue {
            return Some(Tick { is_raft_tick: true, heartbeats: HeartbeatsDue::None });
        }

        self.ticks_since_heartbeat = 0;
        self.skipped = Duration::ZERO;
        let heartbeats = if is_overdue { HeartbeatsDue::All } else { HeartbeatsDue::Idle };
        Some(Tick { is_raft_tick: true, heartbeats })
    }
}
