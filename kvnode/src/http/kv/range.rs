//! `Range` and `If-Range` on single keys (RFC 9110, sections 14 and 13.1.5).
//!
//! Only a single byte range is served. The RFC allows a server to ignore any other `Range`.

use std::ops::Range;

use http::Method;
use http::header::{IF_NONE_MATCH, IF_RANGE, RANGE};
use http::request::Parts;
use kvapi::headers::parse_etag;
use kvcore::Version;

use crate::rpc::excerpt::{ByteRange, Wanted};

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
        let Some(Wanted { bytes, if_version }) = requested_range(head) else { return Self::Whole };
        if if_version.is_some_and(|expected| expected != version) {
            return Self::Whole;
        }

        let part = bytes.within(length);
        match bytes {
            ByteRange::Span { first, .. } if first >= length => Self::Unsatisfiable,
            ByteRange::Suffix(0) => Self::Unsatisfiable,
            // `Content-Range` cannot describe a suffix of an empty value.
            _ if part.is_empty() => Self::Whole,
            _ => Self::Part(part),
        }
    }
}

/// Returns the bytes that the response to a read needs, or `None` for the whole value.
pub fn wanted_by(head: &Parts) -> Option<Wanted> {
    if head.method == Method::HEAD {
        return Some(Wanted::METADATA);
    }

    if let Some(wanted) = requested_range(head) {
        return Some(wanted);
    }

    match head.headers.get(IF_NONE_MATCH)?.to_str().ok()? {
        "*" => Some(Wanted::METADATA),
        tag => Some(Wanted { if_version: Some(Version(parse_etag(tag)?)), ..Wanted::METADATA }),
    }
}

/// Returns `None` unless a request has one byte range, whose `If-Range` can hold.
fn requested_range(head: &Parts) -> Option<Wanted> {
    let mut ranges = head.headers.get_all(RANGE).iter();
    let bytes = parse_range(ranges.next()?.to_str().ok()?)?;
    if head.method != Method::GET || ranges.next().is_some() {
        return None;
    }

    // Only a strong tag can match. Keys have no modification time, and a weak tag means that the
    // client's bytes have passed through a compressing proxy.
    let mut if_version = None;
    for validator in head.headers.get_all(IF_RANGE) {
        let version = Version(parse_etag(validator.to_str().ok()?)?);
        if *if_version.get_or_insert(version) != version {
            return None;
        }
    }
    Some(Wanted { bytes, if_version })
}

fn parse_range(text: &str) -> Option<ByteRange> {
    let (unit, list) = text.trim().split_once('=')?;
    if !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }

    // A list may have empty elements.
    let (first, last) = list.trim_matches([' ', '\t', ',']).split_once('-')?;
    if first.is_empty() {
        return Some(ByteRange::Suffix(parse_position(last)?));
    }

    let first = parse_position(first)?;
    let last = if last.is_empty() { usize::MAX } else { parse_position(last)? };
    (first <= last).then_some(ByteRange::Span { first, last })
}

/// A number that overflows is valid, and lies beyond every value.
fn parse_position(digits: &str) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(usize::MAX))
}
