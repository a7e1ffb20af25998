//! What waits for one watcher.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use kvcore::Version;
use kvcore::outline::Anchor;
use kvcore::partition::{Change, KeyEvent};
use placement::PartitionId;
use tokio::sync::Notify;

use super::token::Position;

/// Bytes of events that may wait for a watcher. One that is further behind is sent its token, and goes on with that.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// Something to tell a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A key changed.
    Event {
        /// Its partition.
        partition: PartitionId,
        /// What happened.
        event: Arc<KeyEvent>,
        /// A log entry that is at least as new. Since feature level 8.
        anchor: Option<Anchor>,
    },
    /// The token with which to go on after all that was told.
    Progress(Arc<str>),
}

/// What a watcher wants to know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interest {
    /// What happens to keys that begin with this.
    pub prefix: Bytes,
    /// Also that a value is kept for another time, and that a partition has become read-only.
    pub all: bool,
}

impl Interest {
    fn has(&self, event: &KeyEvent) -> bool {
        match event.change {
            Change::Put | Change::Deleted | Change::Expired => event.key.starts_with(&self.prefix),
            Change::Touched => self.all && event.key.starts_with(&self.prefix),
            Change::ReadOnly => self.all,
        }
    }
}

/// A watcher, as those see it that have something for it.
#[derive(Debug)]
pub(super) struct Reader {
    interest: Interest,
    waiting: Mutex<Waiting>,
    woken: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    notices: VecDeque<Notice>,
    bytes: usize,
    /// Events were told since the last token.
    has_news: bool,
    /// Nothing comes any more.
    is_over: bool,
    /// Up to these versions it knows the partitions already, from another node that was ahead of this one.
    known: BTreeMap<PartitionId, Version>,
}

impl Reader {
    pub fn new(interest: Interest, known: BTreeMap<PartitionId, Version>) -> Self {
        let waiting = Mutex::new(Waiting { known, ..Waiting::default() });
        Self { interest, waiting, woken: Notify::new() }
    }

    fn waiting(&self) -> std::sync::MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it wants to know of an event.
    pub fn wants(&self, event: &KeyEvent) -> bool {
        self.interest.has(event)
    }

    /// Tells what happened in a partition: all of it or nothing, so that the last token stays right. `token` is the
    /// one before it.
    pub fn tell(
        &self,
        partition: PartitionId,
        events: &[Arc<KeyEvent>],
        anchor: Option<Anchor>,
        token: impl FnOnce() -> Arc<str>,
    ) {
        let mut waiting = self.waiting();
        if waiting.is_over {
            return;
        }
        let known = waiting.known.get(&partition).copied().unwrap_or_default();
        let news = events.iter().filter(|event| event.version > known && self.wants(event));
        let news: Vec<_> = news.cloned().collect();
        if news.is_empty() {
            return;
        }
        let bytes: usize = news.iter().map(|event| size_of(event)).sum();
        if waiting.bytes + bytes > WAITING_BYTES_MAX && !waiting.notices.is_empty() {
            if waiting.known.is_empty() {
                waiting.notices.push_back(Notice::Progress(token()));
            }
            waiting.is_over = true;
        } else {
            waiting.bytes += bytes;
            waiting.has_news = true;
            let notices = news.into_iter().map(|event| Notice::Event { partition, event, anchor });
            waiting.notices.extend(notices);
        }
        drop(waiting);
        self.woken.notify_one();
    }

    /// Hands out a token, if there were events since the last one, or `always`.
    pub fn progress(&self, always: bool, heads: &Position, token: impl FnOnce() -> Arc<str>) {
        let mut waiting = self.waiting();
        if waiting.is_over || !(waiting.has_news || always) {
            return;
        }
        if !waiting.known.is_empty() {
            // A token must not go back.
            let heads: BTreeMap<_, _> = heads.iter().collect();
            waiting.known.retain(|partition, known| heads.get(partition) < Some(known));
            if !waiting.known.is_empty() {
                return;
            }
        }
        waiting.has_news = false;
        // Of two tokens without an event between them, the later one is enough.
        if let Some(Notice::Progress(_)) = waiting.notices.back() {
            waiting.notices.pop_back();
        }
        waiting.notices.push_back(Notice::Progress(token()));
        drop(waiting);
        self.woken.notify_one();
    }

    /// Nothing comes any more.
    pub fn end(&self) {
        self.waiting().is_over = true;
        self.woken.notify_one();
    }

    /// The next notice; none once nothing comes any more.
    pub async fn next(&self) -> Option<Notice> {
        loop {
            {
                let mut waiting = self.waiting();
                if let Some(notice) = waiting.notices.pop_front() {
                    if let Notice::Event { event, .. } = &notice {
                        waiting.bytes -= size_of(event);
                    }
                    return Some(notice);
                }
                if waiting.is_over {
                    return None;
                }
            }
            self.woken.notified().await;
        }
    }
}

fn size_of(event: &KeyEvent) -> usize {
    const OVERHEAD: usize = 64;
    OVERHEAD + event.key.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::fake::first_view;
    use crate::watch::token::History;

    fn event(version: u64, key: &[u8]) -> Arc<KeyEvent> {
        let key = Bytes::copy_from_slice(key);
        Arc::new(KeyEvent { version: Version(version), change: Change::Put, key })
    }

    #[tokio::test]
    async fn a_watcher_that_reads_nothing_is_ended_with_the_token_before_what_it_missed() {
        let reader = Reader::new(Interest::default(), BTreeMap::new());
        let partition = PartitionId::new(0);
        let long = [7; 4000];
        for version in 1..1000 {
            reader.tell(partition, &[event(version, &long)], None, || {
                (version - 1).to_string().into()
            });
        }
        assert!(reader.waiting().is_over);
        let (mut last, mut token) = (0, None);
        while let Some(notice) = reader.next().await {
            match notice {
                Notice::Event { event, .. } => last = event.version.get(),
                Notice::Progress(text) => token = Some(text),
            }
        }
        assert!(last > 200);
        assert_eq!(token.as_deref(), Some(&*last.to_string()));
    }

    #[tokio::test]
    async fn what_another_node_has_told_is_not_told_again() {
        let partition = PartitionId::new(0);
        let interest = Interest { prefix: "a".into(), all: false };
        let reader = Reader::new(interest, BTreeMap::from([(partition, Version(5))]));
        let events = [event(5, b"a5"), event(6, b"b6"), event(7, b"a7")];
        reader.tell(partition, &events, None, || "".into());
        let told = reader.next().await;
        assert_eq!(told, Some(Notice::Event { partition, event: event(7, b"a7"), anchor: None }));
    }

    #[test]
    fn there_is_no_token_until_this_node_is_as_far_as_the_watcher() {
        let (first, history) = (PartitionId::new(0), History::of(&first_view()));
        let reader = Reader::new(Interest::default(), BTreeMap::from([(first, Version(5))]));
        for (head, tokens) in [(4, 0), (5, 1)] {
            let heads =
                Position { history, first, versions: vec![Version(head)], anchors: Vec::new() };
            reader.progress(true, &heads, || heads.encode().into());
            assert_eq!(reader.waiting().notices.len(), tokens, "at version {head}");
        }
    }
}
