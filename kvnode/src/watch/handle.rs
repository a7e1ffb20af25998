//! The handle through which a connection consumes one open watch.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kvcore::watch::{HistoryId, Item, Next, Notification, Progress, Source};
use tokio::task::{JoinError, JoinSet};

use super::ScopeGuard;
use super::catch_up::read_page;
use super::values::{Offset, Unavailable, ValueId};
use super::watcher::Watcher;
use super::window::FrameWindow;
use crate::runtime::clock;

/// An open watch.
#[derive(Debug)]
pub struct WatchHandle {
    guard: ScopeGuard,
    watcher: Arc<Watcher>,
    history: HistoryId,
    /// The first token of a new watch. It is kept outside the queue, because the queue can be
    /// dropped.
    first_token: Option<Arc<Progress>>,
    /// The catch-up reads in progress, and their sources.
    reads: JoinSet<Source>,
    sources: BTreeSet<Source>,
}

/// The value of a `put` event, encoded as a JSON field with a leading comma. It is empty if the key
/// has changed.
#[derive(Debug)]
pub struct ValueField {
    item: Item,
    id: ValueId,
    offset: Offset,
}

impl ValueField {
    /// Whether all chunks have been taken.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.offset.is_complete()
    }

    /// Takes the next chunk, if there is one and it is in memory.
    pub fn next_cached(&mut self) -> Option<Bytes> {
        self.offset.next_cached()
    }
}

impl WatchHandle {
    pub(super) fn new(
        guard: ScopeGuard,
        watcher: Arc<Watcher>,
        history: HistoryId,
        first_token: Option<Arc<Progress>>,
    ) -> Self {
        Self {
            guard,
            watcher,
            history,
            first_token,
            reads: JoinSet::new(),
            sources: BTreeSet::new(),
        }
    }

    /// Returns the next notification, or `None` once the client must resume with its last token.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Option<Notification> {
        if let Some(token) = self.first_token.take() {
            return Some(Notification::Progress(token));
        }
        loop {
            let next = self.watcher.queue().pop(clock::now());
            match next {
                Next::Send(notice) => return Some(notice),
                Next::End => return None,
                Next::CatchUp => self.start_reads(),
                Next::Wait => {
                    let read = tokio::select! {
                        () = self.watcher.woken() => continue,
                        Some(read) = self.reads.join_next() => read,
                    };
                    self.finish_read(read);
                }
            }
        }
    }

    /// Whether an unavailable partition may have lost writes from before the watcher's token.
    #[must_use]
    pub fn has_unchecked_token(&self) -> bool {
        self.watcher.queue().has_unchecked_token()
    }

    /// Creates the send window for this watch's frames.
    #[must_use]
    pub fn window(&self) -> FrameWindow {
        FrameWindow::new(&self.guard.shared.budget)
    }

    /// Prepares to send the value of a `put` event.
    #[must_use]
    pub fn value(&self, item: &Item) -> ValueField {
        let key = item.event.key.clone();
        let version = item.event.version;
        let id = ValueId { history: self.history, key, version };
        ValueField { item: item.clone(), id, offset: Offset::default() }
    }

    /// Returns the next chunk of an incomplete value. Other watchers may be waiting on this call,
    /// so poll it to completion.
    ///
    /// # Errors
    /// If the first chunk fails, [`WatchHandle::postpone`] the event. If a later chunk fails, end
    /// the stream.
    pub async fn next_chunk(&self, value: &mut ValueField) -> Result<Bytes, Unavailable> {
        let shared = &*self.guard.shared;
        let item = &value.item;
        let read = move || shared.read_value(item);
        shared.values.next_chunk(&value.id, &mut value.offset, read).await
    }

    /// Puts back the last event. It is returned again later, and other partitions continue in the
    /// meantime.
    pub fn postpone(&self, item: &Item) {
        self.watcher.update(|queue| queue.postpone(item));
    }

    /// Reads one page of missed events from each source. Cancel-safe.
    pub(super) async fn read_first_pages(&mut self) {
        self.start_reads();
        while let Some(read) = self.reads.join_next().await {
            self.finish_read(read);
        }
    }

    fn start_reads(&mut self) {
        let sources = self.guard.shared.state().feeds.sources(&self.watcher.queue());
        for source in sources {
            if self.sources.insert(source) {
                let shared = Arc::clone(&self.guard.shared);
                let watcher = Arc::clone(&self.watcher);
                self.reads.spawn(read_page(shared, watcher, source));
            }
        }
    }

    fn finish_read(&mut self, read: Result<Source, JoinError>) {
        match read {
            Ok(source) => {
                self.sources.remove(&source);
                self.watcher.queue().needs_catch_up = true;
            }
            Err(_cancelled) => self.watcher.end(),
        }
    }
}
