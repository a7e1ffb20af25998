//! Troubles that last, such as a copy that fails again and again: each leaves one line.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The troubles that were told and are not over, by what has them. Cheap to clone.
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
    /// Notes a failure; returns whether it is to be told: it is the first, or another than the last.
    pub fn failed(&self, what: K, trouble: &str) -> bool {
        let mut told = self.lock();
        let is_news = told.get(&what).is_none_or(|last| last != trouble);
        if is_news {
            told.insert(what, trouble.to_owned());
        }
        is_news
    }

    /// Notes a success; returns whether a trouble is over.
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
