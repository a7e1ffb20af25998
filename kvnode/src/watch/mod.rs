//! Watching keys: each node follows the partitions that somebody watches here, once for all watchers.
//!
//! What happened before a watcher came is read for it alone. From then on it is told what the node hears; after that
//! has ended, or elsewhere, it goes on with its last token.

mod anchors;
mod follow;
mod reader;
mod token;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvcore::outline::Anchor;
use kvcore::{LogIndex, Version};
use placement::{NodeId, PartitionId, key_tag};
use thiserror::Error;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout_at};

use crate::router::Router;
use crate::rpc::error::RequestError;
use crate::rpc::events::{EventCursor, Kept, PartitionNews};
use crate::view::View;
use anchors::Anchored;
use token::History;

pub use reader::{Interest, Notice};
pub use token::{Position, encode_anchor};

use reader::Reader;

/// Partitions that are asked at a time to keep their events.
const KEPT_AT_ONCE: usize = 64;
/// How long a node is waited for that may tell what happened earlier.
const HISTORY_WAIT: Duration = Duration::from_secs(1);
/// Pause before others are asked in place of those that could not tell.
const PAUSE: Duration = Duration::from_millis(50);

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
    /// Held by the watcher that asks all partitions to keep their events.
    keeping: tokio::sync::Mutex<()>,
    /// Other partitions are to be followed.
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// What the versions refer to; none before anybody watched.
    history: Option<History>,
    feeds: BTreeMap<PartitionId, Feed>,
    readers: BTreeMap<u64, (Scope, Arc<Reader>)>,
    last_reader: u64,
    is_following: bool,
}

/// A partition that is followed.
#[derive(Clone, Debug)]
struct Feed {
    /// All that happened up to this version has been told.
    through: Version,
    /// The entry that was seen last.
    seen: LogIndex,
    /// From when on its events are kept.
    kept: Kept,
    anchored: Anchored,
    /// When that was last asked for.
    kept_at: Instant,
    /// Watchers that want it.
    readers: usize,
    /// When the last one left.
    left_at: Instant,
    /// Who is asked, by its place among those that can be.
    teller: usize,
    /// Something happened that nobody can tell any more. It has to be begun anew.
    is_lost: bool,
}

impl Feed {
    fn new(mut kept: Kept) -> Self {
        let now = Instant::now();
        Self {
            through: kept.since,
            seen: LogIndex(0),
            anchored: Anchored::new(kept.log.take()),
            kept,
            kept_at: now,
            readers: 0,
            left_at: now,
            teller: 0,
            is_lost: false,
        }
    }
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
            Some(_) => Self { first: view.ring.partition_of(prefix).get(), count: 1 },
            None => {
                let count = view.ring.partition_bits().partitions().count();
                Self { first: 0, count: u32::try_from(count).expect("a few thousand") }
            }
        }
    }

    fn partitions(self) -> impl Iterator<Item = PartitionId> {
        (self.first..self.first + self.count).map(PartitionId::new)
    }

    /// Whether a token is for these partitions.
    fn is_of(self, position: &Position) -> bool {
        position.first.get() == self.first && position.versions.len() == self.count as usize
    }

    fn has(self, partition: PartitionId) -> bool {
        (self.first..self.first + self.count).contains(&partition.get())
    }
}

/// Partitions that are followed as long as this is there.
#[derive(Debug)]
struct Hold {
    shared: Arc<Shared>,
    partitions: Vec<PartitionId>,
    reader: Option<u64>,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        for partition in &self.partitions {
            if let Some(feed) = state.feeds.get_mut(partition) {
                feed.readers -= 1;
                feed.left_at = Instant::now();
            }
        }
        if let Some(reader) = self.reader {
            state.readers.remove(&reader);
        }
    }
}

/// One who watches.
#[derive(Debug)]
pub struct Watching {
    hold: Hold,
    reader: Arc<Reader>,
    earlier: Vec<Earlier>,
    ready: VecDeque<Notice>,
    /// Where it is once it has been told what happened earlier.
    begun_at: Arc<str>,
    has_begun: bool,
}

/// What happened in a partition before its watcher came.
#[derive(Debug)]
struct Earlier {
    cursor: EventCursor,
    /// From here on the watcher is told what the node hears.
    until: Version,
    /// What happened after this version was there when the partition was first followed.
    kept_after: Version,
    /// Nodes that could not tell.
    failures: usize,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Watches {
    /// Nobody watches yet.
    #[must_use]
    pub fn new(router: Arc<Router>) -> Self {
        let (state, keeping, changed) = Default::default();
        Self { shared: Arc::new(Shared { router, state, keeping, changed }) }
    }

    /// Follows nothing any more, so that nobody holds on to the node.
    pub fn stop(&self) {
        let mut state = self.shared.state();
        state.feeds.clear();
        state.readers.values().for_each(|(_, reader)| reader.end());
        self.shared.changed.notify_one();
    }

    /// How many watch.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shared.state().readers.len()
    }

    /// Begins to watch keys, from now on or from where a token says.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn begin(
        &self,
        interest: Interest,
        from: Option<Position>,
        deadline: Instant,
    ) -> Result<Watching, WatchError> {
        let shared = &self.shared;
        let (history, is_rolled_back, mut watching) = loop {
            let view = shared.router.view().ok_or(RequestError::NotInitialised)?;
            let (scope, history) = (Scope::of(&view, &interest.prefix), History::of(&view));
            // A token of another history is too old, whatever it is for: clusters are restored with other partitions.
            let is_known = |from: &&Position| from.history == history;
            if from.as_ref().filter(is_known).is_some_and(|from| !scope.is_of(from)) {
                return Err(WatchError::OtherKeys);
            }
            let hold = self.follow_all(scope, history, deadline).await?;
            let is_rolled_back = match from.as_ref().filter(is_known) {
                Some(from) => shared.has_rolled_back(from, deadline).await?,
                None => false,
            };
            let valid = from.as_ref().filter(|_| !is_rolled_back);
            let registered = shared.state().register(scope, &interest, valid, hold);
            match registered {
                Ok(watching) => break (history, is_rolled_back, watching),
                // A partition was lost while others were asked.
                Err(hold) => drop(hold),
            }
        };
        // Whether all of it is still there has to be known before the answer begins.
        let is_too_old = is_rolled_back
            || from.is_some_and(|from| from.history != history)
            || watching.earlier.iter().any(|it| it.cursor.after < it.kept_after)
            || !watching.read_earlier(deadline).await;
        if is_too_old {
            return Err(WatchError::TooOld { now: watching.begun_at.to_string(), is_rolled_back });
        }
        Ok(watching)
    }

    /// Has all partitions of a watcher followed. What was achieved before an error helps the next one.
    async fn follow_all(
        &self,
        scope: Scope,
        history: History,
        deadline: Instant,
    ) -> Result<Hold, WatchError> {
        let shared = &self.shared;
        // Many may come at once, after another node has gone: one of them asks for all.
        let turn = async {
            match scope.count {
                1 => None,
                _ => Some(shared.keeping.lock().await),
            }
        };
        let turn = timeout_at(deadline.into(), turn).await;
        let _turn = turn.map_err(|_elapsed| RequestError::Overloaded)?;
        let mut hold = Hold { shared: Arc::clone(shared), partitions: Vec::new(), reader: None };
        let others = hold.join(scope, history);
        let has_more = !others.is_empty();
        let mut asked = stream::iter(others)
            .map(async |partition| {
                (partition, shared.router.keep_events(partition, deadline).await)
            })
            .buffer_unordered(KEPT_AT_ONCE);
        while let Some((partition, kept)) = asked.next().await {
            hold.add(partition, kept?);
        }
        if !std::mem::replace(&mut shared.state().is_following, true) {
            tokio::spawn(follow::follow(Arc::clone(shared)));
        } else if has_more {
            shared.changed.notify_one();
        }
        Ok(hold)
    }
}

impl Hold {
    /// Holds on to what is followed already. Returns the other partitions.
    fn join(&mut self, scope: Scope, history: History) -> Vec<PartitionId> {
        let mut state = self.shared.state();
        state.meet(history);
        let mut others = Vec::new();
        for partition in scope.partitions() {
            match state.feeds.get_mut(&partition).filter(|feed| !feed.is_lost) {
                Some(feed) => {
                    feed.readers += 1;
                    self.partitions.push(partition);
                }
                None => others.push(partition),
            }
        }
        others
    }

    /// A partition keeps its events now, and can be followed.
    fn add(&mut self, partition: PartitionId, kept: Kept) {
        let mut state = self.shared.state();
        let new = Feed::new(kept);
        let feed = state.feeds.entry(partition).or_insert_with(|| new.clone());
        if feed.is_lost {
            *feed = Feed { readers: feed.readers, ..new };
        }
        feed.readers += 1;
        self.partitions.push(partition);
    }
}

impl State {
    /// The versions refer to this history. With another one, all that was followed is lost.
    fn meet(&mut self, history: History) {
        if self.history.replace(history).is_some_and(|before| before != history) {
            let partitions: Vec<_> = self.feeds.keys().copied().collect();
            partitions.into_iter().for_each(|partition| self.lose(partition));
        }
    }

    /// Something happened in a partition that cannot be told: its watchers have to begin anew.
    fn lose(&mut self, partition: PartitionId) {
        if let Some(feed) = self.feeds.get_mut(&partition) {
            feed.is_lost = true;
        }
        let readers = self.readers.values().filter(|(scope, _)| scope.has(partition));
        readers.for_each(|(_, reader)| reader.end());
    }

    /// How far the partitions of a watcher have been told.
    fn position(&self, scope: Scope) -> Position {
        let through = |partition| self.feeds.get(&partition).map(|feed| feed.through);
        Position {
            history: self.history.expect("somebody watches"),
            first: PartitionId::new(scope.first),
            versions: scope.partitions().map(|it| through(it).unwrap_or_default()).collect(),
            anchors: self.anchors(scope),
        }
    }

    /// From now on, a watcher is told what happens. It knows what happened until `from`.
    ///
    /// # Errors
    /// The hold, if not all of its partitions are followed any more.
    fn register(
        &mut self,
        scope: Scope,
        interest: &Interest,
        from: Option<&Position>,
        mut hold: Hold,
    ) -> Result<Watching, Hold> {
        let is_followed = |partition| self.feeds.get(partition).is_some_and(|feed| !feed.is_lost);
        if !hold.partitions.iter().all(is_followed) {
            return Err(hold);
        }
        let mut position = self.position(scope);
        let (mut known, mut earlier) = (BTreeMap::new(), Vec::new());
        let from = from.into_iter().filter(|from| from.history == position.history);
        for ((partition, after), told) in from.flat_map(Position::iter).zip(&mut position.versions)
        {
            if after > *told {
                known.insert(partition, after);
                *told = after;
            } else if after < *told {
                let kept = &self.feeds[&partition].kept;
                let (kept_since, seen) = (kept.since, LogIndex(0));
                let cursor = EventCursor { partition, after, kept_since, seen };
                earlier.push(Earlier { cursor, until: *told, kept_after: kept.after, failures: 0 });
            }
        }
        let reader = Arc::new(Reader::new(interest.clone(), known));
        self.last_reader += 1;
        self.readers.insert(self.last_reader, (scope, Arc::clone(&reader)));
        hold.reader = Some(self.last_reader);
        let (ready, begun_at) = (VecDeque::new(), position.encode().into());
        Ok(Watching { hold, reader, earlier, ready, begun_at, has_begun: false })
    }
}

impl Watching {
    /// The next thing to tell; none once the watcher should go on elsewhere with its last token.
    pub async fn next(&mut self) -> Option<Notice> {
        loop {
            if let Some(notice) = self.ready.pop_front() {
                return Some(notice);
            }
            if self.earlier.is_empty() {
                if !std::mem::replace(&mut self.has_begun, true) {
                    return Some(Notice::Progress(Arc::clone(&self.begun_at)));
                }
                return self.reader.next().await;
            }
            if !self.read_earlier(Instant::now() + HISTORY_WAIT).await {
                return None;
            }
        }
    }

    /// Reads on in what happened earlier. Returns whether all of it is still known.
    async fn read_earlier(&mut self, deadline: Instant) -> bool {
        let router = Arc::clone(&self.hold.shared.router);
        let mut by_node: BTreeMap<NodeId, Vec<EventCursor>> = BTreeMap::new();
        for Earlier { cursor, failures, .. } in &self.earlier {
            if let Some(teller) = teller_of(&router, cursor.partition, *failures) {
                by_node.entry(teller).or_default().push(*cursor);
            }
        }
        let wait_until = deadline.min(Instant::now() + HISTORY_WAIT);
        let asked = by_node.into_iter().map(|(node, all)| router.events(node, all, wait_until));
        let all = join_all(asked).await;
        if all.iter().all(|found| found.news.is_empty() && found.gone.is_empty())
            && !self.earlier.is_empty()
        {
            // Nodes that cannot be reached fail without a wait, and whoever asks them would keep its thread.
            sleep(PAUSE).await;
        }
        for found in all {
            if !found.gone.is_empty() {
                return false;
            }
            for news in found.news {
                let anchor = found.anchors.get(&news.partition).copied();
                self.note_earlier(news, anchor);
            }
            for earlier in &mut self.earlier {
                let is_elsewhere = found.elsewhere.contains(&earlier.cursor.partition);
                earlier.failures += usize::from(is_elsewhere);
            }
        }
        true
    }

    fn note_earlier(&mut self, news: PartitionNews, anchor: Option<Anchor>) {
        let PartitionNews { partition, events, through, seen: _ } = news;
        let place = self.earlier.iter().position(|it| it.cursor.partition == partition);
        let Some(place) = place else { return };
        let Earlier { cursor, until, .. } = &mut self.earlier[place];
        let until = *until;
        cursor.after = cursor.after.max(through);
        let is_read = cursor.after >= until;
        let reader = &self.reader;
        let wanted = events.into_iter().filter(|it| it.version <= until && reader.wants(it));
        self.ready.extend(wanted.map(|event| Notice::Event {
            partition,
            event: Arc::new(event),
            anchor,
        }));
        if is_read {
            self.earlier.swap_remove(place);
        }
    }
}

/// Whom to ask about a partition after so many could not tell.
fn teller_of(router: &Router, partition: PartitionId, failures: usize) -> Option<NodeId> {
    let tellers = router.tellers(partition);
    tellers.get(failures % tellers.len().max(1)).copied()
}
