//! Opens a watch. Opening waits until each partition retains events or is known to be unavailable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::Overload;
use kvcore::log_summary::Anchor;
use placement::PartitionId;
use tokio::sync::SemaphorePermit;
use tokio::time::{timeout, timeout_at};

use super::anchors::Verdict;
use super::batch::Progress;
use super::feed::Feed;
use super::freshness::Limits;
use super::token::{History, Position};
use super::watcher::{CURSOR_BYTES, Cursor, Subscription, Watcher};
use super::{Scope, ScopeGuard, Shared, State, WatchError, WatchHandle, Watches, follow};
use crate::rpc::error::RequestError;
use crate::runtime::clock;

/// How long a resumed watch waits to learn whether its token has expired. If that is discovered
/// later, the stream ends instead.
const FIRST_PAGES_WAIT: Duration = Duration::from_millis(500);

/// How long a watch waits for contact with any leader before its client is sent to another node.
/// Longer than an election. Scaled with the election timeout.
const CONTACT_WAIT: Duration = Duration::from_millis(2500);

/// A watch that is being opened.
struct Opening<'a> {
    scope: Scope,
    history: History,
    subscription: &'a Subscription,
    from: Option<&'a Position>,
    /// The token's anchors that are not confirmed yet.
    anchors: Vec<(PartitionId, Anchor)>,
    since: Instant,
}

/// The condition that an opening watch waits for in a partition.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    Start,
    /// A successful renewal. Needed if all partitions of the watch have started without one.
    Retention,
    Anchor(Anchor),
    Available,
}

/// The result of an attempt to register a watcher.
enum Step {
    Wait(PartitionId, Awaited),
    /// No leader has been in contact recently.
    WaitForContact,
    Reject(WatchError),
    /// Includes the first token, unless the watch is resuming.
    Registered(Arc<Watcher>, Option<Arc<Progress>>),
}

impl Watches {
    /// Opens a watch, starting at the resume token's position `from`, or else at the current
    /// position.
    pub async fn open(
        &self,
        subscription: Subscription,
        from: Option<Position>,
        deadline: Instant,
    ) -> Result<WatchHandle, WatchError> {
        let shared = &self.shared;
        let from = from.as_ref();
        let view = shared.router.view().ok_or(RequestError::NotInitialised)?;
        let scope = Scope::of(&view, &subscription.prefix);
        let history = History::of(&view);
        // A token from another history is too old whatever its scope, because a restored cluster
        // may have different partitions.
        let known = from.filter(|from| from.history == history);
        if known.is_some_and(|from| !scope.matches(from)) {
            return Err(WatchError::OtherKeys);
        }
        let mut anchors = known.map(|from| from.anchors.clone()).unwrap_or_default();
        anchors.retain(|(partition, _)| scope.contains(*partition));

        shared.prepare_prefix(&subscription.prefix, scope).await;

        let since = Instant::now();
        let mut opening =
            Opening { scope, history, subscription: &subscription, from, anchors, since };
        let mut guard = ScopeGuard::new(shared, scope);
        let contact_deadline = deadline.min(since + shared.scaled(CONTACT_WAIT));
        let (watcher, first_token, _slot) = loop {
            let slot = match known {
                Some(_) => Some(shared.resume_slot(scope, deadline).await?),
                None => None,
            };
            let progressed = shared.progressed.notified();
            match shared.try_register(&mut opening, &mut guard) {
                Step::Registered(watcher, first_token) => break (watcher, first_token, slot),
                Step::Reject(error) => return Err(error),
                Step::Wait(partition, awaited) => {
                    drop(slot);
                    shared.wait(partition, awaited, since, deadline).await?;
                }
                Step::WaitForContact => {
                    drop(slot);
                    shared.changed.notify_one();
                    if timeout_at(contact_deadline.into(), progressed).await.is_err() {
                        return Err(WatchError::CutOff {
                            partition: PartitionId::new(scope.first),
                        });
                    }
                }
            }
        };
        let mut handle = WatchHandle::new(guard, watcher, history, first_token);
        if known.is_some() {
            let _ = timeout(FIRST_PAGES_WAIT, handle.read_first_pages()).await;
            if let Some(error) = shared.state().expiry_error(&opening) {
                return Err(error);
            }
        }
        Ok(handle)
    }
}

impl Shared {
    /// Limits how many watches resume concurrently, for example after a node failure, so that their
    /// cursors fit in memory.
    async fn resume_slot(
        &self,
        scope: Scope,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, RequestError> {
        let cursors = scope.count.min(resuming_cursors_max(self.budget.cursors.limit()));
        let slot = timeout_at(deadline.into(), self.resuming.acquire_many(cursors)).await;
        slot.ok().and_then(Result::ok).ok_or(RequestError::Overloaded(Overload::ResumingWatches))
    }

    fn try_register(self: &Arc<Self>, opening: &mut Opening<'_>, guard: &mut ScopeGuard) -> Step {
        let mut state = self.state();
        if state.is_stopped {
            return Step::Reject(RequestError::ShuttingDown.into());
        }

        let scope = opening.scope;
        let here = self.router.store().node;
        if self.router.view().is_some_and(|view| History::of(&view) != opening.history) {
            // The cluster was recovered while the request waited. The client retries.
            let partition = PartitionId::new(scope.first);
            return Step::Reject(RequestError::NoLeader { partition }.into());
        }

        state.set_history(opening.history);
        state.add_prefix(&opening.subscription.prefix);
        for partition in scope.partitions() {
            let new = || Feed::new(here, opening.since);
            let feed = state.feeds.entry(partition).or_insert_with(new);
            feed.unwatched_since = None;
            feed.renewal.is_urgent |= scope.count == 1;
        }

        if !state.is_following {
            state.is_following = true;
            tokio::spawn(follow::follow(Arc::clone(self)));
        }

        if let Some(step) = state.obstacle(opening, self.limits()) {
            return step;
        }

        let watcher =
            Watcher::new(scope, opening.subscription.clone(), opening.since, &self.budget);
        let watcher = Arc::new(watcher);
        let mut first_token = None;
        watcher.update(|queue| match opening.from {
            None => {
                let token = state.position(scope).encode();
                let freshness = state.freshness(scope);
                first_token = Some(Arc::new(Progress { token, freshness }));
                queue.has_begun = true;
                queue.needs_token = false;
            }
            Some(from) => {
                for (partition, after) in from.iter() {
                    let target = state.feeds[&partition].through;
                    if after != target {
                        let cursor = Cursor { after, target, has_failed: false };
                        queue.cursors.insert(partition, cursor);
                    }
                }
                queue.unchecked.clone_from(&opening.anchors);
            }
        });

        if self.budget.cursors.is_full() {
            state.trim_cursors(&self.budget);
        }
        state.offer_first_token(&watcher, &self.budget);

        state.last_watcher_id += 1;
        let id = state.last_watcher_id;
        state.watchers.insert(id, Arc::clone(&watcher));
        guard.watcher = Some(id);
        Step::Registered(watcher, first_token)
    }

    async fn wait(
        &self,
        partition: PartitionId,
        awaited: Awaited,
        since: Instant,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.changed.notify_one();
        loop {
            let progressed = self.progressed.notified();
            let error = {
                let mut state = self.state();
                let Some(feed) = state.feeds.get_mut(&partition) else { return Ok(()) };
                let is_over = match awaited {
                    Awaited::Start => feed.is_started,
                    Awaited::Retention => feed.renewal.succeeded_at.is_some(),
                    Awaited::Available => feed.is_available(),
                    Awaited::Anchor(anchor) => {
                        feed.is_unavailable()
                            || feed.check_anchor(anchor, since) != Verdict::Unknown
                    }
                };
                if is_over {
                    return Ok(());
                }
                feed.renewal.error.clone()
            };

            if timeout_at(deadline.into(), progressed).await.is_err() {
                return Err(error.unwrap_or(RequestError::NoLeader { partition }));
            }
        }
    }
}

impl State {
    /// Returns the reason why a watch cannot be registered yet, if any. All of its feeds must
    /// exist.
    fn obstacle(&mut self, opening: &mut Opening<'_>, limits: Limits) -> Option<Step> {
        let scope = opening.scope;
        // Feeds start in order, so waiting for the last feed saves repeated checks.
        if let Some(partition) = scope.partitions().rfind(|it| !self.feeds[it].is_started) {
            return Some(Step::Wait(partition, Awaited::Start));
        }

        // Check this before the token, because a node that is cut off cannot know whether the token
        // has expired.
        let now = clock::now();
        if let Some(partition) = self.cut_off_from(scope, now, limits) {
            return Some(Step::Reject(WatchError::CutOff { partition }));
        }
        if !self.has_contact(scope, opening.since, now, limits) {
            return Some(Step::WaitForContact);
        }

        if scope.partitions().all(|it| self.feeds[&it].renewal.succeeded_at.is_none()) {
            return Some(Step::Wait(PartitionId::new(scope.first), Awaited::Retention));
        }
        if opening.from?.history != opening.history {
            return Some(Step::Reject(self.too_old(scope, false)));
        }
        if self.check_anchors(&mut opening.anchors, opening.since) {
            return Some(Step::Reject(self.too_old(scope, true)));
        }

        if opening.subscription.needs_full_resume
            && let Some(partition) = scope.partitions().find(|it| !self.feeds[it].is_available())
        {
            return Some(Step::Wait(partition, Awaited::Available));
        }

        let mut anchors = opening.anchors.iter();
        match anchors.find(|(partition, _)| !self.feeds[partition].is_unavailable()) {
            Some(&(partition, anchor)) => Some(Step::Wait(partition, Awaited::Anchor(anchor))),
            None => self.expiry_error(opening).map(Step::Reject),
        }
    }

    /// Returns the error for a token whose events are known to have been discarded.
    fn expiry_error(&self, opening: &Opening<'_>) -> Option<WatchError> {
        let mut has_expired = false;
        for (partition, after) in opening.from?.iter() {
            has_expired |=
                after < self.feeds.get(&partition).filter(|it| it.is_started)?.kept_after;
        }
        has_expired.then(|| match opening.anchors.first() {
            // A 410 also states whether writes were lost, which is unknown until that partition is
            // available.
            Some(&(partition, _)) => RequestError::NoLeader { partition }.into(),
            None => self.too_old(opening.scope, false),
        })
    }

    fn too_old(&self, scope: Scope, is_rolled_back: bool) -> WatchError {
        WatchError::TooOld { now: self.position(scope).encode(), is_rolled_back }
    }
}

/// Returns the maximum number of cursors for concurrently resuming watches: half of what fits in
/// `limit` bytes.
pub(super) fn resuming_cursors_max(limit: usize) -> u32 {
    u32::try_from(limit / 2 / CURSOR_BYTES).unwrap_or(u32::MAX).max(1)
}
