//! Parses user input: typed values, and files saved by editors and spreadsheets. `kvnode` and
//! `kvctl` share these parsers, so they accept the same forms.
//!
//! Common formatting variations do not change the result, and an ambiguous file is rejected with a
//! line number. Files are streamed: memory is bounded by [`RECORD_BYTES_MAX`].

pub mod json;
pub mod table;
pub mod text;
mod title;
pub mod value;

use std::io;

/// The maximum size of a record. An exported value of 16 MiB takes 96 MiB if JSON escapes every
/// byte.
pub const RECORD_BYTES_MAX: usize = 100 << 20;

/// An error in reading a file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A record is invalid.
    #[error("line {line}: {reason}")]
    Invalid {
        /// The line on which the record starts.
        line: u64,
        /// The problem, and the expected form.
        reason: String,
    },
    /// Reading, decompressing or decoding failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// Creates the error for an invalid record that starts on `line`.
    pub fn at(line: u64, reason: impl Into<String>) -> Self {
        Self::Invalid { line, reason: reason.into() }
    }

    fn too_long(line: u64) -> Self {
        Self::at(line, format!("the record exceeds the limit of {} MiB", RECORD_BYTES_MAX >> 20))
    }
}

/// Shortens a user's text for an error message, and escapes control characters.
#[must_use]
pub fn quoted(text: &[u8]) -> String {
    const BYTES_MAX: usize = 60;
    let more = if text.len() > BYTES_MAX { "..." } else { "" };
    format!("{:?}{more}", String::from_utf8_lossy(&text[..text.len().min(BYTES_MAX)]))
}
