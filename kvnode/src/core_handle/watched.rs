//! The prefixes that are watched anywhere in the cluster. Only their changes wake the polls for events.
//!
//! This affects only latency: every poll reads the stored events when its time is over.

use std::time::{Duration, Instant};

use kvcore::partition::{EVENTS_MAX, KeyEvent, Prefixes};
use kvcore::watch::PREFIX_LIFETIME;
use parking_lot::Mutex;
use placement::PartitionId;
use tokio::sync::broadcast;

/// Polls also wake after this many versions, so that a busy partition cannot outrun them.
const VERSIONS_PER_WAKE: u64 = EVENTS_MAX / 16;
/// Number of notifications that a subscriber may lag by. A subscriber that lags further checks all
/// of its replicas.
const BACKLOG_MAX: usize = 1024;
/// Announcing a commit costs about half as much as a write, so the rate is limited.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(10);
const ANNOUNCEMENT_BURST: u32 = 50;

#[derive(Debug)]
pub(crate) struct Watched {
    state: Mutex<State>,
    changed: broadcast::Sender<PartitionId>,
}

#[derive(Debug)]
struct State {
    recent: Prefixes,
    older: Prefixes,
    rotated_at: Instant,
    /// When the past announcements would have ended at the allowed rate.
    announced_until: Instant,
}

impl Default for Watched {
    fn default() -> Self {
        let now = Instant::now();
        let state = State {
            recent: Prefixes::default(),
            older: Prefixes::default(),
            rotated_at: now,
            announced_until: now,
        };
        Self { state: Mutex::new(state), changed: broadcast::Sender::new(BACKLOG_MAX) }
    }
}

impl Watched {
    /// Adds prefixes. `None` stands for all keys.
    pub fn add(&self, prefixes: Option<&Prefixes>) {
        let mut state = self.state.lock();
        state.expire();

        if prefixes.is_none() {
            state.recent.insert(b"");
        }
        for prefix in prefixes.into_iter().flat_map(Prefixes::iter) {
            state.recent.insert(prefix);
        }
    }

    /// Subscribes to the partitions in which a watched key may have changed.
    pub fn subscribe(&self) -> broadcast::Receiver<PartitionId> {
        self.changed.subscribe()
    }

    /// Wakes the polls that may want a replica's new entries. Returns whether a watched key has changed.
    pub fn note_applied(&self, partition: PartitionId, events: &[KeyEvent]) -> bool {
        let mut state = self.state.lock();
        state.expire();

        let sets = [&state.recent, &state.older];
        let is_watched = events.iter().any(|event| sets.iter().any(|set| set.matches(event)));
        let watches_all = sets.iter().any(|set| set.covers(b""));
        drop(state);

        let is_due = events.iter().any(|event| event.version.get() % VERSIONS_PER_WAKE == 0);
        if is_watched || watches_all || is_due {
            // There may be no subscriber.
            let _ = self.changed.send(partition);
        }
        is_watched
    }

    /// Counts the announcement of a commit. Returns `false` if it would exceed the rate.
    pub fn try_announce(&self) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.announced_until > now + ANNOUNCEMENT_BURST * ANNOUNCEMENT_INTERVAL {
            return false;
        }

        state.announced_until = state.announced_until.max(now) + ANNOUNCEMENT_INTERVAL;
        true
    }
}

impl State {
    fn expire(&mut self) {
        if self.rotated_at.elapsed() >= PREFIX_LIFETIME {
            self.older = std::mem::take(&mut self.recent);
            self.rotated_at = Instant::now();
        }
    }
}
