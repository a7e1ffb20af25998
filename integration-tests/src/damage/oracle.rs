//! Tracks the value that each key must have.
//!
//! One writer sends one request at a time. A request with an unknown outcome may take effect at any
//! later time, so its keys are *pending*: they are not written again, and may have the old or the
//! new value. Once a linearizable read has returned a new value, all keys of that request must have
//! their new values. A request that outlasts two healed faults no longer takes effect.

use std::collections::BTreeMap;
use std::fmt;

/// Characters of a value that a report shows. They include the number of the write.
const SHOWN_CHARACTERS: usize = 32;

/// The expected state of all keys.
#[derive(Debug)]
pub struct Oracle {
    entries: BTreeMap<String, Entry>,
    /// The atomic writes whose outcomes are unknown.
    pending: Vec<PendingWrite>,
}

#[derive(Debug)]
struct PendingWrite {
    changes: Vec<Change>,
    /// Whether the next [`Oracle::expire_pending`] forgets the write.
    is_old: bool,
}

/// The state of a key after its last write that is known to have taken effect.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// `None` if the key is absent.
    pub value: Option<String>,
    /// The value's version, if a response has reported it.
    pub version: Option<u64>,
    /// A version that the key had earlier.
    pub outdated_version: Option<u64>,
}

/// The effect of a write on one key.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: String,
    /// `None` if the key is deleted.
    pub value: Option<String>,
}

/// An observation that contradicts the oracle.
#[derive(Debug)]
pub struct WrongValue(pub String);

impl Oracle {
    /// Creates an oracle in which all keys are absent.
    pub fn new(keys: impl IntoIterator<Item = String>) -> Self {
        let entries = keys.into_iter().map(|key| (key, Entry::default())).collect();
        Self { entries, pending: Vec::new() }
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.entries.keys()
    }

    /// Returns the keys that are not pending.
    pub fn writable_keys(&self) -> Vec<String> {
        self.keys().filter(|key| self.pending_change(key).is_none()).cloned().collect()
    }

    pub fn entry(&self, key: &str) -> &Entry {
        &self.entries[key]
    }

    pub fn record_applied(&mut self, change: Change, version: Option<u64>) {
        let entry = self.entries.entry(change.key).or_default();
        entry.outdated_version = entry.version.or(entry.outdated_version);
        entry.version = version.filter(|_| change.value.is_some());
        entry.value = change.value;
    }

    /// Records changes that take effect together or not at all.
    pub fn record_unknown(&mut self, changes: Vec<Change>) {
        self.pending.push(PendingWrite { changes, is_old: false });
    }

    /// Forgets the writes that were already pending at the previous call, so that their keys are
    /// written again. Call it only after a healthy cluster has returned all keys.
    pub fn expire_pending(&mut self) {
        self.pending.retain(|write| !write.is_old);
        for write in &mut self.pending {
            write.is_old = true;
        }
    }

    /// Checks a value that `source` has returned. `None` means that the key was reported as absent.
    pub fn check(&self, source: &str, key: &str, seen: Option<&str>) -> Result<(), WrongValue> {
        let expected = self.entries.get(key).and_then(|entry| entry.value.as_deref());
        let pending = self.pending_change(key).map(|change| change.value.as_deref());
        if seen == expected || Some(seen) == pending {
            return Ok(());
        }

        let alternative = pending.map(|value| format!(" or {}", show(value))).unwrap_or_default();
        let seen = show(seen);
        let expected = show(expected);
        Err(WrongValue(format!("{source} has {seen} for {key}; expected {expected}{alternative}")))
    }

    /// Applies the pending write that a linearizable read has revealed, and returns whether there
    /// was such a write. Check all concurrent reads first, because they may precede the write.
    pub fn learn(&mut self, key: &str, seen: Option<&str>) -> bool {
        if seen == self.entry(key).value.as_deref() {
            return false;
        }
        let has_key = |write: &PendingWrite| write.changes.iter().any(|change| change.key == key);
        let Some(index) = self.pending.iter().position(has_key) else { return false };

        for change in self.pending.swap_remove(index).changes {
            self.record_applied(change, None);
        }
        true
    }

    fn pending_change(&self, key: &str) -> Option<&Change> {
        self.pending.iter().flat_map(|write| &write.changes).find(|change| change.key == key)
    }
}

impl fmt::Display for WrongValue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for WrongValue {}

fn show(value: Option<&str>) -> String {
    let Some(value) = value else { return "no value".to_owned() };
    let start: String = value.chars().take(SHOWN_CHARACTERS).collect();
    format!("{start:?} ({} bytes)", value.len())
}

#[cfg(test)]
mod tests;
