//! Polls replicas for events.
//!
//! Each round has one poll per node. No poll waits for or cancels another. A failing partition is
//! polled separately, so it never cuts short the long poll of the other partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use placement::{NodeId, PartitionId};

use super::events::{EventCursor, EventsFound, RESPONSE_MARGIN};
use super::feed::{Feed, PollRequest};
use super::queue::Advances;
use super::{Feeds, Item, Limits};
use crate::partition::Prefixes;
use crate::routing::{Network, candidates};
use crate::{GroupId, Time};

/// The long poll duration: a replica without events responds after this long. It bounds the time to
/// detect a paused node.
const LONG_POLL_TIME: Duration = Duration::from_millis(500);

/// A request for events that the driver must send. Without a response by `grace` after `wait_until`,
/// all of its partitions are unserved.
#[derive(Debug)]
pub struct EventPoll {
    pub node: NodeId,
    pub cursors: Vec<EventCursor>,
    /// `None` for all keys.
    pub prefixes: Option<Prefixes>,
    pub wait_until: Time,
    pub grace: Duration,
    id: u64,
    requested_at: Time,
}

/// How a response has changed the feeds.
#[derive(Debug, Default)]
pub struct Advance {
    /// The new events.
    pub items: Vec<Item>,
    pub versions: Advances,
    /// The partitions whose events were discarded. The watches that include one must end.
    pub truncated: Vec<PartitionId>,
}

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

/// Returns the node to poll for a partition's events: this node if its replica is current, else
/// `last`, the node that served them last, else another replica. Returns `None` once all
/// replicas are in `failed`.
pub fn poll_source(
    network: &impl Network,
    partition: PartitionId,
    (last, failed): (NodeId, &[NodeId]),
    is_local_current: impl FnOnce() -> bool,
) -> Option<NodeId> {
    let local = network.node();
    let is_unchanged = failed.is_empty() && last == local;
    if is_unchanged || (!failed.contains(&local) && is_local_current()) {
        return Some(local);
    }
    if failed.is_empty() {
        return Some(last);
    }

    let view = network.view()?;
    candidates::choose(network, (*view).as_ref(), GroupId::of_partition(partition), None, failed)
}

impl<E> Feeds<E> {
    /// Returns the polls to send now. `source` calls [`poll_source`].
    pub fn due_polls(
        &mut self,
        source: impl Fn(PartitionId, (NodeId, &[NodeId])) -> Option<NodeId>,
        now: Time,
        limits: Limits,
    ) -> Vec<EventPoll> {
        let mut polls: BTreeMap<(NodeId, Attempt, bool), (u64, Vec<EventCursor>)> = BTreeMap::new();
        for (&partition, feed) in self.feeds.iter_mut().filter(|(_, it)| it.is_poll_due(now)) {
            let Some(node) = source(partition, (feed.origin, &feed.poll.failed)) else {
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
            cursors.push(feed.cursor(feed.through, feed.seen));
        }

        if self.wait_until < now + LONG_POLL_TIME / 10 {
            self.wait_until = now + LONG_POLL_TIME;
        }
        let prefixes = self.poll_prefixes();

        let mut due = Vec::new();
        for ((node, attempt, has_all_keys), (id, cursors)) in polls {
            let (wait_until, grace) = match attempt {
                Attempt::Regular => (self.wait_until, limits.grace),
                Attempt::Refresh | Attempt::Failover => (now, 2 * limits.grace),
                Attempt::Recheck => (now, RESPONSE_MARGIN),
            };
            let prefixes = prefixes.filter(|_| !has_all_keys).cloned();
            due.push(EventPoll {
                node,
                cursors,
                prefixes,
                wait_until,
                grace,
                id,
                requested_at: now,
            });
        }
        due
    }

    /// Advances the feeds of a poll.
    pub fn polled(&mut self, poll: &EventPoll, found: EventsFound, now: Time) -> Advance {
        let mut advance = Advance::default();
        for update in found.updates {
            let partition = update.partition;
            let Some(feed) = self.polling(partition, poll) else { continue };
            feed.seen = feed.seen.max(update.seen);
            let after = feed.through;
            if update.through <= after {
                continue;
            }

            feed.through = update.through;
            feed.origin = poll.node;
            let anchor = found.anchors.get(&partition).copied();
            if let Some(anchor) = anchor {
                feed.anchors.advance(anchor, now);
            }
            advance.versions.insert(partition, after..=update.through);
            let events = update.events.into_iter().filter(|event| event.version > after);
            let items = events.map(|event| Item { partition, event, anchor, source: poll.node });
            advance.items.extend(items);
        }

        for partition in found.truncated {
            if self.polling(partition, poll).is_some() {
                self.feeds.remove(&partition);
                advance.truncated.push(partition);
            }
        }

        for confirmation in found.confirmations {
            if let Some(feed) = self.polling(confirmation.partition, poll) {
                feed.evidence.confirm(confirmation.time(poll.requested_at).min(now));
            }
        }

        let unserved = BTreeSet::from_iter(found.unserved);
        for partition in poll.partitions() {
            if unserved.contains(&partition) {
                let Some(feed) = self.feeds.get_mut(&partition) else { continue };
                feed.poll.note_failure(poll.id, poll.node);
            } else if let Some(feed) = self.polling(partition, poll) {
                feed.poll_succeeded(poll.node, now);
            }
        }
        advance
    }

    /// Returns the feed if it is still waiting for this poll.
    fn polling(&mut self, partition: PartitionId, poll: &EventPoll) -> Option<&mut Feed<E>> {
        let feed = self.feeds.get_mut(&partition)?;
        feed.poll.request.is_some_and(|current| current.id == poll.id).then_some(feed)
    }
}

impl EventPoll {
    fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.cursors.iter().map(|cursor| cursor.partition)
    }
}

impl Attempt {
    fn of<E>(feed: &Feed<E>) -> Self {
        match (feed.is_unavailable(), feed.poll.failed.is_empty()) {
            (false, true) if feed.poll.needs_refresh => Self::Refresh,
            (false, true) => Self::Regular,
            (false, false) => Self::Failover,
            (true, _) => Self::Recheck,
        }
    }
}
