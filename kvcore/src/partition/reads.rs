//! Which rows a command will read, so that they can be fetched before it is applied.
//!
//! This is a forecast for speed alone. It may name rows that are not read, and what it misses is fetched when
//! [`super::apply`] asks for it.

use bytes::Bytes;
use placement::key_tag;

use super::apply::{PartitionState, parse_number};
use super::command::{Command, Condition};
use super::once;
use super::record::{Record, RecordHead};
use super::system::{Due, Ending, memory_row};
use super::write::{Action, Lifetime, Once, Write};

/// A record of this length is kept whole for a counter.
const SHORT_RECORD_BYTES: usize = 128;

/// How much of a row is needed. Each includes what those before it need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Version and expiry of a record.
    Head,
    /// A record, but of its value only which number it is, if any.
    Number,
    /// All of it.
    Whole,
}

impl Need {
    /// Copies what is needed of a stored row. Only [`Need::Whole`] yields more than a few hundred bytes.
    #[must_use]
    pub fn of(self, row: &[u8]) -> Bytes {
        match self {
            Self::Head => Bytes::copy_from_slice(&row[..row.len().min(RecordHead::BYTES_MAX)]),
            Self::Number if row.len() > SHORT_RECORD_BYTES => {
                let row = Bytes::copy_from_slice(row);
                let Ok(record) = Record::decode(row.clone()) else { return row };
                let value = parse_number(&record.value).map(|number| number.to_string());
                Record { value: value.unwrap_or_default().into(), ..record }.encode()
            }
            Self::Number | Self::Whole => Bytes::copy_from_slice(row),
        }
    }
}

/// The two kinds of rows of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RowKind {
    /// The record of a client's key.
    Record,
    /// A row that no client sees.
    System,
}

/// A row that is to be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRead {
    /// Its kind.
    pub kind: RowKind,
    /// Its key.
    pub key: Bytes,
    /// How much of it is needed.
    pub need: Need,
}

/// The rows that a sequence of commands will read, in order.
#[derive(Debug)]
pub struct Forecast {
    /// The rows so far. One may be named several times.
    pub rows: Vec<RowRead>,
    /// Some record may expire, so that every write looks at the one that it replaces.
    has_expiring: bool,
    /// Events may be kept, so that every deletion looks whether there is something to delete.
    keeps_events: bool,
}

impl Forecast {
    /// For commands that are applied to this state.
    #[must_use]
    pub fn new(state: &PartitionState) -> Self {
        Self {
            rows: Vec::new(),
            has_expiring: state.expiring > 0,
            keeps_events: state.events.are_kept(),
        }
    }

    /// Adds what the next command reads.
    pub fn add(&mut self, command: &Command) {
        match command {
            Command::Put { key, condition, .. } => {
                self.head_if(*condition != Condition::Always, key)
            }
            Command::Delete { key, condition } => {
                self.head_if(*condition != Condition::Always || self.keeps_events, key);
            }
            Command::Write(write) => self.single(write),
            Command::Series(writes) => writes.iter().for_each(|write| self.single(write)),
            Command::Batch(writes) => {
                if let Some(Write { key, once: Some(once), .. }) = writes.first() {
                    let tag = key_tag(key).unwrap_or(key);
                    self.memory(once::other_row_of_batch(tag, once));
                    self.memories(tag, once);
                }
                writes.iter().for_each(|write| self.write(write));
            }
            Command::Expire { due } => {
                for Due { what, .. } in due.iter().filter_map(Due::parse) {
                    match what {
                        Ending::Record(key) => self.record(&key, Need::Head),
                        Ending::Memory(row) => self.memory(row),
                    }
                }
            }
            Command::Restore { records, .. } => {
                for record in records {
                    self.head_if(false, &record.key);
                    self.has_expiring |= record.expires_at_ms.is_some();
                }
            }
            Command::KeepEvents { .. } => self.keeps_events = true,
            Command::Truncate { .. }
            | Command::Verify
            | Command::Scrub
            | Command::NoteCompared { .. }
            | Command::Tick
            | Command::ForgetEvents
            | Command::SetReadOnly { .. } => {}
        }
    }

    fn single(&mut self, write: &Write) {
        if let Some(once) = &write.once {
            self.memories(&write.key, once);
        }
        self.write(write);
    }

    fn memories(&mut self, key: &[u8], once: &Once) {
        self.memory(memory_row(key, once));
        if let Some(other) = once.respelled() {
            self.memory(memory_row(key, &other));
        }
    }

    fn write(&mut self, Write { key, action, condition, .. }: &Write) {
        let is_conditional = *condition != Condition::Always;
        match action {
            Action::Put { lifetime, .. } => {
                self.head_if(is_conditional || *lifetime == Lifetime::Kept, key);
            }
            Action::Delete => self.head_if(is_conditional || self.keeps_events, key),
            Action::Check | Action::DeleteIfPresent => self.record(key, Need::Head),
            Action::Increment { .. } => self.record(key, Need::Number),
            Action::Append { .. } | Action::Touch { .. } | Action::Read => {
                self.record(key, Need::Whole);
            }
        }
        if let Action::Put { lifetime, .. }
        | Action::Increment { lifetime, .. }
        | Action::Touch { lifetime } = action
        {
            self.has_expiring |= matches!(lifetime, Lifetime::Millis(_) | Lifetime::Until(_));
        }
    }

    /// A write of a key that looks at its record for a reason of its own, or because something expires.
    fn head_if(&mut self, has_reason: bool, key: &Bytes) {
        if has_reason || self.has_expiring {
            self.record(key, Need::Head);
        }
    }

    fn record(&mut self, key: &Bytes, need: Need) {
        self.rows.push(RowRead { kind: RowKind::Record, key: key.clone(), need });
    }

    fn memory(&mut self, key: Bytes) {
        self.rows.push(RowRead { kind: RowKind::System, key, need: Need::Whole });
    }
}
