//! The task that follows partitions: it polls replicas for events, and renews event retention.
//!
//! Each round sends the requests that are due, with one poll per node. No request waits for or
//! cancels another. A failing partition is polled separately, so it never cuts short the long poll
//! of the other partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvcore::Time;
use placement::{NodeId, PartitionId};
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use super::batch::{Batch, Item};
use super::budget::Budget;
use super::feed::{Feed, PollRequest};
use super::token::History;
use super::watcher::Advances;
use super::{Scope, Shared, State, values};
use crate::rpc::error::RequestError;
use crate::rpc::events::{
    Confirmation, EventCursor, EventsFound, Probe, RESPONSE_MARGIN, Retention, SILENCE_MAX,
};
use crate::runtime::clock;

/// The long poll duration: a replica without events responds after this long. It bounds the time to
/// detect a paused node.
const LONG_POLL_TIME: Duration = Duration::from_millis(500);
/// If a node's response is this late, the poll fails over to another replica. Scaled with the
/// election timeout.
const GRACE: Duration = Duration::from_millis(300);
/// Minimum time between two rounds, so that a stream of writes is read in batches.
const ROUND_SPACING: Duration = Duration::from_millis(10);
/// After a response with this many events, the next round begins immediately.
const BACKLOG_EVENTS: usize = 1000;
/// The tick interval, which bounds the delay between an event and the next token.
const TICK: Duration = Duration::from_millis(250);
/// The interval and timeout for querying peers about the leaders of unavailable partitions. Scaled
/// with the election timeout.
const LEADER_SEARCH_TIME: Duration = Duration::from_secs(1);
/// A response below both sizes cannot have been truncated, whatever its sender's release and memory
/// budget.
const WHOLE_RESPONSE_EVENTS: usize = 200;
const WHOLE_RESPONSE_BYTES: usize = 16 << 10;
/// A partition is still followed for this long after its last watcher leaves, in case the watcher
/// reconnects.
const LINGER: Duration = Duration::from_secs(60);
/// Maximum concurrent renewals.
const RENEWALS_MAX: usize = 64;
/// A renewal stops counting toward `RENEWALS_MAX` after this long, since its partition may have no
/// leader.
const RENEWAL_SLOT_TIME: Duration = Duration::from_millis(50);
/// The first renewal attempts use a short timeout, so that a new watch detects an unavailable
/// partition quickly. That timeout is scaled with the election timeout.
const QUICK_RENEWALS: u32 = 5;
const QUICK_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a node is polled for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Attempt {
    /// The last poll succeeded. Only this kind of poll waits for events.
    Regular,
    /// A new prefix waits for the response.
    Refresh,
    /// Another replica has failed.
    Failover,
    /// All replicas have failed.
    Recheck,
}

/// A completed request.
enum Response {
    Polled(Polled),
    Renewed {
        partition: PartitionId,
        began: Instant,
        requested_at: Time,
        retention: Retention,
        leader: NodeId,
    },
    /// Peers can reach the leaders of these partitions.
    LeadersFound(Vec<PartitionId>),
    NotRenewed {
        partition: PartitionId,
        began: Instant,
        error: RequestError,
        probe: Option<Probe>,
    },
}

/// A completed poll.
struct Polled {
    request: u64,
    requested_at: Time,
    node: NodeId,
    partitions: Vec<PartitionId>,
    found: EventsFound,
}

/// The requests in progress.
struct Requests {
    running: FuturesUnordered<BoxFuture<'static, Response>>,
    last_poll: u64,
    /// When the regular polls end. The shared deadline lets a node's partitions merge into one poll
    /// again.
    wait_until: Instant,
    next_leader_search: Instant,
}

/// Follows partitions until no feed is left.
pub(super) async fn follow(shared: Arc<Shared>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let now = Instant::now();
    let mut requests = Requests {
        running: FuturesUnordered::new(),
        last_poll: 0,
        wait_until: now,
        next_leader_search: now,
    };
    let mut earliest_round = now;
    let mut is_round_due = true;

    loop {
        tokio::select! {
            Some(response) = requests.running.next() => {
                if shared.apply_response(response) >= BACKLOG_EVENTS {
                    earliest_round = Instant::now();
                }
                is_round_due = true;
            }
            _ = ticks.tick() => {
                shared.tick();
                requests.search_leaders(&shared);
                is_round_due = true;
            }
            () = shared.changed.notified() => is_round_due = true,
            () = sleep_until(earliest_round.into()), if is_round_due => {
                let has_more = requests.round(&shared);
                shared.progressed.notify_waiters();
                let Some(has_more) = has_more else { break };
                earliest_round = Instant::now() + ROUND_SPACING;
                is_round_due = has_more;
            }
        }
    }
    shared.values.remove_idle(Duration::ZERO);
}

impl Requests {
    /// Sends the requests that are due. Returns whether renewals are still pending, or `None` if no
    /// feed is left.
    fn round(&mut self, shared: &Arc<Shared>) -> Option<bool> {
        let mut state = shared.state();
        if state.feeds.is_empty() {
            state.is_following = false;
            return None;
        }
        let now = Instant::now();
        self.poll(shared, &mut state, now);
        Some(self.renew(shared, &mut state, now))
    }

    fn poll(&mut self, shared: &Arc<Shared>, state: &mut State, now: Instant) {
        let mut polls: BTreeMap<(NodeId, Attempt, bool), (u64, Vec<EventCursor>)> = BTreeMap::new();
        for (&partition, feed) in state.feeds.iter_mut().filter(|(_, it)| it.is_poll_due(now)) {
            let Some(node) = shared.router.event_source(partition, feed.origin, &feed.poll.failed)
            else {
                feed.back_off(now);
                continue;
            };
            let attempt = Attempt::of(feed);
            let has_all_keys = feed.poll.needs_all_keys;
            let (id, cursors) = polls.entry((node, attempt, has_all_keys)).or_insert_with(|| {
                self.last_poll += 1;
                (self.last_poll, Vec::new())
            });
            let is_long = attempt == Attempt::Regular;
            feed.poll.request =
                Some(PollRequest { id: *id, node, is_long, has_all_keys, is_outdated: false });
            cursors.push(feed.cursor(partition, feed.through, feed.seen));
        }
        if self.wait_until < now + LONG_POLL_TIME / 10 {
            self.wait_until = now + LONG_POLL_TIME;
        }

        let prefixes = shared.poll_prefixes(state, now);
        for ((node, attempt, has_all_keys), (request, cursors)) in polls {
            let (wait_until, grace) = match attempt {
                Attempt::Regular => (self.wait_until, shared.scaled(GRACE)),
                Attempt::Refresh | Attempt::Failover => (now, shared.scaled(2 * GRACE)),
                Attempt::Recheck => (now, RESPONSE_MARGIN),
            };
            let router = Arc::clone(&shared.router);
            let prefixes = prefixes.clone().filter(|_| !has_all_keys);
            let poll = async move {
                let partitions = cursors.iter().map(|cursor| cursor.partition).collect();
                let requested_at = clock::now();
                let found = router.events(node, cursors, prefixes, wait_until, grace).await;
                Response::Polled(Polled { request, requested_at, node, partitions, found })
            };
            self.running.push(poll.boxed());
        }
    }

    /// Queries peers about unavailable partitions, to distinguish an outage from this node being
    /// cut off.
    fn search_leaders(&mut self, shared: &Shared) {
        let now = Instant::now();
        if now < self.next_leader_search {
            return;
        }
        let partitions = shared.state().leaderless_sample();
        if partitions.is_empty() {
            return;
        }
        let router = Arc::clone(&shared.router);
        let deadline = now + shared.scaled(LEADER_SEARCH_TIME);
        self.next_leader_search = deadline;
        let search = async move {
            Response::LeadersFound(router.find_leaders_via_peers(partitions, deadline).await)
        };
        self.running.push(search.boxed());
    }

    /// Sends the renewals that are due. Returns whether some must wait for a slot.
    fn renew(&mut self, shared: &Arc<Shared>, state: &mut State, now: Instant) -> bool {
        let running = state.feeds.values().filter_map(|feed| feed.renewal.running_since);
        let mut slots_used = running.filter(|began| *began + RENEWAL_SLOT_TIME > now).count();
        let mut has_more = false;
        let due = state.feeds.iter_mut().filter(|(_, feed)| feed.is_renewal_due(now));
        for (&partition, feed) in due {
            if slots_used >= RENEWALS_MAX && !feed.renewal.is_urgent {
                has_more = true;
                continue;
            }
            slots_used += 1;
            feed.renewal.running_since = Some(now);

            let timeout = match feed.renewal.backoff.failures() < QUICK_RENEWALS {
                true => shared.scaled(QUICK_RENEWAL_TIMEOUT),
                false => RENEWAL_TIMEOUT,
            };
            let router = Arc::clone(&shared.router);
            let began = now;
            let is_started = feed.is_started;
            let grace = shared.scaled(GRACE);
            let renewal = async move {
                let requested_at = clock::now();
                match router.keep_events(partition, began + timeout).await {
                    Ok((retention, leader)) => {
                        Response::Renewed { partition, began, requested_at, retention, leader }
                    }
                    Err(error) => {
                        let probe = match is_started {
                            true => None,
                            false => Some(router.probe(partition, grace).await),
                        };
                        Response::NotRenewed { partition, began, error, probe }
                    }
                }
            };
            self.running.push(renewal.boxed());
        }
        has_more
    }
}

impl Polled {
    /// Derives confirmations for an older peer that sends none: its current replicas were in
    /// contact with a leader within `silence_max`.
    fn implied_confirmations(&self, silence_max: Duration) -> Vec<Confirmation> {
        let events: usize = self.found.updates.iter().map(|update| update.events.len()).sum();
        if events >= WHOLE_RESPONSE_EVENTS || self.found.size() >= WHOLE_RESPONSE_BYTES {
            return Vec::new();
        }
        let unserved = BTreeSet::from_iter(&self.found.unserved);
        let current = self.partitions.iter().filter(|partition| !unserved.contains(partition));
        let time = self.requested_at - silence_max;
        current
            .filter_map(|partition| Confirmation::new(*partition, time, self.requested_at))
            .collect()
    }
}

impl Attempt {
    fn of(feed: &Feed) -> Self {
        match (feed.is_unavailable(), feed.poll.failed.is_empty()) {
            (false, true) if feed.poll.needs_refresh => Self::Refresh,
            (false, true) => Self::Regular,
            (false, false) => Self::Failover,
            (true, _) => Self::Recheck,
        }
    }
}

impl Shared {
    /// Applies a response. Returns the number of new events.
    fn apply_response(&self, response: Response) -> usize {
        let mut state = self.state();
        let now = Instant::now();

        match response {
            Response::Polled(mut polled) => {
                if polled.found.confirmations.is_none() {
                    let implied = polled.implied_confirmations(self.scaled(SILENCE_MAX));
                    polled.found.confirmations = Some(implied);
                }
                let (items, advances) = state.polled(polled);
                let count = items.len();
                state.publish(items, &advances, &self.budget);
                return count;
            }
            Response::Renewed { partition, began, requested_at, retention, leader } => {
                if let Some(feed) = state.renewing(partition, began) {
                    feed.renewed(partition, retention, leader, requested_at);
                }
            }
            Response::LeadersFound(partitions) => {
                for partition in partitions {
                    if let Some(feed) =
                        state.feeds.get_mut(&partition).filter(|feed| feed.is_unavailable())
                    {
                        feed.evidence.report_leader(clock::now(), self.limits());
                    }
                }
            }
            Response::NotRenewed { partition, began, error, probe } => {
                if let Some(feed) = state.renewing(partition, began) {
                    feed.renewal_failed(error, now);
                    // Start without retention only if there is no leader. A partition that is
                    // merely slow accepts writes, and would not record their events.
                    if let Some(probe) = probe.filter(|probe| !probe.has_leader) {
                        feed.start_unavailable(probe.newest, now);
                    }
                }
            }
        }
        0
    }

    fn tick(&self) {
        let mut state = self.state();
        if let Some(view) = self.router.view() {
            state.set_history(History::of(&view));
        }
        state.drop_unwatched_feeds();
        state.tick_watchers(Instant::now() + TICK / 2, self.limits(), &self.budget);
        drop(state);
        self.values.remove_idle(values::UNUSED_TTL);
    }
}

impl State {
    /// Returns the feed if it is still waiting for this renewal. The feed may have been dropped and
    /// recreated.
    fn renewing(&mut self, partition: PartitionId, began: Instant) -> Option<&mut Feed> {
        self.feeds.get_mut(&partition).filter(|feed| feed.renewal.running_since == Some(began))
    }

    /// Returns the feed if it is still waiting for this poll.
    fn polling(&mut self, partition: PartitionId, request: u64) -> Option<&mut Feed> {
        let feed = self.feeds.get_mut(&partition)?;
        feed.poll.request.is_some_and(|current| current.id == request).then_some(feed)
    }

    /// Advances the feeds of a poll, and returns their new events.
    fn polled(&mut self, polled: Polled) -> (Vec<Item>, Advances) {
        let Polled { request, requested_at, node, partitions, found } = polled;

        let mut items = Vec::new();
        let mut advances = Advances::new();
        for update in found.updates {
            let partition = update.partition;
            let Some(feed) = self.polling(partition, request) else { continue };
            feed.seen = feed.seen.max(update.seen);
            let after = feed.through;
            let anchor = found.anchors.get(&partition).copied();
            if update.through <= after {
                continue;
            }

            feed.through = update.through;
            feed.origin = node;
            if let Some(anchor) = anchor {
                feed.anchors.advance(anchor);
            }
            advances.insert(partition, after..=update.through);
            let events = update.events.into_iter().filter(|event| event.version > after);
            items.extend(events.map(|event| Item { partition, event, anchor, source: node }));
        }

        for partition in found.truncated {
            if self.polling(partition, request).is_some() {
                self.drop_truncated_feed(partition);
            }
        }

        let received_at = clock::now();
        for confirmation in found.confirmations.into_iter().flatten() {
            if let Some(feed) = self.polling(confirmation.partition, request) {
                feed.evidence.confirm(confirmation.time(requested_at).min(received_at));
            }
        }

        let unserved = BTreeSet::from_iter(found.unserved);
        let now = Instant::now();
        for partition in partitions {
            if unserved.contains(&partition) {
                let Some(feed) = self.feeds.get_mut(&partition) else { continue };
                feed.poll.note_failure(request, node);
            } else if let Some(feed) = self.polling(partition, request) {
                feed.poll_succeeded(node, now);
            }
        }
        (items, advances)
    }

    fn publish(&self, items: Vec<Item>, advances: &Advances, budget: &Budget) {
        if advances.is_empty() {
            return;
        }
        self.trim_queues(budget);
        let batch = Batch::new(items, &budget.queues);
        for watcher in self.watchers.values() {
            watcher.update(|queue| queue.push_live(&batch, advances));
        }
    }

    fn drop_unwatched_feeds(&mut self) {
        let now = Instant::now();
        let is_all_watched = self.scopes.keys().any(|scope| scope.count > 1);
        self.feeds.retain(|partition, feed| {
            if is_all_watched || self.scopes.contains_key(&Scope::single(*partition)) {
                feed.unwatched_since = None;
                return true;
            }
            now < *feed.unwatched_since.get_or_insert(now) + LINGER
        });
    }
}
