//! Collects the changed keys of the source. A task watches continuously, and the mirror takes the
//! keys in batches.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use kvapi::watch::with_anchor;
use kvapi::{Client, ClientError, Watch, WatchOptions, WatchStatus, Watched};
use placement::key_hash;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::Stop;
use crate::Error;

/// Keys that may wait. With more of them nothing is heard until some are taken; the cluster keeps the events meanwhile.
const KEYS_MAX: usize = 1 << 20;

/// What a watch reports, and its anchor.
type Item = (Watched, Option<Arc<str>>);

/// Keys that have changed in a cluster.
#[derive(Debug)]
pub struct Changes {
    shared: Arc<Shared>,
    status: WatchStatus,
    task: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// All that had happened when the watch began is known, or never will be.
    is_caught_up: watch::Sender<bool>,
    news: Notify,
    has_capacity: Notify,
}

#[derive(Debug, Default)]
struct State {
    news: News,
    /// Keys with a higher hash will be read later anyway; none matter if there is none.
    last_hash: Option<u64>,
    /// Partitions that take no more writes, with the version since when.
    read_only: BTreeMap<u32, u64>,
    /// The newest resume token, taken or not.
    token: Option<String>,
    /// The anchor of the newest event after it.
    anchor: Option<Arc<str>>,
    stop: Option<Stop>,
}

/// What has changed since it was last asked for.
#[derive(Debug, Default)]
pub struct News {
    /// The keys.
    pub keys: HashSet<Bytes>,
    /// None of these changes was acknowledged before this time. None if the source has confirmed nothing yet.
    pub since: Option<Instant>,
    /// Once these keys are copied, a watch goes on with this token.
    pub token: Option<String>,
}

impl Drop for Changes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Changes {
    /// Listens from now on, or from where a token says. Without a token, no key matters before [`Changes::include`].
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
            // Whatever is read from here on, changes of it will be heard of.
            changes.caught_up().await;
            changes.take()?;
        }
        Ok(changes)
    }

    /// A resume token that is valid only while the source has all changes that were heard of, copied or not.
    pub fn seen(&self) -> Option<String> {
        self.shared.state().seen()
    }

    /// How fresh the collected changes are.
    pub fn status(&self) -> &WatchStatus {
        &self.status
    }

    /// From now on, also keys up to this hash matter.
    pub fn include(&self, last_hash: u64) {
        self.shared.state().last_hash = Some(last_hash);
    }

    /// Takes what has changed.
    pub fn take(&self) -> Result<News, Stop> {
        let mut state = self.shared.state();
        if let Some(stop) = state.stop.take() {
            return Err(stop);
        }
        self.shared.has_capacity.notify_one();
        Ok(std::mem::take(&mut state.news))
    }

    /// Waits until something has changed, or may have.
    pub async fn wait(&self) {
        self.shared.news.notified().await;
    }

    /// Waits until all was heard that had happened when the watch began.
    pub async fn caught_up(&self) {
        let mut is_caught_up = self.shared.is_caught_up.subscribe();
        // The sender is as old as this is.
        let _ = is_caught_up.wait_for(|is_caught_up| *is_caught_up).await;
    }

    /// Whether all was heard that happened in each partition before these versions, in which they became read-only.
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
        let is_over = shared.state().note(watched.map(|it| (it, events.anchor())), &status);
        if is_token || is_over {
            shared.is_caught_up.send_replace(true);
        }
        shared.news.notify_one();
        if is_over {
            return;
        }
        while shared.state().news.keys.len() >= KEYS_MAX {
            shared.has_capacity.notified().await;
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn seen(&self) -> Option<String> {
        Some(with_anchor(self.token.as_ref()?, self.anchor.as_deref()))
    }

    /// Notes what was heard. Returns whether it was the last thing.
    fn note(&mut self, item: Result<Item, ClientError>, status: &WatchStatus) -> bool {
        let watched = item.map(|(watched, anchor)| {
            if watched != Watched::Restarted {
                self.anchor = anchor;
            }
            watched
        });
        match watched {
            Ok(
                Watched::Put { key, .. } | Watched::Removed { key, .. } | Watched::Touched { key },
            ) => {
                if self.last_hash.is_some_and(|last| key_hash(&key) <= last) {
                    if self.news.keys.is_empty() {
                        self.news.since =
                            status.age().and_then(|age| Instant::now().checked_sub(age));
                    }
                    self.news.keys.insert(key);
                }
            }
            Ok(Watched::Token(token)) => {
                self.token = Some(token.clone());
                self.news.token = Some(token);
            }
            Ok(Watched::ReadOnly { partition, version }) => {
                self.read_only.insert(partition, version);
            }
            Ok(Watched::Restarted | Watched::Listed(_)) => {
                self.stop = Some(Stop::Missed(self.seen()))
            }
            Err(error) => self.stop = Some(Stop::Failed(Error::from(error))),
        }
        self.stop.is_some()
    }
}
