//! Opens a watch. Opening waits until each partition retains events or is known to be unavailable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::watch::{
    Awaited, CURSOR_BYTES, HistoryId, Obstacle, Opening, Position, Registered, Scope, Subscription,
};
use kvcore::{Overload, Time};
use placement::PartitionId;
use tokio::sync::SemaphorePermit;
use tokio::time::{timeout, timeout_at};

use super::watcher::Watcher;
use super::{Progress, ScopeGuard, Shared, WatchError, WatchHandle, Watches, closure, follow};
use crate::rpc::error::RequestError;
use crate::runtime::clock;

/// How long a new prefix waits for the feeds. After that, its watch may start with earlier changes.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a resumed watch waits to learn whether its token has expired. If that is discovered
/// later, the stream ends instead.
const FIRST_PAGES_WAIT: Duration = Duration::from_millis(500);

/// How long a watch waits for contact with any leader before its client is sent to another node.
/// Longer than an election. Scaled with the election timeout.
const CONTACT_WAIT: Duration = Duration::from_millis(2500);

/// A new watcher, and its first token unless it resumes.
type Opened = (Arc<Watcher>, Option<Arc<Progress>>);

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
        let view = shared.router.view().ok_or(RequestError::NotInitialised)?;
        if !subscription.bypasses_closure
            && let Some(closure) = shared.router.closure().await
        {
            return Err(RequestError::Closed(closure).into());
        }

        let scope = Scope::of(view.ring.partition_bits(), &subscription.prefix);
        let history = HistoryId::of(&view.state);
        let opening = Opening::new((scope, history), subscription, from, clock::now());
        let mut opening = opening.ok_or(WatchError::OtherKeys)?;

        shared.prepare_prefix(&opening.subscription.prefix, scope).await;

        opening.since = clock::now();
        let mut guard = ScopeGuard::new(shared, scope);
        let contact_deadline = deadline.min(Instant::now() + shared.scaled(CONTACT_WAIT));
        let ((watcher, first_token), _slot) = loop {
            let slot = match opening.is_resuming() {
                true => Some(shared.resume_slot(scope, deadline).await?),
                false => None,
            };
            let progressed = shared.progressed.notified();
            let obstacle = match shared.try_register(&mut opening, &mut guard)? {
                Ok(opened) => break (opened, slot),
                Err(obstacle) => obstacle,
            };

            drop(slot);
            match obstacle {
                Obstacle::Wait(partition, awaited) => {
                    shared.wait(partition, awaited, opening.since, deadline).await?;
                }
                Obstacle::WaitForContact => {
                    shared.changed.notify_one();
                    if timeout_at(contact_deadline.into(), progressed).await.is_err() {
                        return Err(rejection(obstacle, scope));
                    }
                }
                Obstacle::CutOff(_) | Obstacle::Unavailable(_) | Obstacle::TooOld { .. } => {
                    return Err(rejection(obstacle, scope));
                }
            }
        };

        let mut handle = WatchHandle::new(guard, watcher, history, first_token);
        if opening.is_resuming() {
            let _ = timeout(FIRST_PAGES_WAIT, handle.read_first_pages()).await;
            if let Some(obstacle) = shared.state().feeds.expiry(&opening) {
                return Err(rejection(obstacle, scope));
            }
        }
        Ok(handle)
    }
}

impl Shared {
    /// Adds a prefix, and lets the feeds pass its past changes, which have woken no poll.
    async fn prepare_prefix(&self, prefix: &[u8], scope: Scope) {
        self.state().feeds.add_prefix(prefix);
        self.changed.notify_one();

        let refreshed = async {
            loop {
                let progressed = self.progressed.notified();
                if !self.state().feeds.is_refreshing(scope) {
                    return;
                }
                progressed.await;
            }
        };
        let _ = timeout(REFRESH_TIMEOUT, refreshed).await;
    }

    /// Limits how many watches resume concurrently, for example after a node failure, so that their
    /// cursors fit in memory.
    async fn resume_slot(
        &self,
        scope: Scope,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, RequestError> {
        let cursors = scope.count().min(resuming_cursors_max(self.budget.cursors.limit()));
        let slot = timeout_at(deadline.into(), self.resuming.acquire_many(cursors)).await;
        slot.ok().and_then(Result::ok).ok_or(RequestError::Overloaded(Overload::ResumingWatches))
    }

    fn try_register(
        self: &Arc<Self>,
        opening: &mut Opening,
        guard: &mut ScopeGuard,
    ) -> Result<Result<Opened, Obstacle>, RequestError> {
        let mut state = self.state();
        if state.is_stopped {
            return Err(RequestError::ShuttingDown);
        }
        if self.router.view().is_some_and(|view| HistoryId::of(&view.state) != opening.history) {
            // The cluster was recovered while the request waited. The client retries.
            return Err(RequestError::NoLeader { partition: opening.scope.first() });
        }

        state.set_history(opening.history);
        if !state.is_following {
            state.is_following = true;
            tokio::spawn(follow::follow(Arc::clone(self)));
        }

        let bypasses_closure = opening.subscription.bypasses_closure;
        let node = (self.router.store().node, &self.budget.for_queues());
        let now = clock::now();
        let registered = state.feeds.register(opening, node, now, self.limits());
        Ok(registered.map(|Registered { queue, first_token }| {
            if self.budget.cursors.is_full() {
                state.trim_cursors(&self.budget, now);
            }

            if !bypasses_closure && !state.is_checking_closure {
                state.is_checking_closure = true;
                tokio::spawn(closure::end_watches_on_closure(Arc::clone(self)));
            }

            let watcher = Arc::new(Watcher::new(opening.scope, queue, bypasses_closure));
            state.last_watcher_id += 1;
            let id = state.last_watcher_id;
            state.watchers.insert(id, Arc::clone(&watcher));
            guard.watcher = Some(id);
            (watcher, first_token)
        }))
    }

    async fn wait(
        &self,
        partition: PartitionId,
        awaited: Awaited,
        since: Time,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.changed.notify_one();
        loop {
            let progressed = self.progressed.notified();
            if self.state().feeds.is_satisfied(partition, awaited, since) {
                return Ok(());
            }

            if timeout_at(deadline.into(), progressed).await.is_err() {
                let error = self.state().feeds.renewal_error(partition).cloned();
                return Err(error.unwrap_or(RequestError::NoLeader { partition }));
            }
        }
    }
}

/// Returns the error for an obstacle that a watch does not wait out.
fn rejection(obstacle: Obstacle, scope: Scope) -> WatchError {
    match obstacle {
        Obstacle::Wait(partition, _) | Obstacle::Unavailable(partition) => {
            RequestError::NoLeader { partition }.into()
        }
        Obstacle::WaitForContact => WatchError::CutOff { partition: scope.first() },
        Obstacle::CutOff(partition) => WatchError::CutOff { partition },
        Obstacle::TooOld { now, is_rolled_back } => WatchError::TooOld { now, is_rolled_back },
    }
}

/// Returns the maximum number of cursors for concurrently resuming watches: half of what fits in
/// `limit` bytes.
pub(super) fn resuming_cursors_max(limit: usize) -> u32 {
    u32::try_from(limit / 2 / CURSOR_BYTES).unwrap_or(u32::MAX).max(1)
}
