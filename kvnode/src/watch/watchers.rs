//! Periodic work for all watchers, and eviction.

use std::time::Duration;

use kvcore::Time;
use kvcore::watch::Limits;

use super::State;
use super::budget::WatchBudget;
use super::watcher::Queue;

/// A watcher that has not polled for this long may be evicted in favor of other watchers.
const STALLED_AFTER: Duration = Duration::from_secs(1);

impl State {
    pub(super) fn tick_watchers(&mut self, now: Time, limits: Limits, budget: &WatchBudget) {
        self.trim_queues(budget);
        self.trim_cursors(budget, now);

        let mut tick = self.feeds.begin_tick(now, limits);
        for watcher in self.watchers.values() {
            watcher.update(|queue| self.feeds.tick_queue(&mut tick, queue));
        }
    }

    /// Frees queue memory by rewinding the watchers that are furthest behind. Call it before
    /// queuing a batch, so that a batch of any size can be delivered.
    pub(super) fn trim_queues(&self, budget: &WatchBudget) {
        if !budget.queues.is_full() {
            return;
        }
        let watchers = self.watchers.values();
        let mut waiting: Vec<_> =
            watchers.filter_map(|it| Some((it.queue().oldest()?, it))).collect();
        waiting.sort_unstable_by_key(|(oldest, _)| *oldest);
        for (_, watcher) in waiting {
            if !budget.queues.is_half_full() {
                break;
            }
            watcher.update(Queue::rewind);
        }
    }

    /// Frees cursor memory by evicting the watchers that have been idle the longest.
    pub(super) fn trim_cursors(&self, budget: &WatchBudget, now: Time) {
        if !budget.cursors.is_half_full() {
            return;
        }
        let mut holders = Vec::new();
        for watcher in self.watchers.values() {
            let queue = watcher.queue();
            if queue.has_cursors() {
                holders.push((queue.polled_at, watcher));
            }
        }
        holders.sort_unstable_by_key(|(polled_at, _)| *polled_at);
        for (polled_at, watcher) in holders {
            let is_evictable =
                budget.cursors.is_half_full() && now.since(polled_at) >= STALLED_AFTER;
            if !is_evictable && !budget.cursors.is_full() {
                break;
            }
            watcher.update(Queue::evict);
        }
    }
}
