//! Periodic work for all watchers: sending tokens, checking anchors, evicting, and ending the
//! watches of a node that is cut off.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use placement::PartitionId;

use super::batch::Token;
use super::budget::Budget;
use super::feed::Feed;
use super::freshness::Limits;
use super::token::Position;
use super::watcher::{Queue, Watcher};
use super::{Scope, State};
use crate::runtime::clock;

/// A watcher that has not polled for this long may be evicted in favor of other watchers.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The heads of each scope and their token, computed once for all watchers.
type Heads = HashMap<Scope, (Position, Arc<Token>)>;

impl State {
    /// Queues a token for each watcher that has received events since its last token, whose
    /// interval ends before `due_by`, or whose partitions have fallen behind or caught up.
    pub(super) fn tick_watchers(&mut self, due_by: Instant, limits: Limits, budget: &Budget) {
        self.trim_queues(budget);
        self.trim_cursors(budget);
        let now = clock::now();
        let changed = self.update_behind(now, limits);
        let mut heads = Heads::new();
        let mut cut_off = HashMap::new();
        let watchers: Vec<_> = self.watchers.values().cloned().collect();
        for watcher in watchers {
            let scope = watcher.scope;
            let is_cut_off = *cut_off
                .entry(scope)
                .or_insert_with(|| self.cut_off_from(scope, now, limits).is_some());
            watcher.update(|queue| {
                queue.is_over |= self.check_anchors(&mut queue.unchecked, watcher.opened_at);
                queue.is_over |= is_cut_off;
                queue.check_intervals(due_by);
                queue.needs_token |= changed.range(scope.range()).next().is_some();
                // A partition may have become available.
                queue.needs_catch_up |= !queue.cursors.is_empty();
                self.offer_token(queue, watcher.scope, &mut heads, budget);
            });
        }
    }

    /// Queues the first token of a resumed watch as soon as it is due.
    pub(super) fn offer_first_token(&self, watcher: &Watcher, budget: &Budget) {
        watcher.update(|queue| {
            if !queue.has_begun {
                self.offer_token(queue, watcher.scope, &mut Heads::new(), budget);
            }
        });
    }

    fn offer_token(&self, queue: &mut Queue, scope: Scope, heads: &mut Heads, budget: &Budget) {
        let is_unavailable =
            |partition: PartitionId| self.feeds.get(&partition).is_some_and(Feed::is_unavailable);
        if queue.is_token_due(is_unavailable) {
            let (position, token) = heads.entry(scope).or_insert_with(|| {
                let position = self.position(scope);
                let token = Token::new(&position, self.freshness(scope), &budget.queues);
                (position, token)
            });
            queue.push_token(position, token);
        }
    }

    /// Frees queue memory by rewinding the watchers that are furthest behind. Call it before
    /// queuing a batch, so that a batch of any size can be delivered.
    pub(super) fn trim_queues(&self, budget: &Budget) {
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
    pub(super) fn trim_cursors(&self, budget: &Budget) {
        if !budget.cursors.is_half_full() {
            return;
        }
        let mut holders = Vec::new();
        for watcher in self.watchers.values() {
            let queue = watcher.queue();
            if !queue.cursors.is_empty() {
                holders.push((queue.polled_at, watcher));
            }
        }
        holders.sort_unstable_by_key(|(polled_at, _)| *polled_at);
        for (polled_at, watcher) in holders {
            let is_evictable =
                budget.cursors.is_half_full() && polled_at.elapsed() >= STALLED_AFTER;
            if !is_evictable && !budget.cursors.is_full() {
                break;
            }
            watcher.update(Queue::evict);
        }
    }
}
