//! Encodes numbers for response headers, and bytes for JSON bodies.
//!
//! Every response has numeric headers, so each takes at most one small allocation. Plain text is sent
//! as text, and other bytes as base64.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::HeaderValue;

/// Digits of the largest `u64`.
const DIGITS_MAX: usize = 20;

/// The usual epochs and partitions are below this.
const SMALL_COUNT: u64 = 4096;
const SMALL_DIGITS: usize = 4;

/// The texts of the small numbers, each padded to [`SMALL_DIGITS`]. One string takes fewer cache lines than many.
static SMALL_NUMBERS: LazyLock<String> = LazyLock::new(|| {
    let texts: Vec<_> = (0..SMALL_COUNT).map(|number| format!("{number:SMALL_DIGITS$}")).collect();
    texts.concat()
});

/// Formats a number as a decimal header value.
#[must_use]
pub fn decimal(number: u64) -> HeaderValue {
    if number < SMALL_COUNT {
        let padded = &SMALL_NUMBERS[number as usize * SMALL_DIGITS..][..SMALL_DIGITS];
        return HeaderValue::from_static(padded.trim_ascii_start());
    }

    let mut buffer = [0; DIGITS_MAX];
    HeaderValue::from_bytes(digits(number, &mut buffer)).expect("digits are valid in headers")
}

/// Formats a version as an ETag: `"V"`.
#[must_use]
pub fn etag(version: u64) -> HeaderValue {
    let mut buffer = [0; DIGITS_MAX];
    let digits = digits(version, &mut buffer);
    let mut quoted = [b'"'; DIGITS_MAX + 2];
    quoted[1..=digits.len()].copy_from_slice(digits);
    HeaderValue::from_bytes(&quoted[..digits.len() + 2])
        .expect("a quoted number is valid in headers")
}

/// Encodes bytes for JSON. Returns `(text, None)` for plain text, and `(None, base64)` otherwise.
pub fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    // JSON escapes a control character as six characters.
    let is_plain = |text: &&str| text.chars().all(|it| !it.is_control() || it.is_whitespace());
    match std::str::from_utf8(bytes).ok().filter(is_plain) {
        Some(text) => (Some(text.to_owned()), None),
        None => (None, Some(STANDARD.encode(bytes))),
    }
}

/// Decodes bytes that a request sends either as text in the field `name` or as base64 in
/// `name_b64`. The error is a message for the client.
pub fn decode_text_or_base64(
    text: Option<String>,
    base64: Option<String>,
    name: &str,
) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("`{name}` and `{name}_b64` are mutually exclusive")),
        (Some(text), None) => Ok(Some(text.into())),
        (None, None) => Ok(None),
        (None, Some(base64)) => kvapi::batch::decode_base64(&base64)
            .map(|bytes| Some(bytes.into()))
            .ok_or_else(|| format!("`{name}_b64` is not valid base64")),
    }
}

fn digits(mut number: u64, buffer: &mut [u8; DIGITS_MAX]) -> &[u8] {
    let mut start = DIGITS_MAX;
    loop {
        start -= 1;
        buffer[start] = b'0' + u8::try_from(number % 10).expect("a digit");
        number /= 10;
        if number == 0 {
            return &buffer[start..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_headers_match_standard_formatting() {
        for number in [0, 1, 9, 10, 99, 100, 4095, 4096, 12_345, u64::MAX - 1, u64::MAX] {
            assert_eq!(decimal(number), number.to_string().as_str());
            assert_eq!(etag(number), format!("\"{number}\"").as_str());
        }
    }
}
