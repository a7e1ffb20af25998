//! Serves a watch with the [feeds and queues of `kvcore`](kvcore::watch), as a node does.
//!
//! Each connection has feeds of its own. The simulated replicas send no anchors or confirmations.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kvcore::GroupId;
use kvcore::partition::{Command, Prefixes};
use kvcore::routing::{Network, RequestOptions};
use kvcore::transaction::runtime::{Runtime, timeout_at};
use kvcore::transaction::serve::Store;
use kvcore::watch::events::{EventCursor, EventsFound, Probe, RESPONSE_MARGIN, Retention};
use kvcore::watch::{
    Batch, CountingPool, EventPoll, Feeds, HistoryId, Limits, Next, Notification, Obstacle,
    Opening, PageRequest, Pool, Pools, Queue, RenewalRequest, Source, TICK, poll_source,
};
use placement::{NodeId, PartitionId};

use super::router::{Call, Served};
use super::tasks::Task;
use crate::simulation::profile::MILLIS;
use crate::simulation::watchers::Connection;
use crate::simulation::world::World;

/// How long a partition retains events. It is short, so that a watcher that stays away loses them.
const RETENTION_MS: u64 = 3000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
const ROUND_SPACING: u64 = 10 * MILLIS;
/// How often a long poll looks for events.
const LOOK_INTERVAL: u64 = 50 * MILLIS;

/// A completed request.
enum Response {
    Polled(EventPoll, EventsFound),
    Renewed(RenewalRequest, (Retention, NodeId)),
    NotRenewed(RenewalRequest, Option<Probe>),
    Page(Source, Option<(PageRequest, EventsFound)>),
}

/// A node's side of a connection.
struct Stream<'a> {
    task: &'a Task,
    connection: Connection,
    limits: Limits,
    pools: Pools<CountingPool>,
    feeds: Feeds<()>,
    opening: Opening,
    /// `None` until the watcher is registered.
    queue: Option<Queue<CountingPool>>,
    requests: FuturesUnordered<LocalBoxFuture<'a, Response>>,
    /// The sources whose pages are being read.
    reading: BTreeSet<Source>,
    other_prefixes: u64,
}

impl World {
    pub(in crate::simulation) fn serve_watch(&mut self, node: usize, connection: Connection) {
        self.spawn(node, async move |task| {
            if let Some(stream) = Stream::new(&task, connection) {
                stream.run().await;
            }
        });
    }
}

impl<'a> Stream<'a> {
    fn new(task: &'a Task, connection: Connection) -> Option<Self> {
        let view = task.view()?;
        let watched = (connection.scope, HistoryId::of(&view));
        let subscription = connection.subscription.clone();
        let from = connection.from.clone();
        let opening = Opening::new(watched, subscription, from, task.core_time());

        let mut limits = Limits::new(|time| time);
        limits.renew_interval = RENEW_INTERVAL;
        let pool = || CountingPool::new(connection.pool_bytes);
        Some(Self {
            task,
            limits,
            pools: Pools { queues: pool(), cursors: pool() },
            connection,
            feeds: Feeds::default(),
            opening: opening.expect("a watcher keeps its scope"),
            queue: None,
            requests: FuturesUnordered::new(),
            reading: BTreeSet::new(),
            other_prefixes: 0,
        })
    }

    /// Returns when the connection ends.
    async fn run(mut self) -> Option<()> {
        let task = self.task;
        let mut next_tick = task.now();

        loop {
            if task.now() >= next_tick {
                next_tick = task.now() + TICK;
                self.tick().await?;
            }
            self.register()?;
            self.deliver()?;
            self.send_requests();

            match timeout_at(task, next_tick, self.requests.next()).await {
                Some(Some(response)) => {
                    self.apply(response);
                    task.sleep(ROUND_SPACING).await;
                }
                Some(None) => task.sleep_until(next_tick).await,
                None => {}
            }
        }
    }

    async fn tick(&mut self) -> Option<()> {
        let number = self.connection.number;
        let is_open = self.task.with(move |world| world.is_watcher_connected(number)).await;
        let history = HistoryId::of(&*self.task.view()?);
        if !is_open || history != self.opening.history || self.feeds.set_history(history) {
            return None;
        }

        if self.chance(self.connection.new_prefixes_per_mille) {
            self.other_prefixes += 1;
            self.feeds.add_prefix(format!("other/{}/", self.other_prefixes).as_bytes());
        }

        let mut tick = self.feeds.begin_tick(self.task.core_time(), self.limits);
        if let Some(queue) = &mut self.queue {
            self.feeds.tick_queue(&mut tick, queue);
        }
        Some(())
    }

    fn register(&mut self) -> Option<()> {
        if self.queue.is_some() {
            return Some(());
        }

        let node = (self.task.node_id, &self.pools);
        let now = self.task.core_time();
        match self.feeds.register(&mut self.opening, node, now, self.limits) {
            Ok(registered) => {
                self.queue = Some(registered.queue);
                self.notify(Vec::from_iter(registered.first_token.map(Notification::Progress)));
                Some(())
            }
            Err(Obstacle::Wait(..) | Obstacle::WaitForContact) => Some(()),
            Err(Obstacle::CutOff(_) | Obstacle::Unavailable(_)) => None,
            Err(Obstacle::TooOld { .. }) => {
                let number = self.connection.number;
                self.task.update(move |world| world.watch_token_expires(number));
                None
            }
        }
    }

    /// Sends the client what it takes of its queue.
    fn deliver(&mut self) -> Option<()> {
        let task = self.task;
        let mut notifications = Vec::new();
        let mut is_over = false;

        while !self.chance(self.connection.stalls_per_mille) {
            let Some(queue) = &mut self.queue else { break };
            match queue.pop(task.core_time()) {
                Next::Send(notification) => notifications.push(notification),
                Next::CatchUp => self.read_pages(),
                Next::Wait => break,
                Next::End => {
                    is_over = true;
                    break;
                }
            }
        }

        self.notify(notifications);
        (!is_over).then_some(())
    }

    fn notify(&self, notifications: Vec<Notification>) {
        let number = self.connection.number;
        self.task.check(move |world| world.watcher_receives(number, notifications));
    }

    fn read_pages(&mut self) {
        let (task, Some(queue)) = (self.task, &mut self.queue) else { return };
        for source in self.feeds.sources(queue).into_iter().filter(|it| self.reading.insert(*it)) {
            let request = self.feeds.next_read(queue, source, task.core_time());
            queue.recharge();

            let read = async move {
                task.sleep(source.delay().map_or(0, |delay| delay.as_nanos() as u64)).await;
                let Some(request) = request else { return Response::Page(source, None) };

                let times = (Duration::ZERO, RESPONSE_MARGIN);
                let prefixes = request.prefixes.clone();
                let found = task.events(request.node, &request.cursors, prefixes, times).await;
                Response::Page(source, Some((request, found)))
            };
            self.requests.push(read.boxed_local());
        }
    }

    fn send_requests(&mut self) {
        let task = self.task;
        let limits = self.limits;
        let now = self.task.core_time();
        let prefix = &self.opening.subscription.prefix;
        self.feeds.due_report(|prefixes| _ = prefixes.insert(prefix), now);

        let silence_max = self.connection.silence_max;
        let source = |partition, tried: (NodeId, &[NodeId])| {
            let is_current = || task.gate(partition).is_ok_and(|it| it.keeps_up(now, silence_max));
            poll_source(task, partition, tried, is_current)
        };
        for poll in self.feeds.due_polls(source, now, limits) {
            let request = async move {
                let times = (poll.wait_until.since(now), poll.grace);
                let found =
                    task.events(poll.node, &poll.cursors, poll.prefixes.clone(), times).await;
                Response::Polled(poll, found)
            };
            self.requests.push(request.boxed_local());
        }

        for renewal in self.feeds.due_renewals(now, limits).0 {
            self.requests.push(task.renew(renewal, limits.grace).boxed_local());
        }
    }

    fn apply(&mut self, response: Response) {
        let now = self.task.core_time();
        let limits = self.limits;
        if let Some(queue) = self.queue.as_mut().filter(|_| self.pools.queues.is_full()) {
            queue.rewind();
            self.task.update(|world| world.counters.watch_rewinds += 1);
        }

        match response {
            Response::Polled(poll, found) => {
                let advance = self.feeds.polled(&poll, found, now);
                let Some(queue) = &mut self.queue else { return };
                queue.is_over |= !advance.truncated.is_empty();
                let batch = Batch::new(advance.items, &self.pools.queues, now);
                queue.push_live(&batch, &advance.versions);
            }
            Response::Renewed(renewal, kept) => self.feeds.renewed(renewal, kept, now, limits),
            Response::NotRenewed(renewal, probe) => {
                self.feeds.renewal_failed(renewal, ((), probe), now);
            }
            Response::Page(source, read) => {
                let queue = self.queue.as_mut().expect("only a registered watcher reads pages");
                if let Some((request, found)) = read {
                    self.feeds.apply_page(queue, request, found, now);
                }
                self.reading.remove(&source);
                queue.needs_catch_up = true;
                self.task.update(|world| world.counters.watch_pages += 1);

                if let Some(Obstacle::TooOld { .. }) = self.feeds.expiry(&self.opening)
                    && queue.is_over
                {
                    let number = self.connection.number;
                    self.task.update(move |world| world.watch_token_expires(number));
                }
            }
        }
        self.queue.iter_mut().for_each(Queue::recharge);
    }

    fn chance(&self, per_mille: u64) -> bool {
        self.task.frame(|frame| frame.rng.chance(per_mille))
    }
}

impl Task {
    /// Requests events from a node. Without a response, all partitions are unserved.
    async fn events(
        &self,
        node: NodeId,
        cursors: &[EventCursor],
        prefixes: Option<Prefixes>,
        (wait, grace): (Duration, Duration),
    ) -> EventsFound {
        let call = Call::Events { cursors: cursors.to_vec(), prefixes, wait };
        match self.call(node, cursors[0].partition, call, self.now() + wait + grace).await {
            Ok(Ok(Served::Events(found))) => found,
            Ok(_) | Err(_) => {
                let unserved = cursors.iter().map(|cursor| cursor.partition).collect();
                EventsFound { unserved, ..EventsFound::default() }
            }
        }
    }

    /// Responds once there is something to report, or after `wait`.
    pub(super) async fn serve_events(
        &self,
        cursors: Vec<EventCursor>,
        prefixes: Option<Prefixes>,
        wait: Duration,
    ) -> EventsFound {
        let node = self.node;
        let until = self.now() + wait;
        loop {
            let cursors = cursors.clone();
            let prefixes = prefixes.clone();
            let read =
                move |world: &mut World| world.read_events(node, &cursors, prefixes.as_ref());
            let found = self.with(read).await;
            if !found.is_empty() || self.now() >= until {
                return found;
            }
            self.sleep(self.until(until).min(LOOK_INTERVAL)).await;
        }
    }

    async fn renew(&self, renewal: RenewalRequest, grace: Duration) -> Response {
        let command =
            Command::KeepEvents { millis: RETENTION_MS, with_touches: true, bytes_max: 0 };
        let options = RequestOptions { direct: false, deadline: self.now() + renewal.timeout };

        let routed = self.route_with(renewal.partition, Call::Write(command), options).await;
        if let Ok((Served::Write(outcome), leader)) = routed
            && let Some(retention) = Retention::of(outcome)
        {
            return Response::Renewed(renewal, (retention, leader));
        }

        let probe = match renewal.needs_probe {
            true => Some(self.probe(renewal.partition, grace).await),
            false => None,
        };
        Response::NotRenewed(renewal, probe)
    }

    async fn probe(&self, partition: PartitionId, grace: Duration) -> Probe {
        let mut probe = Probe::default();
        let Some(view) = self.view() else { return probe };

        let cursors = [EventCursor::probe(partition)];
        let ask =
            async |node| (node, self.events(node, &cursors, None, (Duration::ZERO, grace)).await);
        let members = view.members(GroupId::of_partition(partition));
        for (node, found) in join_all(members.iter().map(|member| ask(member.node))).await {
            probe.add(node, &found);
        }
        probe
    }
}
