//! Rows of a partition that no client sees: the index of what expires, and the writes that are remembered.
//!
//! They are part of the replicated state as records are: in copies, and in the digest. Layouts, integers big-endian:
//!
//! * `1 | when, unix ms (8) | 0 | key`: the record of this key expires then. There is one for each record that does.
//! * `1 | when, unix ms (8) | memory`: the memory of a write ends then.
//! * `2 | length of the name (1) | name | place in the batch (4) | key`: the memory of a write; of writes that take
//!   effect together with the tag that they share.
//! * `3 | version (8)`: an event. The value is what happened (1), and the key.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::write::{Once, Settled};
use crate::codec::{self, DecodeError};

const DUE: u8 = 1;
const MEMORY: u8 = 2;
pub(super) const EVENT: u8 = 3;
const OF_RECORD: u8 = 0;

/// What happened to a write that may be sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// xxh3-64 over what was to be done.
    pub write: u64,
    /// Until when it is remembered, in unix milliseconds.
    pub until_ms: u64,
    /// What became of it.
    pub settled: Settled,
}

impl Memory {
    /// How many writes it stands for.
    #[must_use]
    pub fn weight(&self) -> u64 {
        match &self.settled {
            Settled::One(_) | Settled::None { .. } => 1,
            Settled::All(results) => results.len() as u64,
        }
    }

    /// Its bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    /// Reads it back.
    ///
    /// # Errors
    /// [`DecodeError`] when the bytes are none.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }
}

/// Something that ends at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    /// When, in unix milliseconds of the partition's clock.
    pub at_ms: u64,
    /// What.
    pub what: Ending,
}

/// What ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The record of this key.
    Record(Bytes),
    /// The memory in this row.
    Memory(Bytes),
}

impl Due {
    /// The row that says so.
    #[must_use]
    pub fn row(&self) -> Bytes {
        let (tag, rest): (&[u8], _) = match &self.what {
            Ending::Record(key) => (&[OF_RECORD], key),
            Ending::Memory(row) => (&[], row),
        };
        let mut row = BytesMut::with_capacity(9 + tag.len() + rest.len());
        row.put_u8(DUE);
        row.put_u64(self.at_ms);
        row.put_slice(tag);
        row.put_slice(rest);
        row.freeze()
    }

    /// Reads a row; none if it says something else.
    #[must_use]
    pub fn parse(row: &Bytes) -> Option<Self> {
        let (&DUE, rest) = row.split_first()? else { return None };
        let (at_ms, rest) = rest.split_first_chunk::<8>()?;
        let what = match *rest.first()? {
            OF_RECORD => Ending::Record(row.slice(10..)),
            MEMORY => Ending::Memory(row.slice(9..)),
            _ => return None,
        };
        Some(Self { at_ms: u64::from_be_bytes(*at_ms), what })
    }

    /// The rows of everything that ends between two times, both included: from the first row to before the second.
    #[must_use]
    pub fn range(from_ms: u64, through_ms: u64) -> (Bytes, Bytes) {
        let end = |at_ms: u64| {
            let mut row = BytesMut::with_capacity(9);
            row.put_u8(DUE);
            row.put_u64(at_ms);
            row.freeze()
        };
        (end(from_ms), end(through_ms.saturating_add(1)))
    }
}

/// The row that remembers a write.
///
/// # Panics
/// When the name is longer than 255 bytes; it was limited when the request was parsed.
#[must_use]
pub fn memory_row(key: &[u8], once: &Once) -> Bytes {
    let name = once.spelled().as_bytes();
    let mut row = BytesMut::with_capacity(6 + name.len() + key.len());
    row.put_u8(MEMORY);
    row.put_u8(u8::try_from(name.len()).expect("limited when the request was parsed"));
    row.put_slice(name);
    row.put_u32(once.place);
    row.put_slice(key);
    row.freeze()
}
