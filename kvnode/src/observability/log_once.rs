//! Deduplicates log lines for persistent errors, such as a snapshot transfer that keeps failing.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The last logged error of each subject that is still failing. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LogOnce<K> {
    told: Arc<Mutex<HashMap<K, String>>>,
}

impl<K> Default for LogOnce<K> {
    fn default() -> Self {
        Self { told: Arc::default() }
    }
}

impl<K: Eq + Hash> LogOnce<K> {
    /// Records a failure. Returns whether to log it: it is the first failure, or differs from the previous one.
    pub fn failed(&self, what: K, trouble: &str) -> bool {
        let mut told = self.lock();
        let is_news = told.get(&what).is_none_or(|last| last != trouble);
        if is_news {
            told.insert(what, trouble.to_owned());
        }
        is_news
    }

    /// Records a success. Returns whether the subject was failing.
    pub fn succeeded(&self, what: &K) -> bool {
        self.lock().remove(what).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<K, String>> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trouble_is_told_once_until_it_changes_or_is_over() {
        let copies = LogOnce::default();
        assert!(copies.failed("n1", "no room"));
        assert!(!copies.failed("n1", "no room"));
        assert!(copies.failed("n2", "no room"));
        assert!(copies.failed("n1", "damaged"));
        assert!(copies.succeeded(&"n1"));
        assert!(!copies.succeeded(&"n1"));
        assert!(copies.failed("n1", "damaged"));
    }
}
