//! Periodic work for all watchers: queuing tokens, checking anchors, and ending the watches of a node
//! that is cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use placement::PartitionId;

use super::batch::Token;
use super::feed::Feed;
use super::{Feeds, Limits, Pool, Position, Queue, Scope};
use crate::Time;

/// The tick interval, which bounds the delay between an event and the next token.
pub const TICK: Duration = Duration::from_millis(250);

/// The heads of each scope and their token.
type Heads<P> = BTreeMap<Scope, (Position, Arc<Token<P>>)>;

/// What one tick computes once for all watchers.
#[derive(Debug)]
pub struct Tick<P: Pool> {
    now: Time,
    limits: Limits,
    /// The partitions that have fallen behind or caught up.
    changed: BTreeSet<PartitionId>,
    is_cut_off: BTreeMap<Scope, bool>,
    heads: Heads<P>,
}

impl<E> Feeds<E> {
    /// Begins a tick. Pass the result to [`Feeds::tick_queue`] with each queue.
    pub fn begin_tick<P: Pool>(&mut self, now: Time, limits: Limits) -> Tick<P> {
        let changed = self.update_behind(now, limits);
        Tick { now, limits, changed, is_cut_off: BTreeMap::new(), heads: Heads::new() }
    }

    /// Queues a token if the watcher has received events since its last token, if its interval is
    /// ending, or if its partitions have fallen behind or caught up.
    pub fn tick_queue<P: Pool>(&mut self, tick: &mut Tick<P>, queue: &mut Queue<P>) {
        let scope = queue.scope;
        let is_cut_off = *tick
            .is_cut_off
            .entry(scope)
            .or_insert_with(|| self.cut_off_from(scope, tick.now, tick.limits).is_some());
        queue.is_over |= self.check_anchors(&mut queue.unchecked, queue.opened_at);
        queue.is_over |= is_cut_off;

        queue.check_intervals(tick.now + TICK / 2);
        queue.needs_token |= tick.changed.range(scope.range()).next().is_some();
        // A partition may have become available.
        queue.needs_catch_up |= !queue.cursors.is_empty();
        self.offer_token(queue, &mut tick.heads, tick.now);
    }

    /// Queues the first token of a resumed watch as soon as it is due.
    pub(super) fn offer_first_token<P: Pool>(&self, queue: &mut Queue<P>, now: Time) {
        if !queue.has_begun {
            self.offer_token(queue, &mut Heads::new(), now);
        }
    }

    fn offer_token<P: Pool>(&self, queue: &mut Queue<P>, heads: &mut Heads<P>, now: Time) {
        let is_unavailable =
            |partition: PartitionId| self.feeds.get(&partition).is_some_and(Feed::is_unavailable);
        if !queue.is_token_due(is_unavailable) {
            return;
        }

        let scope = queue.scope;
        let (position, token) = heads.entry(scope).or_insert_with(|| {
            let position = self.position(scope);
            let token = Token::new(&position, self.freshness(scope), &queue.pools.queues, now);
            (position, token)
        });
        queue.push_token(position, token, now);
    }
}
