//! The cache of encoded values, shared by all watchers of a node.
//!
//! A value is read and encoded once, and watchers take it one chunk at a time. No watcher can pin a
//! value: when another value needs the memory, the value of a stalled or slow watcher is evicted,
//! and is read again if that watcher continues.
//!
//! Values are admitted in three lanes, so that smaller values do not wait for larger values. Small
//! values never wait. Values too large for the budget are admitted one at a time, in addition to
//! the budget.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::Version;
use kvcore::watch::HistoryId;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::budget::WatchBudget;
use super::field::{CHUNK_BYTES, Field};
use crate::runtime::memory::{Permit, Pool};

/// How long an unused value is kept for watchers that are a little behind.
pub(super) const UNUSED_TTL: Duration = Duration::from_secs(2);
/// How long a value in use may be idle while one other value waits. The time is divided by the
/// number of waiting values, so that many stalled watchers delay others little more than one does.
const IDLE_MAX: Duration = Duration::from_millis(500);
const IDLE_MIN: Duration = Duration::from_millis(10);
/// A value that is read slowly is evicted after this many times the idle limit.
const RESIDENCE_FACTOR: u32 = 4;
/// How often the first waiting value checks for free capacity.
const ADMIT_INTERVAL: Duration = Duration::from_millis(2);
/// Memory of an entry, excluding its key and chunks.
const ENTRY_BYTES: usize = 384;

const SMALL: usize = 0;
const LARGE: usize = 1;
const OVERSIZED: usize = 2;

/// Identifies the value of one write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ValueId {
    pub history: HistoryId,
    pub key: Bytes,
    pub version: Version,
}

/// The value cannot be read right now, or has changed since part of it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unavailable;

/// How much of a value a watcher has taken.
#[derive(Debug, Default)]
pub(super) struct Offset {
    entry: Option<Arc<Entry>>,
    /// The encoded size, once it is known.
    bytes: Option<usize>,
    chunks_taken: usize,
}

/// The cache of encoded values.
#[derive(Debug)]
pub(super) struct Values {
    pool: Pool,
    lanes: [Lane; 3],
    cache: Mutex<Cache>,
    /// Evicted values queue here before they reload, so that at most one of them is ahead of a new
    /// value.
    reloading: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Lane {
    capacity: Pool,
    /// Held by the first waiting value.
    admission: tokio::sync::Mutex<()>,
    /// Each waiting value holds a reference.
    waiters: Arc<()>,
}

#[derive(Debug, Default)]
struct Cache {
    by_id: HashMap<ValueId, Arc<Entry>>,
    /// The loaded entries, oldest first.
    by_lane: [VecDeque<Arc<Entry>>; 3],
}

#[derive(Debug)]
struct Entry {
    id: ValueId,
    /// The encoded size.
    loaded: OnceCell<Result<usize, Unavailable>>,
    /// `None` before loading and after eviction.
    stored: Mutex<Option<Stored>>,
}

#[derive(Debug)]
struct Stored {
    chunks: Vec<Bytes>,
    loaded_at: Instant,
    used_at: Instant,
    _capacity: Permit,
    _overhead: Permit,
}

impl Offset {
    /// Whether the last chunk has been taken.
    pub fn is_complete(&self) -> bool {
        self.chunks_taken > 0
            && self.bytes.is_some_and(|bytes| self.chunks_taken * CHUNK_BYTES >= bytes)
    }

    /// Takes the next chunk, if there is one and it is in memory.
    pub fn next_cached(&mut self) -> Option<Bytes> {
        let chunk = self.entry.as_ref()?.chunk(self.chunks_taken)?;
        self.chunks_taken += 1;
        if self.is_complete() {
            self.entry = None;
        }
        Some(chunk)
    }
}

impl Values {
    pub fn new(budget: &WatchBudget) -> Self {
        let capacities = [budget.small_values.clone(), budget.large_values.clone(), Pool::new(0)];
        let lanes = capacities.map(|capacity| Lane {
            capacity,
            admission: Default::default(),
            waiters: Arc::new(()),
        });
        let (cache, reloading) = Default::default();
        Self { pool: budget.pool.clone(), lanes, cache, reloading }
    }

    /// Returns the next chunk of a value's field. `read` returns the value, or `None` if the key
    /// has changed. In that case the field is one empty chunk.
    pub async fn next_chunk<F>(
        &self,
        id: &ValueId,
        offset: &mut Offset,
        read: impl Fn() -> F,
    ) -> Result<Bytes, Unavailable>
    where
        F: Future<Output = Result<Option<Bytes>, Unavailable>>,
    {
        loop {
            if let Some(chunk) = offset.next_cached() {
                return Ok(chunk);
            }

            let entry = self.entry(id);
            let known = offset.bytes.filter(|_| offset.chunks_taken > 0);
            let load = || async {
                let loaded = self.load(&entry, known, &read).await;
                if loaded.is_err() {
                    // The next watcher tries again.
                    self.cache.lock().by_id.remove(id);
                }
                loaded
            };
            let bytes = (*entry.loaded.get_or_init(load).await)?;

            if known.is_some_and(|known| known != bytes) {
                return Err(Unavailable);
            }
            offset.entry = Some(entry);
            offset.bytes = Some(bytes);
        }
    }

    /// Removes the values that no watcher is sending and that have been unused for `idle`.
    pub fn remove_idle(&self, idle: Duration) {
        let mut cache = self.cache.lock();
        let Cache { by_id, by_lane } = &mut *cache;
        for entries in by_lane {
            entries.retain(|entry| {
                let is_idle = is_unused(entry) && entry.is_older_than(idle, Duration::MAX);
                if is_idle {
                    by_id.remove(&entry.id);
                }
                !is_idle
            });
        }
        // A watcher may have left while its value was loading.
        by_id.retain(|_, entry| Arc::strong_count(entry) > 1);
    }

    /// Reads and caches a value, and returns its encoded size. `known` is that size if the value
    /// was evicted earlier.
    ///
    /// A value that must wait for capacity is dropped and read again later, so waiting takes no
    /// memory.
    async fn load<F>(
        &self,
        entry: &Arc<Entry>,
        known: Option<usize>,
        read: &impl Fn() -> F,
    ) -> Result<usize, Unavailable>
    where
        F: Future<Output = Result<Option<Bytes>, Unavailable>>,
    {
        let (lane, capacity) = match known {
            Some(bytes) => {
                let _guard = self.reloading.lock().await;
                self.admit(entry, bytes).await
            }
            None => {
                let bytes = {
                    let value = read().await?;
                    let field = Field::new(value.as_deref());
                    if let Some((lane, capacity)) = self.admit_now(entry, field.bytes) {
                        return Ok(self.store(entry, &field, lane, capacity));
                    }
                    field.bytes
                };
                self.admit(entry, bytes).await
            }
        };
        let value = read().await?;
        Ok(self.store(entry, &Field::new(value.as_deref()), lane, capacity))
    }

    fn store(&self, entry: &Arc<Entry>, field: &Field<'_>, lane: usize, capacity: Permit) -> usize {
        let chunks = field.encode(&self.pool);
        let overhead = self.pool.charge(entry.overhead());
        let now = Instant::now();
        *entry.stored.lock() = Some(Stored {
            chunks,
            loaded_at: now,
            used_at: now,
            _capacity: capacity,
            _overhead: overhead,
        });
        self.cache.lock().by_lane[lane].push_back(Arc::clone(entry));
        field.bytes
    }

    fn lane_of(&self, bytes: usize) -> usize {
        if bytes <= CHUNK_BYTES {
            SMALL
        } else if bytes <= self.lanes[LARGE].capacity.limit() / 2 {
            LARGE
        } else {
            OVERSIZED
        }
    }

    /// Reserves capacity for a value. Returns `None` if the value must wait.
    fn admit_now(&self, entry: &Entry, bytes: usize) -> Option<(usize, Permit)> {
        let lane = self.lane_of(bytes);
        let bytes = bytes + entry.overhead();
        let capacity = match lane {
            // A small value may exceed the limit, because a watcher uses it only briefly.
            SMALL => self
                .evict_and_reserve(lane, bytes)
                .unwrap_or_else(|| self.lanes[lane].capacity.charge(bytes)),
            _ if self.lanes[lane].waiting() == 0 => self.evict_and_reserve(lane, bytes)?,
            _ => return None,
        };
        Some((lane, capacity))
    }

    /// Waits for capacity, in FIFO order.
    async fn admit(&self, entry: &Entry, bytes: usize) -> (usize, Permit) {
        let lane = self.lane_of(bytes);
        let bytes = bytes + entry.overhead();
        let _waiting = Arc::clone(&self.lanes[lane].waiters);
        let _guard = self.lanes[lane].admission.lock().await;
        loop {
            if let Some(capacity) = self.evict_and_reserve(lane, bytes) {
                return (lane, capacity);
            }
            sleep(ADMIT_INTERVAL).await;
        }
    }

    /// Reserves `bytes` in a lane. Evicts unused values, then the values of stalled or slow
    /// watchers, until the bytes fit.
    fn evict_and_reserve(&self, lane: usize, bytes: usize) -> Option<Permit> {
        let waiting = u32::try_from(self.lanes[lane].waiting()).unwrap_or(u32::MAX);
        let idle = (IDLE_MAX / waiting.max(1)).max(IDLE_MIN);
        let mut cache = self.cache.lock();
        loop {
            if let Some(capacity) = self.lanes[lane].capacity.try_reserve(bytes) {
                return Some(capacity);
            }
            let entries = &mut cache.by_lane[lane];
            let index = entries.iter().position(is_unused).or_else(|| {
                entries.iter().position(|entry| entry.is_older_than(idle, idle * RESIDENCE_FACTOR))
            })?;
            let entry = entries.remove(index)?;
            cache.by_id.remove(&entry.id);
            *entry.stored.lock() = None;
        }
    }

    fn entry(&self, id: &ValueId) -> Arc<Entry> {
        let new = || {
            Arc::new(Entry { id: id.clone(), loaded: OnceCell::new(), stored: Mutex::default() })
        };
        Arc::clone(self.cache.lock().by_id.entry(id.clone()).or_insert_with(new))
    }
}

impl Lane {
    fn waiting(&self) -> usize {
        Arc::strong_count(&self.waiters) - 1
    }
}

impl Entry {
    fn overhead(&self) -> usize {
        ENTRY_BYTES + self.id.key.len()
    }

    /// Returns a chunk, or `None` if the value was evicted.
    fn chunk(&self, index: usize) -> Option<Bytes> {
        let mut stored = self.stored.lock();
        let stored = stored.as_mut()?;
        stored.used_at = Instant::now();
        Some(stored.chunks[index].clone())
    }

    /// Whether the entry was last used at least `idle` ago, or loaded at least `resident` ago.
    fn is_older_than(&self, idle: Duration, resident: Duration) -> bool {
        let is_older =
            |it: &Stored| it.used_at.elapsed() >= idle || it.loaded_at.elapsed() >= resident;
        self.stored.lock().as_ref().is_none_or(is_older)
    }
}

/// Whether only the cache's two indexes refer to a loaded entry.
fn is_unused(entry: &Arc<Entry>) -> bool {
    Arc::strong_count(entry) <= 2
}

#[cfg(test)]
mod tests;
