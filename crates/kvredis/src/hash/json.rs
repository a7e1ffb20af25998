//! The stored form of a hash: a JSON object of strings.
//!
//! A field or value that is not UTF-8, or that starts with `base64:`, is stored as `base64:` and
//! its standard base64. A pair is *plain* if it needs neither that nor an escape.

use std::borrow::Cow;
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use memchr::{memchr, memchr_iter};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

const BINARY: &str = "base64:";

/// Passes each field and its value to `visit`. Both are borrowed only if the pair is plain. A field
/// can be passed again, and then its last value counts. Returns `None` if the value is not a valid hash.
pub(super) fn decode<'a>(
    stored: &'a [u8],
    mut visit: impl FnMut(Cow<'a, [u8]>, Cow<'a, [u8]>),
) -> Option<()> {
    let text = std::str::from_utf8(stored).ok()?;
    decode_plain(stored, |field, value| visit(field.into(), value.into())).or_else(|| {
        let mut json = serde_json::Deserializer::from_str(text);
        json.deserialize_map(Pairs(visit)).and_then(|()| json.end()).ok()
    })
}

/// Splits an object of plain pairs without whitespace at its quotes. Returns `None` for any other
/// value, possibly after visiting its first pairs.
fn decode_plain<'a>(stored: &'a [u8], mut visit: impl FnMut(&'a [u8], &'a [u8])) -> Option<()> {
    // Without an early exit, the loop is vectorized.
    let is_special = |byte: u8| (byte < b' ') | (byte == b'\\');
    if stored.iter().fold(false, |found, byte| found | is_special(*byte)) {
        return None;
    }

    let split_at_quote = |rest: &'a [u8]| {
        let end = memchr(b'"', rest)?;
        (!rest.starts_with(BINARY.as_bytes())).then(|| rest.split_at(end))
    };
    let mut rest = stored.strip_prefix(br#"{""#)?;
    loop {
        let (field, after) = split_at_quote(rest)?;
        let (value, after) = split_at_quote(after.strip_prefix(br#"":""#)?)?;
        visit(field, value);

        if after == br#""}"# {
            return Some(());
        }
        rest = after.strip_prefix(br#"",""#)?;
    }
}

/// Returns the number of pairs in a valid hash, or fewer if it has escapes other than of quotes.
pub(super) fn estimate_pairs(stored: &[u8]) -> usize {
    let count = |byte| memchr_iter(byte, stored).count();
    count(b'"').saturating_sub(count(b'\\')) / 4
}

/// Encodes fields in the stored form. Each pair comes with its [`pair_bytes`], and `capacity` is the
/// encoded length.
pub(super) fn encode<'a>(
    pairs: impl Iterator<Item = (&'a Bytes, &'a Bytes, usize)>,
    capacity: usize,
) -> Bytes {
    let mut stored = Vec::with_capacity(capacity);
    stored.push(b'{');

    for (field, value, bytes) in pairs {
        if stored.len() > 1 {
            stored.push(b',');
        }
        // Escapes and base64 only lengthen a pair.
        let is_plain = bytes == plain_pair_bytes(field, value);
        write_text(&mut stored, field, is_plain);
        stored.push(b':');
        write_text(&mut stored, value, is_plain);
    }

    stored.push(b'}');
    stored.into()
}

fn write_text(stored: &mut Vec<u8>, bytes: &[u8], is_plain: bool) {
    if is_plain {
        stored.push(b'"');
        stored.extend_from_slice(bytes);
        stored.push(b'"');
    } else {
        serde_json::to_writer(stored, &to_text(bytes)).expect("strings are written to memory");
    }
}

/// Returns the bytes that a field adds to the stored form, including its colon and the following
/// comma or brace.
pub(super) fn pair_bytes(field: &[u8], value: &[u8]) -> usize {
    let mut counter = Counter(2);
    for bytes in [field, value] {
        serde_json::to_writer(&mut counter, &to_text(bytes)).expect("counting cannot fail");
    }
    counter.0
}

/// Returns the [`pair_bytes`] of a plain pair.
pub(super) fn plain_pair_bytes(field: &[u8], value: &[u8]) -> usize {
    field.len() + value.len() + r#""":"","#.len()
}

struct Pairs<F>(F);

#[derive(Deserialize)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a, F: FnMut(Cow<'a, [u8]>, Cow<'a, [u8]>)> Visitor<'a> for Pairs<F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<(), A::Error> {
        let bytes = |Text(text)| from_text(text).map_err(A::Error::custom);
        while let Some((field, value)) = map.next_entry()? {
            (self.0)(bytes(field)?, bytes(value)?);
        }
        Ok(())
    }
}

struct Counter(usize);

impl io::Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn to_text(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.starts_with(BINARY) => text.into(),
        _ => format!("{BINARY}{}", STANDARD.encode(bytes)).into(),
    }
}

fn from_text(text: Cow<'_, str>) -> Result<Cow<'_, [u8]>, base64::DecodeError> {
    if let Some(encoded) = text.strip_prefix(BINARY) {
        return STANDARD.decode(encoded).map(Cow::Owned);
    }
    Ok(match text {
        Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    })
}
