//! The stored form of a hash: a JSON object of strings.
//!
//! A field or value that is not UTF-8, or that starts with `base64:`, is stored as `base64:` and
//! its standard base64.

use std::borrow::Cow;
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serializer};

const BINARY: &str = "base64:";

/// Passes each field and its value to `visit`. Text without escapes is not copied. An object that
/// was stored over HTTP can repeat a field. Returns `None` if the value is not a valid hash.
pub(super) fn decode<'a>(
    stored: &'a [u8],
    visit: impl FnMut(Cow<'a, [u8]>, Cow<'a, [u8]>),
) -> Option<()> {
    let mut json = serde_json::Deserializer::from_str(std::str::from_utf8(stored).ok()?);
    json.deserialize_map(Pairs(visit)).and_then(|()| json.end()).ok()
}

/// Encodes fields in the stored form. `capacity` is the encoded length, if known.
pub(super) fn encode<'a>(
    pairs: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
    capacity: usize,
) -> Bytes {
    let mut json = serde_json::Serializer::new(Vec::with_capacity(capacity));
    let pairs = pairs.map(|(field, value)| (to_text(field), to_text(value)));
    json.collect_map(pairs).expect("strings are written to memory");
    json.into_inner().into()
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
