//! Watching the disk: syncs under way, what waits for them, and whether one hangs.

use std::collections::VecDeque;
use std::time::Duration;

use crate::event::Effect;
use crate::ids::{GroupId, SyncId};
use crate::time::Time;

/// The typical sync is the median of so many,
const SAMPLES: usize = 5;
/// as far as they ended within this time.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(300);

/// Syncs that were asked for and are not complete.
pub(super) struct DiskWatch<R> {
    last: SyncId,
    pending: VecDeque<Pending<R>>,
    /// When the last syncs ended and how long they took, newest first.
    recent: VecDeque<(Time, Duration)>,
}

struct Pending<R> {
    sync: SyncId,
    since: Time,
    groups: Vec<GroupId>,
    effects: Vec<Effect<R>>,
}

/// What a completed sync sets free.
pub(super) struct Completed<R> {
    /// Groups with messages that waited for it.
    pub groups: Vec<GroupId>,
    /// Effects that waited for it.
    pub effects: Vec<Effect<R>>,
}

impl<R> DiskWatch<R> {
    pub fn new() -> Self {
        Self { last: SyncId(0), pending: VecDeque::new(), recent: VecDeque::new() }
    }

    /// The sync that the turn being made would ask for.
    pub fn next_sync(&self) -> SyncId {
        SyncId(self.last.get() + 1)
    }

    pub fn requested(
        &mut self,
        sync: SyncId,
        now: Time,
        groups: Vec<GroupId>,
        effects: Vec<Effect<R>>,
    ) {
        self.last = sync;
        self.pending.push_back(Pending { sync, since: now, groups, effects });
    }

    /// Notes a completed sync and returns what waited for it.
    pub fn completed(&mut self, sync: SyncId, now: Time) -> Completed<R> {
        if let Some(oldest) = self.pending.front() {
            // It began when the one before had ended.
            let began = self.recent.front().map_or(oldest.since, |(end, _)| oldest.since.max(*end));
            self.recent.truncate(SAMPLES - 1);
            self.recent.push_front((now, now.since(began)));
        }
        let mut completed = Completed { groups: Vec::new(), effects: Vec::new() };
        while self.pending.front().is_some_and(|pending| pending.sync <= sync) {
            let pending = self.pending.pop_front().expect("it has a front");
            completed.groups.extend(pending.groups);
            completed.effects.extend(pending.effects);
        }
        completed
    }

    /// Whether a sync that was asked for is complete.
    pub fn is_complete(&self, sync: SyncId) -> bool {
        self.pending.front().is_none_or(|pending| pending.sync > sync)
    }

    /// How long syncs have taken lately; zero if there were none.
    pub fn typical(&self, now: Time) -> Duration {
        let recent = self.recent.iter().filter(|(end, _)| now.since(*end) < SAMPLE_AGE_MAX);
        let mut times: Vec<Duration> = recent.map(|(_, took)| *took).collect();
        times.sort_unstable();
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// For how long the oldest sync has been under way.
    pub fn waiting(&self, now: Time) -> Duration {
        self.pending.front().map_or(Duration::ZERO, |pending| now.since(pending.since))
    }
}
