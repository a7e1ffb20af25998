//! The client-side cache for stale reads.

use std::time::Duration;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::time::Instant;

use super::{AnswerMeta, GetAnswer};
use crate::headers::Consistency;

/// Approximate size of a cache entry in bytes, excluding its key and value.
const OVERHEAD: usize = 256;

/// Limits of the client-side cache for stale reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NearCacheOptions {
    /// Maximum size of the cache in bytes.
    pub bytes_max: u64,
    /// Maximum age of a cached response. Older entries are read from the cluster again.
    pub age_max: Duration,
}

/// Cached responses to stale reads, by key.
#[derive(Debug)]
pub(super) struct NearCache {
    entries: Cache<Bytes, CacheEntry, BySize>,
    age_max: Duration,
}

#[derive(Clone, Debug)]
struct CacheEntry {
    /// `None` marks a key that this client has written.
    response: Option<GetAnswer>,
    /// The response reflects every write committed before this time. Without a response, the time
    /// of the client's write.
    complete_at: Instant,
}

#[derive(Clone, Debug)]
struct BySize;

impl Weighter<Bytes, CacheEntry> for BySize {
    fn weight(&self, key: &Bytes, entry: &CacheEntry) -> u64 {
        let value = match &entry.response {
            Some(GetAnswer::Found(value)) => value.bytes.len() + value.content_type.len(),
            Some(GetAnswer::Absent(_) | GetAnswer::NotModified(_)) | None => 0,
        };
        (OVERHEAD + key.len() + value) as u64
    }
}

impl NearCache {
    pub fn new(options: NearCacheOptions) -> Self {
        let NearCacheOptions { bytes_max, age_max } = options;
        let items = usize::try_from(bytes_max).unwrap_or(usize::MAX) / (4 * OVERHEAD);
        Self { entries: Cache::with_weighter(items, bytes_max, BySize), age_max }
    }

    /// Returns the cached response for a key with its current staleness, unless it is older than
    /// `age_max`.
    pub fn get(&self, key: &[u8], now: Instant) -> Option<GetAnswer> {
        let CacheEntry { response, complete_at } = self.entries.get(key)?;
        let mut response = response?;
        let age = now.saturating_duration_since(complete_at);
        if age > self.age_max {
            return None;
        }
        meta_of(&mut response).staleness = Some(age);
        Some(response)
    }

    /// Caches the response to a stale read that was sent at `sent_at`, unless it may predate this
    /// client's last write to the key.
    pub fn put(&self, key: &[u8], sent_at: Instant, response: &GetAnswer) {
        let mut response = response.clone();
        let meta = meta_of(&mut response);
        if meta.consistency != Consistency::Stale {
            return;
        }
        let complete_at = meta.staleness.and_then(|staleness| sent_at.checked_sub(staleness));
        let Some(complete_at) = complete_at else { return };
        let is_older =
            |entry: CacheEntry| entry.response.is_none() && complete_at < entry.complete_at;
        if !self.entries.get(key).is_some_and(is_older) {
            let entry = CacheEntry { response: Some(response), complete_at };
            self.entries.insert(Bytes::copy_from_slice(key), entry);
        }
    }

    /// Drops all entries, because the cluster's data is no longer the truth.
    pub fn clear(&self) {
        self.entries.clear();
    }

    /// Invalidates a key that this client has written. Responses that may predate the write are not
    /// cached afterward.
    pub fn invalidate(&self, key: &[u8], now: Instant) {
        let entry = CacheEntry { response: None, complete_at: now };
        self.entries.insert(Bytes::copy_from_slice(key), entry);
    }
}

fn meta_of(response: &mut GetAnswer) -> &mut AnswerMeta {
    match response {
        GetAnswer::Found(value) => &mut value.meta,
        GetAnswer::Absent(meta) | GetAnswer::NotModified(meta) => meta,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stale_response(staleness: Duration) -> GetAnswer {
        let consistency = Consistency::Stale;
        let staleness = Some(staleness);
        GetAnswer::Absent(AnswerMeta { consistency, staleness, ..AnswerMeta::default() })
    }

    fn cache() -> NearCache {
        let age_max = Duration::from_secs(1);
        NearCache::new(NearCacheOptions { bytes_max: 10_000, age_max })
    }

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn the_age_of_a_cached_response_includes_its_staleness() {
        let cache = cache();
        let sent_at = Instant::now();
        cache.put(b"key", sent_at, &stale_response(300 * MILLISECOND));
        let later = sent_at + 600 * MILLISECOND;
        assert_eq!(cache.get(b"key", later), Some(stale_response(900 * MILLISECOND)));
        assert_eq!(cache.get(b"key", later + 101 * MILLISECOND), None);
    }

    #[test]
    fn a_response_from_before_a_write_is_not_cached() {
        let cache = cache();
        let sent_at = Instant::now();
        let written = sent_at + 10 * MILLISECOND;
        cache.invalidate(b"key", written);
        cache.put(b"key", sent_at, &stale_response(Duration::ZERO));
        cache.put(b"key", written, &stale_response(5 * MILLISECOND));
        assert_eq!(cache.get(b"key", written), None);
        cache.put(b"key", written, &stale_response(Duration::ZERO));
        assert!(cache.get(b"key", written).is_some());
    }

    #[test]
    fn memory_is_bounded() {
        let cache = cache();
        for number in 0..1000u32 {
            cache.put(&number.to_be_bytes(), Instant::now(), &stale_response(Duration::ZERO));
        }
        assert!(cache.entries.weight() <= 10_000);
        assert!(!cache.entries.is_empty());
    }
}
