//! Tracks pending syncs and the work that waits for them, and measures sync latency to detect a
//! stalled disk.

use std::collections::VecDeque;
use std::time::Duration;

use super::gauges::Gauges;
use crate::event::Effect;
use crate::ids::{GroupId, SyncId};
use crate::shards::{ShardId, Shards};
use crate::time::Time;

/// The typical sync latency is the median of this many samples.
const SAMPLES: usize = 5;
/// Older samples are ignored.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(300);

/// Shorter delays of a turn are ignored, and only this many delays are kept.
const LATENESS_MIN: Duration = Duration::from_millis(10);
const LATE_TURNS_MAX: usize = 8;

/// A shard's pending syncs and recent sync latencies.
pub(super) struct DiskMonitor<R> {
    last: SyncId,
    shards: Shards,
    gauges: Gauges,
    pending: VecDeque<Pending<R>>,
    /// The end time and duration of recent syncs, newest first.
    recent: VecDeque<(Time, Duration)>,
    /// The start time and lateness of recent late turns, newest first.
    late_turns: VecDeque<(Time, Duration)>,
}

struct Pending<R> {
    sync: SyncId,
    since: Time,
    groups: Vec<GroupId>,
    effects: Vec<Effect<R>>,
}

/// The work that a completed sync releases.
pub(super) struct Completed<R> {
    /// Groups with messages that waited for the sync.
    pub groups: Vec<GroupId>,
    pub effects: Vec<Effect<R>>,
}

impl<R> DiskMonitor<R> {
    pub fn new(shard: ShardId, shards: Shards, gauges: Gauges) -> Self {
        Self {
            last: SyncId(shard.into()),
            shards,
            gauges,
            pending: VecDeque::new(),
            recent: VecDeque::new(),
            late_turns: VecDeque::new(),
        }
    }

    /// Returns the ID of the sync that the current turn would request. The ID encodes the shard;
    /// see [`Shards::of_sync`].
    pub fn next_sync(&self) -> SyncId {
        SyncId(self.last.get() + self.shards.get() as u64)
    }

    pub fn note_sync_requested(&mut self, sync: SyncId, now: Time, effects: Vec<Effect<R>>) {
        self.last = sync;
        self.pending.push_back(Pending { sync, since: now, groups: Vec::new(), effects });
        self.share_oldest();
    }

    /// Schedules a group to be woken when a pending sync completes.
    pub fn wake_after(&mut self, sync: SyncId, group: GroupId) {
        let pending = self.pending.iter_mut().rev().find(|pending| pending.sync == sync);
        pending.expect("a group waits only for a pending sync").groups.push(group);
    }

    /// Records a completed sync, and returns the work that waited for it.
    pub fn completed(&mut self, sync: SyncId, now: Time) -> Completed<R> {
        if let Some(oldest) = self.pending.front() {
            // A sync starts only after the previous sync has ended.
            let began = self.recent.front().map_or(oldest.since, |(end, _)| oldest.since.max(*end));
            self.recent.truncate(SAMPLES - 1);
            self.recent.push_front((now, now.since(began)));
        }
        let mut completed = Completed { groups: Vec::new(), effects: Vec::new() };
        while self.pending.front().is_some_and(|pending| pending.sync <= sync) {
            let pending = self.pending.pop_front().expect("the queue is not empty");
            completed.groups.extend(pending.groups);
            completed.effects.extend(pending.effects);
        }
        self.share_oldest();
        completed
    }

    fn share_oldest(&self) {
        self.gauges.set_syncing_since(self.pending.front().map(|pending| pending.since));
    }

    /// Shares this shard's typical sync latency with the other shards.
    pub fn share_typical_sync(&self, now: Time) {
        self.gauges.set_typical_sync(self.typical_local_sync(now), self.last_end());
    }

    fn last_end(&self) -> Time {
        self.recent.front().map_or(Time::ZERO, |(end, _)| *end)
    }

    /// Whether a requested sync has completed.
    pub fn is_complete(&self, sync: SyncId) -> bool {
        self.pending.front().is_none_or(|pending| pending.sync > sync)
    }

    /// Returns the typical recent sync latency, from the shard that synced last. Zero if there were
    /// no recent syncs.
    pub fn typical_sync(&self, now: Time) -> Duration {
        self.gauges
            .typical_sync_after(self.last_end())
            .unwrap_or_else(|| self.typical_local_sync(now))
    }

    fn typical_local_sync(&self, now: Time) -> Duration {
        let recent = self.recent.iter().filter(|(end, _)| now.since(*end) < SAMPLE_AGE_MAX);
        let mut times: Vec<Duration> = recent.map(|(_, took)| *took).collect();
        times.sort_unstable();
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// Records that this thread was busy or without a CPU for `lateness`, until `now`.
    pub fn note_late_turn(&mut self, lateness: Duration, now: Time) {
        if lateness >= LATENESS_MIN {
            self.late_turns.truncate(LATE_TURNS_MAX - 1);
            self.late_turns.push_front((now, lateness));
        }
    }

    /// Returns how long the oldest pending sync of any shard has been waiting for the disk. Late turns do
    /// not count: a sync starts only after its turn, and its end is seen only in another.
    pub fn oldest_sync_wait(&self, now: Time) -> Duration {
        let Some(since) = self.gauges.syncing_since() else { return Duration::ZERO };

        let late = self.late_turns.iter().map(|(at, lateness)| at.since(since).min(*lateness));
        now.since(since).saturating_sub(late.sum())
    }
}
