//! Watches. A node follows each watched partition once, in a feed, and passes its events to all watchers.
//!
//! Partitions are independent: an unavailable partition keeps its version in tokens, and the others continue. Watchers
//! are independent too: memory that a slow watcher holds is taken back, and the watcher reads stored events instead.
//!
//! - `open` registers a watcher, and `watching` is the handle of its connection.
//! - `follow` drives each `feed`, and passes a `batch` of events to each `reader`; `catch_up` reads what one has missed.
//! - `freshness` knows how fresh the feeds are, and when watchers should move to another node.
//! - `values` caches the values that `fetch` reads and `field` encodes.
//! - `budget` divides the memory, `readers` evicts, and `window` bounds what connections buffer.

mod anchors;
mod batch;
mod budget;
mod catch_up;
mod feed;
mod fetch;
mod field;
mod follow;
mod freshness;
mod open;
mod reader;
mod readers;
mod slots;
mod token;
mod values;
mod watching;
mod window;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use placement::{PartitionId, key_tag};
use thiserror::Error;
use tokio::sync::{Notify, Semaphore};

use crate::router::Router;
use crate::rpc::error::RequestError;
use crate::runtime::memory::Purpose;
use crate::view::View;
use budget::Budget;
use feed::Feed;
use freshness::{Behind, Limits};
use reader::Reader;
use slots::Slots;
use token::History;
use values::Values;

pub use batch::{Item, Progress};
pub use reader::{Interest, Notice, PROGRESS_INTERVALS};
pub use token::{Position, encode_anchor};
pub use values::Unavailable;
pub use watching::{ValueField, Watching};
pub use window::Window;

/// Pages of missed events that are read from one node at a time.
const PAGE_READS_MAX: usize = 4;
/// Values that are read from one node at a time, if they fit in half of the pool at their largest size.
const VALUE_READS_MAX: usize = 64;

/// Why nobody can watch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WatchError {
    /// The token is for other keys.
    #[error("the resume token is for another prefix")]
    OtherKeys,
    /// Not all that happened since the token is known any more. Here is one for what happens from now on.
    #[error("the resume token has expired")]
    TooOld {
        /// The token.
        now: String,
        /// Whether the cluster has lost writes from before the token.
        is_rolled_back: bool,
    },
    /// The watch would miss writes on this node, and may work on another.
    #[error("this node cannot reach the leader of partition {partition}: watch on another node")]
    CutOff {
        /// One such partition.
        partition: PartitionId,
    },
    /// A partition did not answer.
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
    budget: Budget,
    values: Values,
    page_reads: Slots,
    value_reads: Slots,
    /// A permit for each cursor of the watches that are being resumed.
    resuming: Semaphore,
    /// Wakes the task that follows the partitions.
    changed: Notify,
    /// That task has completed a round.
    progressed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// What the versions refer to; none before anybody watched.
    history: Option<History>,
    feeds: BTreeMap<PartitionId, Feed>,
    behind: Behind,
    /// The number of open and opening watches of each scope.
    scopes: HashMap<Scope, usize>,
    readers: BTreeMap<u64, Arc<Reader>>,
    last_reader: u64,
    is_following: bool,
    is_stopped: bool,
}

/// Partitions that follow one another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Scope {
    first: u32,
    count: u32,
}

impl Scope {
    fn of(view: &View, prefix: &[u8]) -> Self {
        match key_tag(prefix) {
            Some(_) => Self::single(view.ring.partition_of(prefix)),
            None => {
                let count = view.ring.partition_bits().partitions().count();
                Self { first: 0, count: u32::try_from(count).expect("a few thousand") }
            }
        }
    }

    fn single(partition: PartitionId) -> Self {
        Self { first: partition.get(), count: 1 }
    }

    fn partitions(self) -> impl DoubleEndedIterator<Item = PartitionId> {
        (self.first..self.first + self.count).map(PartitionId::new)
    }

    fn range(self) -> Range<PartitionId> {
        PartitionId::new(self.first)..PartitionId::new(self.first + self.count)
    }

    /// Whether a token is for these partitions.
    fn is_of(self, position: &Position) -> bool {
        position.first.get() == self.first && position.versions.len() == self.count as usize
    }

    fn has(self, partition: PartitionId) -> bool {
        (self.first..self.first + self.count).contains(&partition.get())
    }
}

/// Keeps a scope followed, and a watcher registered, until it is dropped.
#[derive(Debug)]
struct Hold {
    shared: Arc<Shared>,
    scope: Scope,
    reader: Option<u64>,
}

impl Hold {
    fn new(shared: &Arc<Shared>, scope: Scope) -> Self {
        *shared.state().scopes.entry(scope).or_default() += 1;
        Self { shared: Arc::clone(shared), scope, reader: None }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        if let Some(count) = state.scopes.remove(&self.scope).filter(|count| *count > 1) {
            state.scopes.insert(self.scope, count - 1);
        }
        if let Some(reader) = self.reader {
            state.readers.remove(&reader);
        }
    }
}

impl Watches {
    /// Nobody watches yet.
    #[must_use]
    pub fn new(router: Arc<Router>) -> Self {
        let store = router.store();
        let budget = Budget::new(store.core.memory().pool(Purpose::Watches));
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

    /// Ends all watches, so that nothing holds on to the node.
    pub fn stop(&self) {
        let mut state = self.shared.state();
        state.is_stopped = true;
        state.feeds.clear();
        state.readers.values().for_each(|reader| reader.end());
        self.shared.changed.notify_one();
    }

    /// The number of open watches.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shared.state().readers.len()
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
    /// Sets the history that versions refer to. If it differs from the last, all watchers have to start over.
    fn meet(&mut self, history: History) {
        if self.history.replace(history).is_some_and(|before| before != history) {
            self.feeds.clear();
            self.readers.values().for_each(|reader| reader.end());
        }
    }

    /// Events of a partition are gone, so its watchers have to start over.
    fn lose(&mut self, partition: PartitionId) {
        self.feeds.remove(&partition);
        let readers = self.readers.values().filter(|reader| reader.scope.has(partition));
        readers.for_each(|reader| reader.end());
    }

    /// The heads of the feeds in a scope.
    fn position(&self, scope: Scope) -> Position {
        let through = |partition| self.feeds.get(&partition).map(|feed| feed.through);
        Position {
            history: self.history.expect("somebody watches"),
            first: PartitionId::new(scope.first),
            versions: scope.partitions().map(|it| through(it).unwrap_or_default()).collect(),
            anchors: self.anchors(scope),
        }
    }
}
