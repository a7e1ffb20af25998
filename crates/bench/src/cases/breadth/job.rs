//! One run of a feature at one size, independent of the interface.

use std::fmt;

use kvapi::batch::{BATCH_OPS_MAX, BatchOp, OpKind, TtlField};
use serde::Serialize;

/// The TTL of expiring keys and locks. It outlasts the benchmark, so no row pays for another's expiry.
pub const TTL_SECONDS: u64 = 24 * 3600;
/// What an append adds, and what a partial read returns.
pub const PART: &str = "0123456789abcdef";

/// The size of the values in one independent batch.
const BATCH_WRITTEN_BYTES_MAX: usize = 1 << 20;
const BATCH_READ_BYTES_MAX: usize = 8 << 20;

/// What a job does with each of its items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "arguments")]
pub enum Work {
    Keys(Op, Shape),
    /// Reads all keys, and writes them if none has changed.
    Transact,
    /// Acquires and releases a lock.
    Lock,
    /// Lists the keys with their values, in key order or by partition.
    Scan {
        by_partition: bool,
    },
    DeletePrefix,
    /// Writes the keys, and receives their events.
    Watch,
    /// Each item is a watcher of a quiet prefix, which resumes after many other writes.
    Resume,
    /// Sends one Redis pipeline.
    Commands(Pipeline),
    /// Runs `kvctl` with these arguments, in which `$prefix` is replaced.
    Kvctl(&'static [&'static str]),
    Import,
    Backup,
    /// Takes a backup, and restores it into a new cluster.
    Restore,
    /// Runs a mirror until its initial sync is complete.
    Mirror,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    Get,
    Put,
    Delete,
    Increment,
    PutWithTtl,
    Touch,
    Append,
    /// Reads only the value's metadata.
    Head,
    /// Reads the first bytes of the value.
    Range,
}

/// How operations are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Shape {
    /// One at a time.
    Single,
    /// As an independent batch, or a Redis pipeline.
    Batch,
    /// As a transaction, or one Redis command on all keys.
    Atomic,
}

/// The templates of Redis commands, with words separated by spaces.
///
/// `$key` is the item's key, `$keys` all keys, `$pairs` all keys with their values, and `$count` their
/// number. `$prefix*` matches the keys. `$value`, `$part` and `$ttl` are the operands, and `$fields` are
/// a hash's fields and values. Lua separates its words by tabs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Pipeline {
    /// The command that creates each key before the measurement.
    pub setup: Option<&'static str>,
    pub before: &'static [&'static str],
    /// Repeated for each item.
    pub each: &'static [&'static str],
    pub after: &'static [&'static str],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub items: usize,
    pub value_bytes: usize,
}

#[derive(Clone, Debug)]
pub struct Job {
    pub work: Work,
    /// The prefix of all keys. It ends with a slash.
    pub prefix: String,
    pub keys: Vec<String>,
    pub value: String,
    /// For [`Work::Resume`], the resume token or etcd's revision.
    pub resume_from: String,
}

impl Work {
    /// Returns whether the keys must exist before the first run.
    pub fn needs_keys(self) -> bool {
        match self {
            Self::Keys(op, _) => !matches!(op, Op::Put | Op::PutWithTtl | Op::Increment),
            Self::Commands(pipeline) => pipeline.setup.is_some(),
            Self::Lock | Self::Watch | Self::Resume | Self::Import => false,
            Self::Transact
            | Self::Scan { .. }
            | Self::DeletePrefix
            | Self::Kvctl(_)
            | Self::Backup
            | Self::Restore
            | Self::Mirror => true,
        }
    }

    pub fn deletes_keys(self) -> bool {
        matches!(self, Self::Keys(Op::Delete, _) | Self::DeletePrefix)
    }

    pub fn leaves_tombstones(self) -> bool {
        self.deletes_keys() || self == Self::Lock
    }

    pub fn needs_destination(self) -> bool {
        matches!(self, Self::Restore | Self::Mirror)
    }

    /// Returns whether a second run, without any preparation, does the same as the first.
    pub fn is_repeatable(self) -> bool {
        !self.deletes_keys() && !self.needs_destination()
    }
}

impl Job {
    pub fn new(work: Work, prefix: String, size: Size) -> Self {
        let keys = (0..size.items).map(|number| format!("{prefix}{number:06}")).collect();
        Self { work, prefix, keys, value: value(size.value_bytes), resume_from: String::new() }
    }

    /// Returns the number of keys in one request.
    pub fn keys_per_request(&self, op: Op, shape: Shape) -> usize {
        let bytes_max = if op == Op::Get { BATCH_READ_BYTES_MAX } else { BATCH_WRITTEN_BYTES_MAX };
        match shape {
            Shape::Single => 1,
            Shape::Batch => (bytes_max / self.value.len()).clamp(1, BATCH_OPS_MAX),
            Shape::Atomic => self.keys.len(),
        }
    }

    /// Returns the operations of each request of a batch or a transaction.
    pub fn requests(&self, op: Op, shape: Shape) -> impl Iterator<Item = Vec<BatchOp>> {
        let requests = self.keys.chunks(self.keys_per_request(op, shape));
        requests.map(move |keys| keys.iter().map(|key| self.operation(op, key)).collect())
    }

    fn operation(&self, op: Op, key: &str) -> BatchOp {
        let ttl = Some(TtlField::Seconds(TTL_SECONDS as f64));
        match op {
            Op::Get | Op::Head | Op::Range => BatchOp::get(key),
            Op::Put => BatchOp::put(key, &self.value),
            Op::Delete => BatchOp::delete(key),
            Op::Increment => BatchOp::incr(key, 1),
            Op::PutWithTtl => BatchOp { ttl, ..BatchOp::put(key, &self.value) },
            Op::Touch => BatchOp { ttl, ..BatchOp::on(OpKind::Touch, key) },
            Op::Append => BatchOp { op: OpKind::Append, ..BatchOp::put(key, PART) },
        }
    }
}

impl fmt::Display for Size {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} x {} B", self.items, self.value_bytes)
    }
}

/// Returns letters without a short period, so that a value does not compress to nothing.
fn value(bytes: usize) -> String {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let letter = |state: u64| char::from(b'a' + ((state >> 33) % 26) as u8);
    std::iter::successors(Some(1), next).map(letter).take(bytes).collect()
}
