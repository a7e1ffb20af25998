//! Reads a run: a sorted part of a sorter's temporary file.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::item::{Item, StreamElement, peek};

#[derive(Debug)]
pub(super) struct Run {
    buffered: Bytes,
    /// The offsets of the bytes that follow the buffer.
    unread: Range<u64>,
}

/// The next item of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Head {
    Loaded(Item),
    /// An item that is larger than the buffer. `key` is a tombstone that sorts in its place.
    InFile {
        key: Item,
        offset: u64,
        length: usize,
    },
}

impl Run {
    pub fn new(offsets: Range<u64>) -> Self {
        Self { buffered: Bytes::new(), unread: offsets }
    }

    /// Returns the offset at which the run ends.
    pub fn end(&self) -> u64 {
        self.unread.end
    }

    #[cfg(test)]
    pub fn buffered_bytes(&self) -> usize {
        self.buffered.len()
    }

    /// Returns the next item. The file is read in steps of `read_bytes`.
    pub fn next(&mut self, file: &File, read_bytes: usize) -> io::Result<Option<Head>> {
        loop {
            if let Some(item) = take_item(&mut self.buffered)? {
                return Ok(Some(Head::Loaded(item)));
            }
            if self.unread.is_empty() {
                return if self.buffered.is_empty() { Ok(None) } else { Err(corrupt()) };
            }

            match peek(&self.buffered).map_err(|_| corrupt())? {
                Some((key, length)) if length > read_bytes => {
                    let key = Item::new(key, None);
                    let offset = self.skip(length)?;
                    return Ok(Some(Head::InFile { key, offset, length }));
                }
                Some(_) | None => self.fill(file, read_bytes)?,
            }
        }
    }

    /// Skips the incomplete item in the buffer, and returns its offset.
    fn skip(&mut self, length: usize) -> io::Result<u64> {
        let offset = self.unread.start - self.buffered.len() as u64;
        self.buffered = Bytes::new();
        self.unread.start = offset + length as u64;
        if self.unread.start > self.unread.end { Err(corrupt()) } else { Ok(offset) }
    }

    fn fill(&mut self, file: &File, read_bytes: usize) -> io::Result<()> {
        let kept = self.buffered.len();
        let count = (self.unread.end - self.unread.start).min(read_bytes as u64);

        let mut bytes = vec![0; kept + count as usize];
        bytes[..kept].copy_from_slice(&self.buffered);
        file.read_exact_at(&mut bytes[kept..], self.unread.start)?;

        self.buffered = bytes.into();
        self.unread.start += count;
        Ok(())
    }
}

impl Head {
    /// Returns an item with the same key.
    pub fn sort_item(&self) -> &Item {
        match self {
            Self::Loaded(item) | Self::InFile { key: item, .. } => item,
        }
    }

    /// Returns the whole item.
    pub fn load(self, file: Option<&File>) -> io::Result<Item> {
        match self {
            Self::Loaded(item) => Ok(item),
            Self::InFile { offset, length, .. } => {
                let mut bytes = vec![0; length];
                file.expect("the item is in a file").read_exact_at(&mut bytes, offset)?;
                take_item(&mut bytes.into())?.ok_or_else(corrupt)
            }
        }
    }
}

/// Consumes an item. Returns `None` if it is incomplete.
fn take_item(bytes: &mut Bytes) -> io::Result<Option<Item>> {
    match StreamElement::take(bytes) {
        Ok(Some(StreamElement::Item(item))) => Ok(Some(item)),
        Ok(None) => Ok(None),
        Ok(Some(StreamElement::End(_))) | Err(_) => Err(corrupt()),
    }
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a temporary file was modified or is corrupt")
}
