//! Watching the disk: syncs under way, what waits for them, and whether one hangs.

use std::collections::VecDeque;
use std::time::Duration;

use super::gauges::Gauges;
use crate::event::Effect;
use crate::ids::{GroupId, SyncId};
use crate::shards::{ShardId, Shards};
use crate::time::Time;

/// The typical sync is the median of so many,
const SAMPLES: usize = 5;
/// as far as they ended within this time.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(300);

/// Syncs that were asked for and are not complete.
pub(super) struct DiskWatch<R> {
    last: SyncId,
    shards: Shards,
    gauges: Gauges,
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
    pub fn new(shard: ShardId, shards: Shards, gauges: Gauges) -> Self {
        Self {
            last: SyncId(shard.into()),
            shards,
            gauges,
            pending: VecDeque::new(),
            recent: VecDeque::new(),
        }
    }

    /// The sync that the turn being made would ask for. Its number names the shard, by [`Shards::of_sync`].
    pub fn next_sync(&self) -> SyncId {
        SyncId(self.last.get() + self.shards.get() as u64)
    }

    pub fn requested(&mut self, sync: SyncId, now: Time, effects: Vec<Effect<R>>) {
        self.last = sync;
        self.pending.push_back(Pending { sync, since: now, groups: Vec::new(), effects });
        self.show_oldest();
    }

    /// Has a group driven once a sync that is under way is complete.
    pub fn wake_after(&mut self, sync: SyncId, group: GroupId) {
        let pending = self.pending.iter_mut().rev().find(|pending| pending.sync == sync);
        pending.expect("a group waits only for a sync that is under way").groups.push(group);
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
        self.show_oldest();
        completed
    }

    fn show_oldest(&self) {
        self.gauges.show_syncing_since(self.pending.front().map(|pending| pending.since));
    }

    /// Shows the other shards how long syncs have taken here.
    pub fn show_typical(&self, now: Time) {
        self.gauges.show_typical_sync(self.typical_here(now), self.last_end());
    }

    fn last_end(&self) -> Time {
        self.recent.front().map_or(Time::ZERO, |(end, _)| *end)
    }

    /// Whether a sync that was asked for is complete.
    pub fn is_complete(&self, sync: SyncId) -> bool {
        self.pending.front().is_none_or(|pending| pending.sync > sync)
    }

    /// How long syncs have taken lately; zero if there were none.
    pub fn typical(&self, now: Time) -> Duration {
        self.gauges.typical_sync_after(self.last_end()).unwrap_or_else(|| self.typical_here(now))
    }

    fn typical_here(&self, now: Time) -> Duration {
        let recent = self.recent.iter().filter(|(end, _)| now.since(*end) < SAMPLE_AGE_MAX);
        let mut times: Vec<Duration> = recent.map(|(_, took)| *took).collect();
        times.sort_unstable();
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// For how long the oldest sync of any shard has been under way.
    pub fn waiting(&self, now: Time) -> Duration {
        self.gauges.syncing_since().map_or(Duration::ZERO, |since| now.since(since))
    }
}
