//! Which keys have changed. A task hears of them all the time; whoever copies them takes what there is.

use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use kvapi::watch::with_anchor;
use kvapi::{Client, ClientError, WatchOptions, Watched};
use placement::key_hash;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::Stop;
use crate::exit::Failure;

/// Keys that may wait. With more of them nothing is heard until some are taken; the cluster keeps the events meanwhile.
const KEYS_MAX: usize = 1 << 20;

/// What a watch reports, and its anchor.
type Item = (Watched, Option<Arc<str>>);

/// Keys that have changed in a cluster.
#[derive(Debug)]
pub struct Changes {
    heard: Arc<Heard>,
    task: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Heard {
    state: Mutex<State>,
    /// All that had happened when the watch began is known, or never will be.
    is_caught_up: watch::Sender<bool>,
    news: Notify,
    room: Notify,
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
    /// When the first of them was heard of.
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
        let heard = Arc::new(Heard::default());
        heard.state().token.clone_from(&from);
        let told =
            client.watch_with_anchors(WatchOptions { from, all: true, ..WatchOptions::default() });
        heard.state().last_hash = (!is_new).then_some(u64::MAX);
        let task = tokio::spawn(listen(Arc::clone(&heard), told));
        let changes = Self { heard, task };
        if is_new {
            // Whatever is read from here on, changes of it will be heard of.
            changes.caught_up().await;
            changes.take()?;
        }
        Ok(changes)
    }

    /// A resume token that is valid only while the source has all changes that were heard of, copied or not.
    pub fn seen(&self) -> Option<String> {
        self.heard.state().seen()
    }

    /// From now on, also keys up to this hash matter.
    pub fn include(&self, last_hash: u64) {
        self.heard.state().last_hash = Some(last_hash);
    }

    /// Takes what has changed.
    pub fn take(&self) -> Result<News, Stop> {
        let mut state = self.heard.state();
        if let Some(stop) = state.stop.take() {
            return Err(stop);
        }
        self.heard.room.notify_one();
        Ok(std::mem::take(&mut state.news))
    }

    /// Waits until something has changed, or may have.
    pub async fn wait(&self) {
        self.heard.news.notified().await;
    }

    /// Waits until all was heard that had happened when the watch began.
    pub async fn caught_up(&self) {
        let mut is_caught_up = self.heard.is_caught_up.subscribe();
        // The sender is as old as this is.
        let _ = is_caught_up.wait_for(|is_caught_up| *is_caught_up).await;
    }

    /// Whether all was heard that happened in each partition before these versions, in which they became read-only.
    pub fn has_all_before(&self, versions: &[u64]) -> bool {
        let state = self.heard.state();
        let heard = |partition| state.read_only.get(&partition).copied().unwrap_or_default();
        (0..).zip(versions).all(|(partition, version)| heard(partition) >= *version)
    }
}

async fn listen(heard: Arc<Heard>, told: impl Stream<Item = Result<Item, ClientError>>) {
    let mut told = pin!(told);
    while let Some(watched) = told.next().await {
        let is_token = matches!(watched, Ok((Watched::Token(_), _)));
        let is_over = heard.state().note(watched);
        if is_token || is_over {
            heard.is_caught_up.send_replace(true);
        }
        heard.news.notify_one();
        if is_over {
            return;
        }
        while heard.state().news.keys.len() >= KEYS_MAX {
            heard.room.notified().await;
        }
    }
}

impl Heard {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn seen(&self) -> Option<String> {
        Some(with_anchor(self.token.as_ref()?, self.anchor.as_deref()))
    }

    /// Notes what was heard. Returns whether it was the last thing.
    fn note(&mut self, item: Result<Item, ClientError>) -> bool {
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
                    self.news.since.get_or_insert_with(Instant::now);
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
            Err(error) => self.stop = Some(Stop::Failed(Failure::from(error))),
        }
        self.stop.is_some()
    }
}
