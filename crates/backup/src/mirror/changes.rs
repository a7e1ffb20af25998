//! Collects the changed keys of the source. A task watches continuously, and the mirror takes the
//! keys in batches.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use kvapi::watch::with_anchor;
use kvapi::{Client, ClientError, Watch, WatchOptions, WatchStatus, Watched};
use parking_lot::{Mutex, MutexGuard};
use placement::key_hash;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::Stop;
use crate::Error;

/// Maximum number of pending keys. At the limit, the task stops reading the watch until keys are
/// taken, and the cluster retains the events meanwhile.
const KEYS_MAX: usize = 1 << 20;

/// A watch event and its anchor.
type Item = (Watched, Option<Arc<str>>);

/// Collects the keys that change in a cluster.
#[derive(Debug)]
pub struct Changes {
    shared: Arc<Shared>,
    status: WatchStatus,
    task: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Set once the watch has received all events from before its start, or has stopped.
    is_caught_up: watch::Sender<bool>,
    changed: Notify,
    has_capacity: Notify,
}

#[derive(Debug, Default)]
struct State {
    pending: ChangeBatch,
    /// Keys with a higher hash are ignored, because the comparison reads them later. `None` ignores
    /// all keys.
    last_hash: Option<u64>,
    /// The version at which each partition last became read-only.
    read_only: BTreeMap<u32, u64>,
    /// The newest resume token, whether or not it has been taken.
    token: Option<String>,
    /// The anchor of the newest event after `token`.
    anchor: Option<Arc<str>>,
    stop: Option<Stop>,
}

/// The changes since the last [`Changes::take`].
#[derive(Debug, Default)]
pub struct ChangeBatch {
    pub keys: HashSet<Bytes>,
    /// A lower bound on when these changes were acknowledged. `None` if the source has not
    /// confirmed its freshness yet.
    pub since: Option<Instant>,
    /// The token to resume from once these keys are copied.
    pub token: Option<String>,
}

impl Drop for Changes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Changes {
    /// Starts watching from `token`, or from now. Without a token, all keys are ignored until
    /// [`Changes::include`] is called.
    pub async fn listen(client: &Client, token: Option<&str>) -> Result<Self, Stop> {
        let from = token.map(str::to_owned);
        let is_new = from.is_none();
        let shared = Arc::new(Shared::default());
        shared.state().token.clone_from(&from);
        let events =
            client.watch_with_status(WatchOptions { from, all: true, ..WatchOptions::default() });
        shared.state().last_hash = (!is_new).then_some(u64::MAX);
        let status = events.status();
        let task = tokio::spawn(listen(Arc::clone(&shared), events));
        let changes = Self { shared, status, task };
        if is_new {
            // Wait until the watch is established, so that it reports every change after any later
            // read.
            changes.caught_up().await;
            changes.take()?;
        }
        Ok(changes)
    }

    /// Returns a resume token that is valid only while the source still has every change that the
    /// watch has received, copied or not.
    pub fn seen(&self) -> Option<String> {
        self.shared.state().seen()
    }

    /// Returns the freshness of the collected changes.
    pub fn status(&self) -> &WatchStatus {
        &self.status
    }

    /// Starts collecting the keys with hashes up to `last_hash`.
    pub fn include(&self, last_hash: u64) {
        self.shared.state().last_hash = Some(last_hash);
    }

    /// Takes the pending changes. Fails if the watch has stopped.
    pub fn take(&self) -> Result<ChangeBatch, Stop> {
        let mut state = self.shared.state();
        if let Some(stop) = state.stop.take() {
            return Err(stop);
        }
        self.shared.has_capacity.notify_one();
        Ok(std::mem::take(&mut state.pending))
    }

    /// Waits for a watch event. There may be no pending changes afterward.
    pub async fn wait(&self) {
        self.shared.changed.notified().await;
    }

    /// Waits until the watch has received all events from before its start, or has stopped.
    pub async fn caught_up(&self) {
        let mut is_caught_up = self.shared.is_caught_up.subscribe();
        // This cannot fail, because the sender lives as long as `self`.
        let _ = is_caught_up.wait_for(|is_caught_up| *is_caught_up).await;
    }

    /// Returns whether the watch has received every change before `versions`, at which the
    /// partitions became read-only.
    pub fn has_all_before(&self, versions: &[u64]) -> bool {
        let state = self.shared.state();
        let seen = |partition| state.read_only.get(&partition).copied().unwrap_or_default();
        (0..).zip(versions).all(|(partition, version)| seen(partition) >= *version)
    }
}

async fn listen(shared: Arc<Shared>, mut events: Watch) {
    let status = events.status();
    while let Some(watched) = events.next().await {
        let is_token = matches!(watched, Ok(Watched::Token(_)));
        let has_stopped = shared.state().record(watched.map(|it| (it, events.anchor())), &status);
        if is_token || has_stopped {
            shared.is_caught_up.send_replace(true);
        }
        shared.changed.notify_one();
        if has_stopped {
            return;
        }
        while shared.state().pending.keys.len() >= KEYS_MAX {
            shared.has_capacity.notified().await;
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn seen(&self) -> Option<String> {
        Some(with_anchor(self.token.as_ref()?, self.anchor.as_deref()))
    }

    /// Records a watch event. Returns whether the watch must stop.
    fn record(&mut self, item: Result<Item, ClientError>, status: &WatchStatus) -> bool {
        let (watched, anchor) = match item {
            Ok(item) => item,
            Err(error) => {
                self.stop = Some(Stop::Failed(Error::from(error)));
                return true;
            }
        };
        if watched != Watched::Restarted {
            self.anchor = anchor;
        }

        match watched {
            Watched::Put { key, .. } | Watched::Removed { key, .. } | Watched::Touched { key } => {
                if self.last_hash.is_some_and(|last| key_hash(&key) <= last) {
                    if self.pending.keys.is_empty() {
                        self.pending.since =
                            status.age().and_then(|age| Instant::now().checked_sub(age));
                    }
                    self.pending.keys.insert(key);
                }
            }
            Watched::Token(token) => {
                self.token = Some(token.clone());
                self.pending.token = Some(token);
            }
            Watched::ReadOnly { partition, version } => {
                self.read_only.insert(partition, version);
            }
            Watched::Restarted | Watched::Listed(_) => {
                self.stop = Some(Stop::EventsLost(self.seen()));
            }
        }

        self.stop.is_some()
    }
}
