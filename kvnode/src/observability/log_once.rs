//! Deduplicates log lines for persistent errors, such as a snapshot transfer that keeps failing.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// The last logged error of each subject that is still failing. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LogOnce<K> {
    logged: Arc<Mutex<HashMap<K, String>>>,
}

impl<K> Default for LogOnce<K> {
    fn default() -> Self {
        Self { logged: Arc::default() }
    }
}

impl<K: Eq + Hash> LogOnce<K> {
    /// Records a failure. Returns whether to log it: it is the first failure, or differs from the
    /// previous one.
    pub fn failed(&self, subject: K, error: &str) -> bool {
        let mut logged = self.logged.lock();
        let is_new = logged.get(&subject).is_none_or(|last| last != error);
        if is_new {
            logged.insert(subject, error.to_owned());
        }
        is_new
    }

    /// Records a success. Returns whether the subject was failing.
    pub fn succeeded(&self, subject: &K) -> bool {
        self.logged.lock().remove(subject).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_logged_once_until_it_changes_or_clears() {
        let transfers = LogOnce::default();
        assert!(transfers.failed("n1", "no room"));
        assert!(!transfers.failed("n1", "no room"));
        assert!(transfers.failed("n2", "no room"));
        assert!(transfers.failed("n1", "damaged"));
        assert!(transfers.succeeded(&"n1"));
        assert!(!transfers.succeeded(&"n1"));
        assert!(transfers.failed("n1", "damaged"));
    }
}
