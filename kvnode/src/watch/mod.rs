//! Watches. A node follows each watched partition with a single feed, and fans its events out to
//! all watchers.
//!
//! Partitions are independent: an unavailable partition keeps its version in resume tokens while
//! the others continue. Watchers are independent too: the memory held by a slow watcher is
//! reclaimed, and that watcher reads stored events instead.
//!
//! - [`kvcore::watch`] has the feeds and the queues, and makes their decisions.
//! - `open` registers a `watcher`, and `handle` is its connection's interface to it.
//! - `follow` sends the feeds' requests, and `catch_up` those for the events that a watcher has missed.
//! - `values` caches the values that `fetch` reads and `field` encodes.
//! - `budget` divides the memory, `watchers` evicts, and `window` bounds what connections buffer.
//! - `closure` ends the watches when the cluster closes.

mod budget;
mod catch_up;
mod closure;
mod fetch;
mod field;
mod follow;
mod handle;
mod open;
mod slots;
mod values;
mod watcher;
mod watchers;
mod window;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use kvcore::watch::{Feeds, HistoryId, Limits, Scope};
use parking_lot::{Mutex, MutexGuard};
use placement::PartitionId;
use thiserror::Error;
use tokio::sync::{Notify, Semaphore};

use crate::router::Router;
use crate::rpc::error::RequestError;
use crate::runtime::memory::Purpose;
use budget::WatchBudget;
use slots::Slots;
use values::Values;
use watcher::Watcher;

pub use handle::{ValueField, WatchHandle};
pub use kvcore::watch::{
    Item, Notification, PROGRESS_INTERVALS, Position, Progress, Subscription, encode_anchor,
};
pub use values::Unavailable;
pub use window::FrameWindow;

/// Maximum concurrent reads of missed events per source node.
const PAGE_READS_MAX: usize = 4;
/// Maximum concurrent value reads per source node. The limit is lower unless this many values of
/// the maximum size fit in half of the pool.
const VALUE_READS_MAX: usize = 64;

/// Why a watch could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WatchError {
    /// The resume token is for a different set of partitions.
    #[error("the resume token is for another prefix")]
    OtherKeys,
    /// Some events after the resume token are no longer available.
    #[error("the resume token has expired")]
    TooOld {
        /// A token for watching from the current position.
        now: String,
        /// Whether the cluster has lost writes that precede the resume token.
        is_rolled_back: bool,
    },
    /// The watch would miss writes on this node, but may work on another node.
    #[error("this node cannot reach the leader of partition {partition}: watch on another node")]
    CutOff {
        /// One of the affected partitions.
        partition: PartitionId,
    },
    /// A request to a partition failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// All watchers of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Watches {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    router: Arc<Router>,
    state: Mutex<State>,
    budget: WatchBudget,
    values: Values,
    page_reads: Slots,
    value_reads: Slots,
    /// One permit per cursor of the watches that are resuming.
    resuming: Semaphore,
    /// Wakes the task that follows the partitions.
    changed: Notify,
    /// Notified whenever that task completes a round.
    progressed: Notify,
}

#[derive(Debug, Default)]
struct State {
    feeds: Feeds<RequestError>,
    /// The number of open and opening watches of each scope.
    scopes: HashMap<Scope, usize>,
    watchers: BTreeMap<u64, Arc<Watcher>>,
    last_watcher_id: u64,
    is_following: bool,
    is_checking_closure: bool,
    is_stopped: bool,
}

/// Keeps a scope followed and a watcher registered until it is dropped.
#[derive(Debug)]
struct ScopeGuard {
    shared: Arc<Shared>,
    scope: Scope,
    watcher: Option<u64>,
}

impl ScopeGuard {
    fn new(shared: &Arc<Shared>, scope: Scope) -> Self {
        *shared.state().scopes.entry(scope).or_default() += 1;
        Self { shared: Arc::clone(shared), scope, watcher: None }
    }
}

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        if let Some(count) = state.scopes.remove(&self.scope).filter(|count| *count > 1) {
            state.scopes.insert(self.scope, count - 1);
        }
        if let Some(watcher) = self.watcher {
            state.watchers.remove(&watcher);
        }
    }
}

impl Watches {
    #[must_use]
    pub fn new(router: Arc<Router>) -> Self {
        let store = router.store();
        let budget = WatchBudget::new(store.core.memory().pool(Purpose::Watches));
        let value_reads = budget.pool.limit() / 2 / store.value_bytes_max.max(1);
        let shared = Shared {
            state: Mutex::default(),
            values: Values::new(&budget),
            page_reads: Slots::new(PAGE_READS_MAX),
            value_reads: Slots::new(value_reads.clamp(2, VALUE_READS_MAX)),
            resuming: Semaphore::new(open::resuming_cursors_max(budget.cursors.limit()) as usize),
            changed: Notify::new(),
            progressed: Notify::new(),
            budget,
            router,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Ends all watches, so that they do not keep the node alive.
    pub fn stop(&self) {
        let mut state = self.shared.state();
        state.is_stopped = true;
        state.feeds.clear();
        state.watchers.values().for_each(|watcher| watcher.end());
        self.shared.changed.notify_one();
    }

    /// Returns the number of open watches.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shared.state().watchers.len()
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Scales a timeout with the election timeout.
    fn scaled(&self, time: Duration) -> Duration {
        self.router.store().view.scaled(time)
    }

    fn limits(&self) -> Limits {
        Limits::new(|time| self.scaled(time))
    }
}

impl State {
    /// Sets the history that versions refer to. If the history has changed, ends all watches.
    fn set_history(&mut self, history: HistoryId) {
        if self.feeds.set_history(history) {
            self.watchers.values().for_each(|watcher| watcher.end());
        }
    }
}
