//! Decides when a watch can start: once each partition retains events or is known to be unavailable.

use std::sync::Arc;

use placement::{NodeId, PartitionId};

use super::anchors::Verdict;
use super::feed::Feed;
use super::queue::Cursor;
use super::{
    Feeds, HistoryId, Limits, Pool, Pools, Position, Progress, Queue, Scope, Subscription,
};
use crate::Time;
use crate::log_summary::Anchor;

/// A watch that is being opened.
#[derive(Debug)]
pub struct Opening {
    pub scope: Scope,
    pub history: HistoryId,
    pub subscription: Subscription,
    /// Only what leaders confirm after this time can show that the token's writes were lost.
    pub since: Time,
    from: Option<Position>,
    /// The token's anchors that are not confirmed yet.
    anchors: Vec<(PartitionId, Anchor)>,
}

/// The condition that an opening watch waits for in a partition.
#[derive(Clone, Copy, Debug)]
pub enum Awaited {
    Start,
    /// A successful renewal. Needed if all partitions of the watch have started without one.
    Retention,
    Anchor(Anchor),
    Available,
}

/// Why a watch is not registered.
#[derive(Debug)]
pub enum Obstacle {
    /// Try again once [`Feeds::is_satisfied`].
    Wait(PartitionId, Awaited),
    /// No leader has been in contact recently. Try again after the next round.
    WaitForContact,
    /// The watch would miss writes of this partition, but may work on another node.
    CutOff(PartitionId),
    /// The token has expired, but this partition cannot tell whether writes were lost.
    Unavailable(PartitionId),
    /// Some events after the token are no longer available.
    TooOld {
        /// A token for watching from the current position.
        now: String,
        /// Whether the cluster has lost writes that precede the token.
        is_rolled_back: bool,
    },
}

/// A new watcher.
#[derive(Debug)]
pub struct Registered<P: Pool> {
    pub queue: Queue<P>,
    /// `None` if the watch resumes. The token is kept outside the queue, which can be dropped.
    pub first_token: Option<Arc<Progress>>,
}

impl Opening {
    /// Returns `None` if the token is for other partitions.
    #[must_use]
    pub fn new(
        (scope, history): (Scope, HistoryId),
        subscription: Subscription,
        from: Option<Position>,
        since: Time,
    ) -> Option<Self> {
        // A token from another history is too old whatever its scope, because a restored cluster
        // may have different partitions.
        let known = from.as_ref().filter(|from| from.history == history);
        let is_of_scope = |from: &Position| {
            from.first == scope.first() && from.versions.len() == scope.count as usize
        };
        if !known.is_none_or(is_of_scope) {
            return None;
        }

        let mut anchors = known.map(|from| from.anchors.clone()).unwrap_or_default();
        anchors.retain(|(partition, _)| scope.contains(*partition));
        Some(Self { scope, history, subscription, since, from, anchors })
    }

    /// Returns whether the watch has a token of the current history.
    #[must_use]
    pub fn is_resuming(&self) -> bool {
        self.from.as_ref().is_some_and(|from| from.history == self.history)
    }
}

impl<E> Feeds<E> {
    /// Follows a watch's partitions, and creates its queue if it can start. The watch's history must be
    /// [set](Feeds::set_history).
    pub fn register<P: Pool>(
        &mut self,
        opening: &mut Opening,
        (local, pools): (NodeId, &Pools<P>),
        now: Time,
        limits: Limits,
    ) -> Result<Registered<P>, Obstacle> {
        assert_eq!(self.history, Some(opening.history), "versions of two histories never mix");
        let scope = opening.scope;
        self.add_prefix(&opening.subscription.prefix);
        for partition in scope.partitions() {
            let new = || Feed::new(partition, local, opening.since);
            let feed = self.feeds.entry(partition).or_insert_with(new);
            feed.unwatched_since = None;
            feed.renewal.is_urgent |= scope.count == 1;
        }

        if let Some(obstacle) = self.obstacle(opening, now, limits) {
            return Err(obstacle);
        }

        let subscription = opening.subscription.clone();
        let mut queue = Queue::new(scope, subscription, pools.clone(), (opening.since, now));
        let Some(from) = &opening.from else {
            queue.has_begun = true;
            queue.needs_token = false;
            let token = self.position(scope).encode();
            let first_token = Progress { token, freshness: self.freshness(scope) };
            return Ok(Registered { queue, first_token: Some(Arc::new(first_token)) });
        };

        for (partition, after) in from.iter() {
            let target = self.feeds[&partition].through;
            if after != target {
                queue.cursors.insert(partition, Cursor { after, target, has_failed: false });
            }
        }
        queue.unchecked.clone_from(&opening.anchors);
        self.offer_first_token(&mut queue, now);
        queue.recharge();
        Ok(Registered { queue, first_token: None })
    }

    /// Returns whether a watch that has waited since `since` should try to register again.
    pub fn is_satisfied(&mut self, partition: PartitionId, awaited: Awaited, since: Time) -> bool {
        let Some(feed) = self.feeds.get_mut(&partition) else { return true };
        match awaited {
            Awaited::Start => feed.is_started,
            Awaited::Retention => feed.renewal.succeeded_at.is_some(),
            Awaited::Available => feed.is_available(),
            Awaited::Anchor(anchor) => {
                feed.is_unavailable() || feed.check_anchor(anchor, since) != Verdict::Unknown
            }
        }
    }

    /// Returns why a partition's last renewal has failed.
    #[must_use]
    pub fn renewal_error(&self, partition: PartitionId) -> Option<&E> {
        self.feeds.get(&partition)?.renewal.error.as_ref()
    }

    /// Returns the obstacle for a token whose events are known to have been discarded.
    #[must_use]
    pub fn expiry(&self, opening: &Opening) -> Option<Obstacle> {
        let mut has_expired = false;
        for (partition, after) in opening.from.as_ref()?.iter() {
            has_expired |=
                after < self.feeds.get(&partition).filter(|it| it.is_started)?.kept_after;
        }

        has_expired.then(|| match opening.anchors.first() {
            Some(&(partition, _)) => Obstacle::Unavailable(partition),
            None => self.too_old(opening.scope, false),
        })
    }

    /// All feeds of the watch must exist.
    fn obstacle(&mut self, opening: &mut Opening, now: Time, limits: Limits) -> Option<Obstacle> {
        let scope = opening.scope;
        // Feeds start in order, so waiting for the last feed saves repeated checks.
        if let Some(partition) = scope.partitions().rfind(|it| !self.feeds[it].is_started) {
            return Some(Obstacle::Wait(partition, Awaited::Start));
        }

        // Check this before the token, because a node that is cut off cannot know whether the token
        // has expired.
        if let Some(partition) = self.cut_off_from(scope, now, limits) {
            return Some(Obstacle::CutOff(partition));
        }
        if !self.has_contact(scope, opening.since, now, limits) {
            return Some(Obstacle::WaitForContact);
        }

        if scope.partitions().all(|it| self.feeds[&it].renewal.succeeded_at.is_none()) {
            return Some(Obstacle::Wait(scope.first(), Awaited::Retention));
        }
        if opening.from.as_ref()?.history != opening.history {
            return Some(self.too_old(scope, false));
        }
        if self.check_anchors(&mut opening.anchors, opening.since) {
            return Some(self.too_old(scope, true));
        }

        if opening.subscription.needs_full_resume
            && let Some(partition) = scope.partitions().find(|it| !self.feeds[it].is_available())
        {
            return Some(Obstacle::Wait(partition, Awaited::Available));
        }

        let mut anchors = opening.anchors.iter();
        match anchors.find(|(partition, _)| !self.feeds[partition].is_unavailable()) {
            Some(&(partition, anchor)) => Some(Obstacle::Wait(partition, Awaited::Anchor(anchor))),
            None => self.expiry(opening),
        }
    }

    fn too_old(&self, scope: Scope, is_rolled_back: bool) -> Obstacle {
        Obstacle::TooOld { now: self.position(scope).encode(), is_rolled_back }
    }
}
