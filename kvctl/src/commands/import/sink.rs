//! The destination of an import source. It groups keys into chunks for the cluster, and counts
//! skipped keys.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kvapi::batch::{BATCH_OPS_MAX, BatchOp, OpKind, TtlField, is_media_type};
use kvapi::claim::is_marker;
use kvapi::moment::{RemoteClock, now_ms};
use kvapi::paths::encode_key64;
use kvapi::{KEY_BYTES_MAX, Ttl, VALUE_BYTES_MAX_CAP, bulk};
use serde_json::json;
use tokio::sync::mpsc;

use crate::exit::Failure;
use crate::output::count;

/// Size of keys and values at which a chunk is sent.
const CHUNK_BYTES: usize = 2 << 20;

/// A key to write.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub content_type: Option<String>,
    pub ttl: Option<Ttl>,
}

impl Entry {
    /// Checks the limits that no cluster can raise.
    pub fn check(&self) -> Result<(), String> {
        match (self.key.len(), self.value.len()) {
            (0, _) => Err("the key is empty".to_owned()),
            (key, _) if key > KEY_BYTES_MAX => {
                Err(format!("the key has {key} bytes, and the limit is {KEY_BYTES_MAX}"))
            }
            (_, value) if value > VALUE_BYTES_MAX_CAP => {
                Err(format!("the value has {value} bytes, and the limit is {VALUE_BYTES_MAX_CAP}"))
            }
            _ if !self.content_type.as_deref().is_none_or(is_media_type) => {
                Err("`content_type` is not a valid media type".to_owned())
            }
            _ => Ok(()),
        }
    }
}

/// Writes that are sent together.
#[derive(Debug, Default)]
pub struct Chunk {
    pub ops: Vec<BatchOp>,
    /// The line of each operation; 0 if the source has no lines.
    pub lines: Vec<u64>,
    pub progress: ReadProgress,
}

/// How much of the source has been read: bytes of a file, or keys of a Redis server.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadProgress {
    pub position: u64,
    /// The size of the source, or 0 if it is unknown.
    pub total: u64,
}

/// Counts of keys that were skipped or imported with a loss.
#[derive(Debug, Default)]
pub struct Tally {
    /// Keys whose expiry time has passed.
    pub expired: u64,
    /// Whether `expired` may include keys that the source deleted or evicted.
    pub may_be_deleted: bool,
    /// Redis keys of other types, by type.
    pub other_types: BTreeMap<String, u64>,
    /// Redis keys that exceed a limit.
    pub over_limits: u64,
    /// etcd keys that had a lease, and Consul keys that had a session.
    pub leased: u64,
    /// Consul keys whose flags are lost.
    pub flagged: u64,
    /// The line of the record that ended the import.
    pub invalid_line: Option<u64>,
    /// Other warnings.
    pub notes: BTreeSet<String>,
}

impl Tally {
    pub fn warnings(&self) -> Vec<String> {
        let leased =
            format!("{} had a lease or session, but will not expire", count(self.leased, "key"));
        let flagged =
            format!("{} had Consul flags, which are not stored", count(self.flagged, "key"));
        let counted = [(self.leased, leased), (self.flagged, flagged)].into_iter();
        counted.filter(|it| it.0 > 0).map(|it| it.1).chain(self.notes.clone()).collect()
    }

    pub fn document(&self, keys: u64, is_dry: bool) -> serde_json::Value {
        json!({
            "dry_run": is_dry,
            "keys": keys,
            "expired": self.expired,
            "other_types": self.other_types,
            "over_limits": self.over_limits,
            "warnings": self.warnings(),
        })
    }
}

/// Formats the suffix of the summary line.
impl fmt::Display for Tally {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.expired > 0 {
            let other = if self.may_be_deleted { ", or been deleted or evicted" } else { "" };
            write!(formatter, "; skipped {} that had expired{other}", count(self.expired, "key"))?;
        }
        self.other_types.iter().try_for_each(|(name, keys)| {
            write!(formatter, "; skipped {} of type {name}", count(*keys, "key"))
        })
    }
}

/// The cluster's clock. It is read on first use, so that invalid input is reported even without a cluster.
pub type LazyClock =
    LazyCell<Result<RemoteClock, Failure>, Box<dyn FnOnce() -> Result<RemoteClock, Failure>>>;

/// Collects entries into chunks, and blocks while the cluster is behind. The default sink discards
/// the entries.
#[derive(Default)]
pub struct Sink {
    pub tally: Tally,
    /// The progress that the next chunk reports.
    pub progress: ReadProgress,
    chunk: Chunk,
    bytes: usize,
    /// `None` while the input is only being validated.
    sender: Option<mpsc::Sender<Chunk>>,
    /// `None` if nothing is written.
    clock: Option<LazyClock>,
}

impl Sink {
    pub fn new(sender: mpsc::Sender<Chunk>, clock: Option<LazyClock>) -> Self {
        Self { sender: Some(sender), clock, ..Self::default() }
    }

    /// Returns the time by which keys expire.
    pub fn now_ms(&self) -> Result<u64, Failure> {
        self.clock.as_deref().map_or_else(|| Ok(now_ms()), |it| it.clone().map(RemoteClock::now_ms))
    }

    /// Adds a warning, ignoring duplicates.
    pub fn warn(&mut self, warning: impl Into<String>) {
        self.tally.notes.insert(warning.into());
    }

    /// Adds a validated entry. Fails if the command has stopped receiving chunks.
    pub fn put(&mut self, entry: Entry, line: u64) -> Result<(), Failure> {
        let Entry { key, value, content_type, ttl } = entry;
        if is_marker(&key) {
            self.tally.notes.insert("skipped the marker of a restore or mirror".to_owned());
            return Ok(());
        }
        if matches!(ttl, Some(Ttl::Until(at_ms)) if at_ms <= self.now_ms()?) {
            self.tally.expired += 1;
            return Ok(());
        }
        if self.sender.is_none() {
            return Ok(());
        }
        let ttl = ttl.map(|ttl| TtlField::Text(ttl.to_string()));
        let value_b64 = Some(encode_key64(&value));
        self.chunk.ops.push(BatchOp {
            value_b64,
            content_type,
            ttl,
            ..bulk::op(OpKind::Put, &key)
        });
        self.chunk.lines.push(line);
        self.bytes += key.len() + value.len();
        if self.chunk.ops.len() == BATCH_OPS_MAX || self.bytes >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Sends the last chunk, also after an invalid record.
    pub fn finish(mut self) -> Tally {
        // If the command has stopped receiving, it reports its own error.
        let _ = self.flush();
        self.tally
    }

    fn flush(&mut self) -> Result<(), Failure> {
        self.bytes = 0;
        let chunk = Chunk { progress: self.progress, ..std::mem::take(&mut self.chunk) };
        let sent = self.sender.as_ref().map_or(Ok(()), |sender| sender.blocking_send(chunk));
        sent.map_err(|_| Failure::interrupted("the import has ended"))
    }
}
