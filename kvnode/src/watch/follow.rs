//! Following partitions: asks the nodes that can tell, and passes on what they say.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use placement::{NodeId, PartitionId};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::token::History;
use super::{PAUSE, Shared, State, teller_of};
use crate::rpc::events::{EventCursor, EventsFound};

/// A node that has nothing to tell answers after this long.
const WAIT: Duration = Duration::from_secs(1);
/// How long after an event its watchers get a token.
const TICK: Duration = Duration::from_millis(250);
/// How often they get one if nothing happens.
const TOKEN_EVERY: Duration = Duration::from_secs(10);
/// How often partitions are asked again to keep their events; a few of these may fail.
const KEEP_EVERY: Duration = Duration::from_secs(4 * 60);
/// Partitions that are asked with one tick.
const KEPT_PER_TICK: usize = 32;
/// Time for a partition to answer that.
const KEEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A partition is followed for so long after its last watcher: it may come back.
const LEFT_FOR: Duration = Duration::from_secs(60);

/// Follows partitions as long as somebody watches any.
pub(super) async fn follow(shared: Arc<Shared>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut token_at = Instant::now();
    loop {
        let Some(plan) = shared.plan() else { return };
        let mut asked = FuturesUnordered::new();
        for (node, partitions) in &plan {
            asked.push(shared.ask(*node, partitions));
        }
        loop {
            tokio::select! {
                Some((node, found)) = asked.next() => {
                    if shared.take(found) {
                        sleep(PAUSE).await;
                        break;
                    }
                    asked.push(shared.ask(node, &plan[&node]));
                }
                _ = ticks.tick() => {
                    let is_due = token_at.elapsed() >= TOKEN_EVERY;
                    if is_due {
                        token_at = Instant::now();
                    }
                    if shared.tick(is_due) || asked.is_empty() {
                        break;
                    }
                }
                () = shared.changed.notified() => break,
            }
        }
    }
}

impl Shared {
    /// Whom to ask about which partitions; none once nobody watches any more.
    fn plan(&self) -> Option<BTreeMap<NodeId, Vec<PartitionId>>> {
        let mut state = self.state();
        state.feeds.retain(|_, feed| feed.readers > 0 || feed.left_at.elapsed() < LEFT_FOR);
        if state.feeds.is_empty() {
            state.is_following = false;
            return None;
        }
        let mut plan: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
        for (partition, feed) in state.feeds.iter().filter(|(_, feed)| !feed.is_lost) {
            if let Some(teller) = teller_of(&self.router, *partition, feed.teller) {
                plan.entry(teller).or_default().push(*partition);
            }
        }
        Some(plan)
    }

    async fn ask(&self, node: NodeId, partitions: &[PartitionId]) -> (NodeId, EventsFound) {
        let cursors = {
            let state = self.state();
            let feeds = partitions.iter().filter_map(|it| Some((*it, state.feeds.get(it)?)));
            let cursor = |(partition, feed): (PartitionId, &super::Feed)| EventCursor {
                partition,
                after: feed.through,
                kept_since: feed.kept.since,
                seen: feed.seen,
            };
            feeds.map(cursor).collect()
        };
        (node, self.router.events(node, cursors, Instant::now() + WAIT).await)
    }

    /// Passes on what a node has told. Returns whether others have to be asked now.
    fn take(&self, found: EventsFound) -> bool {
        let mut state = self.state();
        for news in found.news {
            let partition = news.partition;
            let Some(feed) = state.feeds.get(&partition) else { continue };
            let events = news.events.into_iter().filter(|event| event.version > feed.through);
            let events: Vec<_> = events.map(Arc::new).collect();
            let anchor = found.anchors.get(&partition).copied();
            let readers = state.readers.values().filter(|(scope, _)| scope.has(partition));
            for (scope, reader) in readers {
                reader.tell(partition, &events, anchor, || state.position(*scope).encode().into());
            }
            if let Some(feed) = state.feeds.get_mut(&partition) {
                feed.through = feed.through.max(news.through);
                feed.seen = feed.seen.max(news.seen);
            }
        }
        for (partition, anchor) in found.anchors {
            if let Some(feed) = state.feeds.get_mut(&partition) {
                feed.anchored.advance(anchor);
            }
        }
        let has_lost = !found.gone.is_empty();
        found.gone.into_iter().for_each(|partition| state.lose(partition));
        for partition in &found.elsewhere {
            if let Some(feed) = state.feeds.get_mut(partition) {
                feed.teller += 1;
            }
        }
        has_lost || !found.elsewhere.is_empty()
    }

    /// What is due from time to time. Returns whether other partitions are to be followed now.
    fn tick(self: &Arc<Self>, is_token_due: bool) -> bool {
        let mut state = self.state();
        if let Some(view) = self.router.view() {
            state.meet(History::of(&view));
        }
        state.hand_out_tokens(is_token_due);
        let due = state.feeds.iter_mut().filter(|(_, feed)| {
            feed.readers > 0 && !feed.is_lost && feed.kept_at.elapsed() >= KEEP_EVERY
        });
        for (partition, feed) in due.take(KEPT_PER_TICK) {
            feed.kept_at = Instant::now();
            let (router, partition) = (Arc::clone(&self.router), *partition);
            tokio::spawn(async move {
                // If it fails, it is asked again before its events go.
                let _ = router.keep_events(partition, Instant::now() + KEEP_TIMEOUT).await;
            });
        }
        state.feeds.values().any(|feed| feed.readers == 0 && feed.left_at.elapsed() >= LEFT_FOR)
    }
}

impl State {
    /// Gives a token to all watchers that were told something since their last one, or to `all`.
    fn hand_out_tokens(&self, all: bool) {
        let mut positions = HashMap::new();
        for (scope, reader) in self.readers.values() {
            let (position, token) = positions.entry(*scope).or_insert_with(|| {
                let position = self.position(*scope);
                let token: Arc<str> = position.encode().into();
                (position, token)
            });
            reader.progress(all, position, || Arc::clone(token));
        }
    }
}
