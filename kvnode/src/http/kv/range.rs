//! `Range` and `If-Range` on single keys (RFC 9110, sections 14 and 13.1.5).
//!
//! Only a single byte range is served. The RFC allows a server to ignore any other `Range`.

use std::ops::Range;

use http::header::{IF_RANGE, RANGE};
use http::request::Parts;
use http::{HeaderMap, Method};
use kvapi::headers::parse_etag;
use kvcore::Version;

/// The part of a value that a request selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    Whole,
    /// At least one byte, within the value.
    Part(Range<usize>),
    /// The range has no byte of the value.
    Unsatisfiable,
}

impl Selection {
    /// Applies a request's headers to a value with this version and length.
    pub fn of(head: &Parts, version: Version, length: usize) -> Self {
        let mut ranges = head.headers.get_all(RANGE).iter();
        let Some(range) = ranges.next() else { return Self::Whole };

        let is_single = ranges.next().is_none();
        if head.method != Method::GET || !is_single || !if_range_holds(&head.headers, version) {
            return Self::Whole;
        }

        let selection = range.to_str().ok().and_then(|text| Self::parse(text, length));
        selection.unwrap_or(Self::Whole)
    }

    /// Returns `None` for anything but one valid byte range.
    fn parse(text: &str, length: usize) -> Option<Self> {
        let (unit, list) = text.trim().split_once('=')?;
        if !unit.eq_ignore_ascii_case("bytes") {
            return None;
        }

        // A list may have empty elements.
        let (first, last) = list.trim_matches([' ', '\t', ',']).split_once('-')?;
        if first.is_empty() {
            return Some(Self::suffix(parse_position(last)?, length));
        }

        let first = parse_position(first)?;
        let last = if last.is_empty() { usize::MAX } else { parse_position(last)? };
        if first >= length {
            return Some(Self::Unsatisfiable);
        }

        (first <= last).then(|| Self::Part(first..last.min(length - 1) + 1))
    }

    fn suffix(count: usize, length: usize) -> Self {
        if count == 0 {
            Self::Unsatisfiable
        } else if length == 0 {
            // This range is satisfiable, but `Content-Range` cannot describe an empty part.
            Self::Whole
        } else {
            Self::Part(length.saturating_sub(count)..length)
        }
    }
}

/// Only a strong tag can match. Keys have no modification time, and a weak tag means that the
/// client's bytes have passed through a compressing proxy.
fn if_range_holds(headers: &HeaderMap, version: Version) -> bool {
    let mut validators = headers.get_all(IF_RANGE).iter();
    validators.all(|validator| validator.to_str().ok().and_then(parse_etag) == Some(version.get()))
}

/// A number that overflows is valid, and lies beyond every value.
fn parse_position(digits: &str) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(usize::MAX))
}
