//! The task that follows partitions: each round sends the requests that the feeds have due.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvcore::Time;
use kvcore::partition::Prefixes;
use kvcore::watch::events::{EventsFound, Probe, Retention};
use kvcore::watch::{
    Advance, Batch, EventPoll, HistoryId, LeaderSearch, RenewalRequest, Scope, TICK, poll_source,
};
use placement::{NodeId, PartitionId};
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use super::budget::WatchBudget;
use super::{Shared, State, values};
use crate::router::Router;
use crate::rpc::error::RequestError;
use crate::runtime::clock;

/// Minimum time between two rounds, so that a stream of writes is read in batches.
const ROUND_SPACING: Duration = Duration::from_millis(10);
/// After a response with this many events, the next round begins immediately.
const BACKLOG_EVENTS: usize = 1000;

/// A completed request.
enum Response {
    Polled(EventPoll, EventsFound),
    Renewed(RenewalRequest, (Retention, NodeId)),
    NotRenewed(RenewalRequest, (RequestError, Option<Probe>)),
    /// Peers can reach the leaders of these partitions.
    LeadersFound(Vec<PartitionId>),
}

/// The requests in progress.
type Requests = FuturesUnordered<BoxFuture<'static, Response>>;

/// Follows partitions until no feed is left.
pub(super) async fn follow(shared: Arc<Shared>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requests = Requests::new();
    let mut earliest_round = Instant::now();
    let mut is_round_due = true;

    loop {
        tokio::select! {
            Some(response) = requests.next() => {
                if shared.apply_response(response) >= BACKLOG_EVENTS {
                    earliest_round = Instant::now();
                }
                is_round_due = true;
            }
            _ = ticks.tick() => {
                shared.tick(&requests);
                is_round_due = true;
            }
            () = shared.changed.notified() => is_round_due = true,
            () = sleep_until(earliest_round.into()), if is_round_due => {
                let has_more = shared.round(&requests);
                shared.progressed.notify_waiters();
                let Some(has_more) = has_more else { break };
                earliest_round = Instant::now() + ROUND_SPACING;
                is_round_due = has_more;
            }
        }
    }
    shared.values.remove_idle(Duration::ZERO);
}

impl Shared {
    /// Sends the requests that are due. Returns whether renewals are still pending, or `None` if no
    /// feed is left.
    fn round(&self, requests: &Requests) -> Option<bool> {
        let mut state = self.state();
        if state.feeds.is_empty() {
            state.is_following = false;
            return None;
        }

        let router = &self.router;
        let now = clock::now();
        let limits = self.limits();
        if let Some(prefixes) = state.due_report(now) {
            let router = Arc::clone(router);
            tokio::spawn(async move { router.report_watched(prefixes).await });
        }

        let source = |partition, tried: (NodeId, &[NodeId])| {
            poll_source(&**router, partition, tried, || {
                router.store().has_current_events(partition)
            })
        };
        for request in state.feeds.due_polls(source, now, limits) {
            requests.push(poll(Arc::clone(router), request).boxed());
        }

        let (renewals, has_more) = state.feeds.due_renewals(now, limits);
        for request in renewals {
            requests.push(renew(Arc::clone(router), request, limits.grace).boxed());
        }
        Some(has_more)
    }

    /// Applies a response. Returns the number of new events.
    fn apply_response(&self, response: Response) -> usize {
        let mut state = self.state();
        let now = clock::now();
        let limits = self.limits();

        match response {
            Response::Polled(request, found) => {
                let advance = state.feeds.polled(&request, found, now);
                let count = advance.items.len();
                state.publish(advance, &self.budget, now);
                return count;
            }
            Response::Renewed(request, kept) => state.feeds.renewed(request, kept, now, limits),
            Response::NotRenewed(request, failure) => {
                state.feeds.renewal_failed(request, failure, now);
            }
            Response::LeadersFound(found) => state.feeds.leaders_found(&found, now, limits),
        }
        0
    }

    fn tick(&self, requests: &Requests) {
        let mut state = self.state();
        let now = clock::now();
        let limits = self.limits();
        if let Some(view) = self.router.view() {
            state.set_history(HistoryId::of(&view.state));
        }
        state.drop_unwatched_feeds(now);
        state.tick_watchers(now, limits, &self.budget);

        if let Some(search) = state.feeds.due_leader_search(now, limits) {
            requests.push(search_leaders(Arc::clone(&self.router), search).boxed());
        }
        drop(state);
        self.values.remove_idle(values::UNUSED_TTL);
    }
}

async fn poll(router: Arc<Router>, mut request: EventPoll) -> Response {
    let wait_until = Instant::now() + request.wait_until.since(clock::now());
    let cursors = request.cursors.clone();
    let prefixes = request.prefixes.take();
    let found = router.events(request.node, cursors, prefixes, wait_until, request.grace).await;
    Response::Polled(request, found)
}

async fn renew(router: Arc<Router>, request: RenewalRequest, grace: Duration) -> Response {
    match router.keep_events(request.partition, false, Instant::now() + request.timeout).await {
        Ok(kept) => Response::Renewed(request, kept),
        Err(error) if request.needs_probe => {
            let probe = router.probe(request.partition, grace).await;
            Response::NotRenewed(request, (error, Some(probe)))
        }
        Err(error) => Response::NotRenewed(request, (error, None)),
    }
}

async fn search_leaders(router: Arc<Router>, search: LeaderSearch) -> Response {
    let deadline = Instant::now() + search.timeout;
    Response::LeadersFound(router.find_leaders_via_peers(search.partitions, deadline).await)
}

impl State {
    fn due_report(&mut self, now: Time) -> Option<Prefixes> {
        let add_watched = |prefixes: &mut Prefixes| {
            for watcher in self.watchers.values() {
                prefixes.insert(watcher.queue().prefix());
            }
        };
        self.feeds.due_report(add_watched, now)
    }

    fn publish(&self, advance: Advance, budget: &WatchBudget, now: Time) {
        for partition in advance.truncated {
            let watchers = self.watchers.values().filter(|it| it.scope.contains(partition));
            watchers.for_each(|watcher| watcher.end());
        }
        if advance.versions.is_empty() {
            return;
        }

        self.trim_queues(budget);
        let batch = Batch::new(advance.items, &budget.queues, now);
        for watcher in self.watchers.values() {
            watcher.update(|queue| queue.push_live(&batch, &advance.versions));
        }
    }

    fn drop_unwatched_feeds(&mut self, now: Time) {
        let is_all_watched = self.scopes.keys().any(|scope| scope.count() > 1);
        let is_watched = |it| is_all_watched || self.scopes.contains_key(&Scope::single(it));
        self.feeds.drop_unwatched(is_watched, now);
    }
}
