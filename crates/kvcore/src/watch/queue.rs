//! The queue and position of one watcher.
//!
//! A watcher is normally at the head of each feed, and its queue shares the node's batches. In a
//! partition where it is behind or ahead of the head, it has a cursor: every matching event up to
//! the cursor has been sent or queued, and no later event has.
//!
//! A watcher that is behind skips live events and reads from the replicas instead. A queue can
//! therefore be dropped at any time without losing an event, by converting it into cursors.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use placement::PartitionId;

use super::batch::{Batch, Item, Progress, Token};
use super::token::{ANCHORS_MAX, Position};
use super::{Pool, Pools, Scope};
use crate::log_summary::Anchor;
use crate::partition::{Change, KeyEvent};
use crate::{Time, Version};

/// Memory of one cursor in a half-full B-tree.
pub const CURSOR_BYTES: usize = 64;
/// The intervals between `progress` events that a watcher may request. The maximum is also the
/// interval between tokens.
pub const PROGRESS_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(250)..=Duration::from_secs(10);
/// The capacity that an empty queue keeps.
const SLOTS_KEPT: usize = 4;

/// How a response moved the head of each feed: from the range's start to its end.
pub type Advances = BTreeMap<PartitionId, RangeInclusive<Version>>;

/// A message for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification {
    /// A key changed.
    Event(Item),
    /// A resume token, with the stream's freshness.
    Progress(Arc<Progress>),
    /// Only the freshness. The token is not sent unless it is due, because it can be long.
    Freshness(Arc<Progress>),
}

/// The filter and options of a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// Only events for keys with this prefix are sent.
    pub prefix: Bytes,
    /// Whether to also send touch events, which change only the expiry time, and read-only events.
    pub all: bool,
    /// Whether the watch resumes only when all of its partitions are available, and sends its first
    /// token only after all missed events.
    pub needs_full_resume: bool,
    /// The maximum time between two freshness reports, if it is shorter than the interval between
    /// tokens.
    pub progress_interval: Option<Duration>,
    /// Whether an admin's watch also runs while the cluster is closed.
    pub bypasses_closure: bool,
}

impl Subscription {
    fn matches(&self, event: &KeyEvent) -> bool {
        match event.change {
            Change::Put | Change::Deleted | Change::Expired => event.key.starts_with(&self.prefix),
            Change::Touched => self.all && event.key.starts_with(&self.prefix),
            Change::ReadOnly => self.all,
        }
    }
}

/// A watcher's position in a partition, if it differs from the head of the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub after: Version,
    /// The first token is withheld until the cursor reaches this version.
    pub target: Version,
    /// Whether the last attempt to read an event or its value failed.
    pub has_failed: bool,
}

/// What a watcher does next.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    Send(Notification),
    /// Read the partitions in which the watcher is behind.
    CatchUp,
    Wait,
    End,
}

/// The state of a watcher. After changing it, call [`Queue::recharge`].
#[derive(Debug)]
pub struct Queue<P: Pool> {
    pub(super) scope: Scope,
    /// When the watch request arrived.
    pub(super) opened_at: Time,
    subscription: Subscription,
    entries: VecDeque<Entry<P>>,
    pub(super) cursors: BTreeMap<PartitionId, Cursor>,
    /// The resume token's anchors in unavailable partitions. New tokens repeat these anchors until
    /// they are checked.
    pub(super) unchecked: Vec<(PartitionId, Anchor)>,

    /// Whether the watcher has received a token on this stream.
    pub(super) has_begun: bool,
    pub(super) needs_token: bool,
    has_token_queued: bool,
    needs_freshness: bool,
    /// When the last token was queued. `freshness_at` also counts freshness reports without a
    /// token.
    token_at: Time,
    freshness_at: Time,
    /// The freshness of the last token that the watcher has received.
    confirmed_at: Option<Time>,

    pub needs_catch_up: bool,
    /// Whether the stream ends after the queued entries. Nothing further is queued.
    pub is_over: bool,
    /// When the watcher last polled for a notification.
    pub polled_at: Time,

    pub(super) pools: Pools<P>,
    entries_charge: P::Permit,
    cursors_charge: P::Permit,
}

#[derive(Debug)]
enum Entry<P: Pool> {
    /// The range starts at a matching event.
    Events(Arc<Batch<P>>, Range<usize>),
    Token {
        token: Arc<Token<P>>,
        is_sent: bool,
    },
}

impl<P: Pool> Queue<P> {
    /// Creates a watcher at the head of its feeds that has not received a token yet.
    pub(super) fn new(
        scope: Scope,
        subscription: Subscription,
        pools: Pools<P>,
        (opened_at, now): (Time, Time),
    ) -> Self {
        Self {
            scope,
            opened_at,
            subscription,
            entries: VecDeque::new(),
            cursors: BTreeMap::new(),
            unchecked: Vec::new(),
            has_begun: false,
            needs_token: true,
            has_token_queued: false,
            needs_freshness: false,
            token_at: now,
            freshness_at: now,
            confirmed_at: None,
            needs_catch_up: false,
            is_over: false,
            polled_at: now,
            entries_charge: pools.queues.charge(0),
            cursors_charge: pools.cursors.charge(0),
            pools,
        }
    }

    pub fn prefix(&self) -> &[u8] {
        &self.subscription.prefix
    }

    /// Returns whether [`Queue::pop`] would return anything but [`Next::Wait`].
    pub fn has_work(&self) -> bool {
        !self.entries.is_empty() || self.needs_catch_up || self.is_over
    }

    /// Returns whether the watcher is behind or ahead of a feed.
    pub fn has_cursors(&self) -> bool {
        !self.cursors.is_empty()
    }

    /// Returns whether an unavailable partition may have lost writes from before the watcher's token.
    pub fn has_unchecked_token(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// Takes the next notification, or returns what to do instead.
    pub fn pop(&mut self, now: Time) -> Next {
        self.polled_at = now;
        match self.entries.pop_front() {
            Some(Entry::Events(batch, range)) => {
                let item = batch.items[range.start].clone();
                if let Some(rest) = self.entry(&batch, range.start + 1..range.end) {
                    self.entries.push_front(rest);
                }
                Next::Send(Notification::Event(item))
            }
            Some(Entry::Token { token, is_sent }) => {
                assert!(self.has_token_queued, "a rewind drops the queued token with its events");
                self.has_token_queued = false;
                self.has_begun = true;
                self.confirmed_at = self.confirmed_at.max(token.progress.freshness.confirmed_at);
                let notification =
                    if is_sent { Notification::Progress } else { Notification::Freshness };
                Next::Send(notification(Arc::clone(&token.progress)))
            }
            None if self.is_over => Next::End,
            None => {
                self.entries.shrink_to(SLOTS_KEPT);
                self.recharge();
                if std::mem::take(&mut self.needs_catch_up) { Next::CatchUp } else { Next::Wait }
            }
        }
    }

    /// Queues the live events by which the feeds have advanced.
    pub fn push_live(&mut self, batch: &Arc<Batch<P>>, advances: &Advances) {
        let range = batch.range(self.scope);
        if self.cursors.is_empty() {
            return self.push(batch, range);
        }

        let is_next = |item: &Item| {
            self.cursors.get(&item.partition).is_none_or(|cursor| {
                let is_behind = cursor.after < *advances[&item.partition].start();
                !is_behind && item.event.version > cursor.after
            })
        };
        let wanted =
            batch.items[range.clone()].iter().filter(|it| self.subscription.matches(&it.event));
        let own: Option<Vec<Item>> = match wanted.clone().all(is_next) {
            true => None,
            false => Some(wanted.filter(|item| is_next(item)).cloned().collect()),
        };

        for (partition, advance) in advances {
            if self.cursors.get(partition).is_some_and(|cursor| advance.contains(&cursor.after)) {
                self.cursors.remove(partition);
            }
        }

        match own {
            None => self.push(batch, range),
            Some(items) => {
                // Many watchers may each need a private copy, so enforce the budget here.
                let is_over_budget = self.pools.queues.is_full() && !items.is_empty();
                self.push_own(items, batch.created_at);
                if is_over_budget {
                    self.rewind();
                }
            }
        }
    }

    /// Queues events that were read for this watcher alone.
    pub(super) fn push_own(&mut self, mut items: Vec<Item>, now: Time) {
        items.retain(|item| self.subscription.matches(&item.event));
        if !items.is_empty() {
            let batch = Batch::new(items, &self.pools.queues, now);
            self.push(&batch, 0..batch.items.len());
        }
    }

    /// Advances a cursor over the events after `read.start()` up to `read.end()`, but not past the
    /// head of the feed.
    ///
    /// Returns the versions to queue as an exclusive start and an inclusive end. Returns `None` if
    /// the read makes no progress or would leave a gap.
    pub(super) fn advance(
        &mut self,
        partition: PartitionId,
        read: RangeInclusive<Version>,
        head: Version,
    ) -> Option<(Version, Version)> {
        let cursor = self.cursors.get_mut(&partition)?;
        let after = cursor.after;
        let through = head.min(*read.end());
        if after < *read.start() || through <= after {
            return None;
        }
        cursor.after = through;
        cursor.has_failed = false;
        if through == head {
            self.cursors.remove(&partition);
        }
        Some((after, through))
    }

    /// Whether to queue a token now.
    ///
    /// The first token of a resumed watch follows the events that the watcher has missed. Unless
    /// `needs_full_resume` is set, it does not wait for events that cannot be read.
    pub(super) fn is_token_due(&self, is_unavailable: impl Fn(PartitionId) -> bool) -> bool {
        let is_awaited = |(partition, cursor): (&PartitionId, &Cursor)| {
            let is_stuck = cursor.has_failed && is_unavailable(*partition);
            cursor.after < cursor.target && (self.subscription.needs_full_resume || !is_stuck)
        };
        (self.needs_token || self.needs_freshness)
            && !self.has_token_queued
            && !self.is_over
            && (self.has_begun || !self.cursors.iter().any(is_awaited))
    }

    /// Marks a token or a freshness report as due if its interval ends before `time`.
    pub(super) fn check_intervals(&mut self, time: Time) {
        self.needs_token |= self.token_at + *PROGRESS_INTERVALS.end() < time;
        self.needs_freshness |=
            self.subscription.progress_interval.is_some_and(|it| self.freshness_at + it < time);
    }

    /// Queues a token. `shared` is the token for `heads`.
    pub(super) fn push_token(&mut self, heads: &Position, shared: &Arc<Token<P>>, now: Time) {
        assert!(!self.is_over, "a stream that has lost events gets no later token");

        let token = if self.cursors.is_empty() && self.unchecked.is_empty() {
            Arc::clone(shared)
        } else if self.has_begun && self.pools.queues.is_full() {
            return;
        } else {
            let mut position = heads.clone();
            let mut freshness = shared.progress.freshness.clone();
            for (partition, cursor) in &self.cursors {
                let version = &mut position.versions[(partition.get() - self.scope.first) as usize];
                if std::mem::replace(version, cursor.after) > cursor.after {
                    // The feed's confirmation covers events that this watcher has not received.
                    freshness.confirmed_at = freshness.confirmed_at.min(self.confirmed_at);
                    freshness.behind.push(*partition);
                }
            }
            freshness.behind.sort_unstable();
            freshness.behind.dedup();

            let unchecked = self.unchecked.iter().take(ANCHORS_MAX / 2);
            position.anchors = unchecked.chain(&heads.anchors).take(ANCHORS_MAX).copied().collect();
            Token::new(&position, freshness, &self.pools.queues, now)
        };

        let is_sent = std::mem::take(&mut self.needs_token);
        self.needs_freshness = false;
        self.has_token_queued = true;
        self.freshness_at = now;
        if is_sent {
            self.token_at = self.freshness_at;
        }
        self.entries.push_back(Entry::Token { token, is_sent });
    }

    /// Returns when the oldest queued entry was created.
    pub fn oldest(&self) -> Option<Time> {
        self.entries.front().map(|entry| match entry {
            Entry::Events(batch, _) => batch.created_at,
            Entry::Token { token, .. } => token.created_at,
        })
    }

    /// Replaces the queue with cursors. Evicts the watcher if the cursors do not fit.
    pub fn rewind(&mut self) {
        for entry in std::mem::take(&mut self.entries) {
            let Entry::Events(batch, range) = entry else { continue };
            for item in &batch.items[range] {
                if self.subscription.matches(&item.event) {
                    self.move_before(item);
                }
            }
        }
        self.needs_token = true;
        self.has_token_queued = false;
        self.needs_catch_up = true;
        self.recharge();
        if self.is_over || (self.pools.cursors.is_full() && !self.cursors.is_empty()) {
            self.evict();
        }
    }

    /// Puts back the last popped event, so that other partitions can go first.
    pub fn postpone(&mut self, item: &Item) {
        self.move_before(item).has_failed = true;
        self.rewind();
    }

    /// Ends the stream immediately. The watcher resumes with its last token.
    pub fn evict(&mut self) {
        self.is_over = true;
        self.entries = VecDeque::new();
        self.cursors.clear();
        self.recharge();
    }

    fn move_before(&mut self, item: &Item) -> &mut Cursor {
        let version = item.event.version;
        let after = Version(version.get().saturating_sub(1));
        let new = Cursor { after, target: version, has_failed: false };
        let cursor = self.cursors.entry(item.partition).or_insert(new);
        cursor.after = cursor.after.min(after);
        cursor.target = cursor.target.max(version);
        cursor
    }

    fn push(&mut self, batch: &Arc<Batch<P>>, range: Range<usize>) {
        if !self.is_over
            && let Some(entry) = self.entry(batch, range)
        {
            self.entries.push_back(entry);
            self.needs_token = true;
        }
    }

    fn entry(&self, batch: &Arc<Batch<P>>, range: Range<usize>) -> Option<Entry<P>> {
        let first =
            range.clone().find(|index| self.subscription.matches(&batch.items[*index].event))?;
        Some(Entry::Events(Arc::clone(batch), first..range.end))
    }

    /// Updates the memory charges. The `SLOTS_KEPT` slots are not charged, because no eviction
    /// could free them.
    pub fn recharge(&mut self) {
        let slots = self.entries.capacity().saturating_sub(SLOTS_KEPT);
        P::resize(&mut self.entries_charge, slots * size_of::<Entry<P>>());
        P::resize(&mut self.cursors_charge, self.cursors.len() * CURSOR_BYTES);
    }
}

#[cfg(test)]
mod tests;
