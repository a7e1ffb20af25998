//! The values that a running transaction works on, in a form that its commands can read and change
//! in place.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;

use crate::hash::{self, Hash};

/// The limit on the memory that a transaction's parsed hashes use beyond their stored forms,
/// excluding the hash in use. It allows half a million fields. A transaction that uses more fields
/// reparses its hashes.
const OVERHEAD_BYTES_MAX: usize = 64 << 20;

/// The editable value of an existing key.
#[derive(Debug)]
pub(super) struct Draft {
    pub value: Value,
    /// Whether the value differs from the value in the key's record.
    pub is_changed: bool,
}

#[derive(Debug)]
pub(super) enum Value {
    String(Vec<u8>),
    Hash(Hash),
}

impl Draft {
    /// Returns the content type for the draft's record, given the record's previous content type.
    pub fn content_type(&self, before: Option<String>) -> Option<String> {
        match self.value {
            Value::String(_) => before,
            Value::Hash(_) => before.or_else(|| Some(hash::CONTENT_TYPE.to_owned())),
        }
    }

    /// Returns a copy of the stored form.
    pub fn copy_value(&mut self) -> Bytes {
        match &mut self.value {
            Value::String(string) => Bytes::copy_from_slice(string),
            Value::Hash(hash) => hash.encode(),
        }
    }

    /// Converts the draft to its stored form.
    pub fn into_value(self) -> Bytes {
        match self.value {
            // Release spare capacity, which no limit would account for.
            Value::String(string) => string.into_boxed_slice().into(),
            Value::Hash(mut hash) => hash.encode(),
        }
    }

    fn changed_bytes(&self) -> usize {
        match &self.value {
            _ if !self.is_changed => 0,
            Value::String(string) => string.len(),
            Value::Hash(hash) => hash.stored_bytes(),
        }
    }

    fn overhead_bytes(&self) -> usize {
        match &self.value {
            Value::String(_) => 0,
            Value::Hash(hash) => hash.overhead_bytes(),
        }
    }
}

/// The drafts of a transaction. A command takes a draft out and puts it back, which keeps the
/// totals exact.
#[derive(Debug, Default)]
pub(super) struct Drafts {
    by_key: HashMap<Bytes, Draft>,
    /// The keys whose hash has been read without creating a draft.
    read_once: HashSet<Bytes>,
    changed_bytes: usize,
    overhead_bytes: usize,
    hashes: usize,
}

impl Drafts {
    pub fn get(&self, key: &Bytes) -> Option<&Value> {
        self.by_key.get(key).map(|draft| &draft.value)
    }

    pub fn keys(&self) -> Vec<Bytes> {
        self.by_key.keys().cloned().collect()
    }

    pub fn take(&mut self, key: &Bytes) -> Option<Draft> {
        let draft = self.by_key.remove(key)?;
        self.changed_bytes -= draft.changed_bytes();
        self.overhead_bytes -= draft.overhead_bytes();
        self.hashes -= usize::from(matches!(draft.value, Value::Hash(_)));
        Some(draft)
    }

    pub fn put(&mut self, key: Bytes, draft: Draft) {
        self.changed_bytes += draft.changed_bytes();
        self.overhead_bytes += draft.overhead_bytes();
        self.hashes += usize::from(matches!(draft.value, Value::Hash(_)));
        assert!(self.by_key.insert(key, draft).is_none(), "a key has one draft");
    }

    /// Records a read of a key's hash. Returns whether it is the first read.
    pub fn is_first_read(&mut self, key: &Bytes) -> bool {
        !self.by_key.contains_key(key) && self.read_once.insert(key.clone())
    }

    /// Returns the bytes that the changed drafts will take in their records.
    pub fn changed_bytes(&self) -> usize {
        self.changed_bytes
    }

    /// Returns the memory overhead of keeping hashes parsed. A single hash counts as 0, because any
    /// command may have to parse one.
    pub fn extra_bytes(&self) -> usize {
        if self.hashes > 1 { self.overhead_bytes } else { 0 }
    }

    /// Whether the drafts must be closed before another draft is opened.
    pub fn is_full(&self) -> bool {
        self.overhead_bytes > OVERHEAD_BYTES_MAX
    }
}
