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
    answers: Cache<Bytes, Kept, BySize>,
    age_max: Duration,
}

#[derive(Clone, Debug)]
struct Kept {
    /// `None` marks a key that this client has written.
    answer: Option<GetAnswer>,
    /// The response reflects every write committed before this time. Without a response, the time of the client's write.
    complete_at: Instant,
}

#[derive(Clone, Debug)]
struct BySize;

impl Weighter<Bytes, Kept> for BySize {
    fn weight(&self, key: &Bytes, kept: &Kept) -> u64 {
        let value = match &kept.answer {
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
        Self { answers: Cache::with_weighter(items, bytes_max, BySize), age_max }
    }

    /// Returns the cached response for a key with its current staleness, unless it is older than `age_max`.
    pub fn get(&self, key: &[u8], now: Instant) -> Option<GetAnswer> {
        let Kept { answer, complete_at } = self.answers.get(key)?;
        let mut answer = answer?;
        let age = now.saturating_duration_since(complete_at);
        if age > self.age_max {
            return None;
        }
        meta_of(&mut answer).staleness = Some(age);
        Some(answer)
    }

    /// Caches the response to a stale read that was sent at `sent_at`, unless it may predate this client's last write to the key.
    pub fn put(&self, key: &[u8], sent_at: Instant, answer: &GetAnswer) {
        let mut answer = answer.clone();
        let meta = meta_of(&mut answer);
        if meta.consistency != Consistency::Stale {
            return;
        }
        let complete_at = meta.staleness.and_then(|staleness| sent_at.checked_sub(staleness));
        let Some(complete_at) = complete_at else { return };
        let is_older = |kept: Kept| kept.answer.is_none() && complete_at < kept.complete_at;
        if !self.answers.get(key).is_some_and(is_older) {
            let kept = Kept { answer: Some(answer), complete_at };
            self.answers.insert(Bytes::copy_from_slice(key), kept);
        }
    }

    /// Invalidates a key that this client has written. Responses that may predate the write are not cached afterward.
    pub fn forget(&self, key: &[u8], now: Instant) {
        let kept = Kept { answer: None, complete_at: now };
        self.answers.insert(Bytes::copy_from_slice(key), kept);
    }
}

fn meta_of(answer: &mut GetAnswer) -> &mut AnswerMeta {
    match answer {
        GetAnswer::Found(value) => &mut value.meta,
        GetAnswer::Absent(meta) | GetAnswer::NotModified(meta) => meta,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(staleness: Duration) -> GetAnswer {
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
    fn an_answer_ages_from_the_state_that_it_tells_of() {
        let (cache, asked) = (cache(), Instant::now());
        cache.put(b"key", asked, &answer(300 * MILLISECOND));
        let later = asked + 600 * MILLISECOND;
        assert_eq!(cache.get(b"key", later), Some(answer(900 * MILLISECOND)));
        assert_eq!(cache.get(b"key", later + 101 * MILLISECOND), None);
    }

    #[test]
    fn what_was_read_before_a_write_is_not_kept() {
        let (cache, asked) = (cache(), Instant::now());
        let written = asked + 10 * MILLISECOND;
        cache.forget(b"key", written);
        cache.put(b"key", asked, &answer(Duration::ZERO));
        cache.put(b"key", written, &answer(5 * MILLISECOND));
        assert_eq!(cache.get(b"key", written), None);
        cache.put(b"key", written, &answer(Duration::ZERO));
        assert!(cache.get(b"key", written).is_some());
    }

    #[test]
    fn memory_is_bounded() {
        let cache = cache();
        for number in 0..1000u32 {
            cache.put(&number.to_be_bytes(), Instant::now(), &answer(Duration::ZERO));
        }
        assert!(cache.answers.weight() <= 10_000);
        assert!(!cache.answers.is_empty());
    }
}
