//! Encodes a value as a field of an event's JSON object, in chunks.
//!
//! Each chunk is a separate allocation, so a stalled connection keeps only one chunk alive instead
//! of the whole value.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::window::charged;
use crate::runtime::memory::Pool;

/// The size of every chunk but the last.
pub(super) const CHUNK_BYTES: usize = 8 << 10;

const TEXT_PREFIX: &[u8] = br#","value":"#;
const BASE64_PREFIX: &[u8] = br#","value_b64":""#;

/// A value that is ready to be encoded.
pub(super) struct Field<'a> {
    content: Content<'a>,
    /// The encoded size, with the leading comma and the field's name.
    pub bytes: usize,
}

enum Content<'a> {
    Absent,
    Text(&'a str),
    Base64(&'a [u8]),
}

impl<'a> Field<'a> {
    /// Chooses the encoding. Plain text is sent as text, unless escaping would more than double a
    /// large value. Other values use base64.
    pub fn new(value: Option<&'a [u8]>) -> Self {
        let Some(value) = value else { return Self { content: Content::Absent, bytes: 0 } };
        if let Ok(text) = std::str::from_utf8(value)
            && text.chars().all(|it| !it.is_control() || it.is_whitespace())
        {
            let escaped: usize = value.iter().map(|byte| escaped_bytes(*byte)).sum();
            if escaped <= 2 * value.len() + CHUNK_BYTES {
                let bytes = TEXT_PREFIX.len() + escaped + 2;
                return Self { content: Content::Text(text), bytes };
            }
        }
        let bytes = BASE64_PREFIX.len() + value.len().div_ceil(3) * 4 + 1;
        Self { content: Content::Base64(value), bytes }
    }

    /// Returns the chunks, charged to `pool`. An absent value is one empty chunk.
    pub fn encode(&self, pool: &Pool) -> Vec<Bytes> {
        let first = Vec::with_capacity(self.bytes.min(CHUNK_BYTES));
        let mut chunks = Chunks { full: Vec::new(), last: first };
        self.write(&mut chunks).expect("writing to memory does not fail");
        chunks.last.shrink_to_fit();
        chunks.full.into_iter().chain([chunks.last]).map(|chunk| charged(chunk, pool)).collect()
    }

    fn write(&self, out: &mut Chunks) -> io::Result<()> {
        match self.content {
            Content::Absent => Ok(()),
            Content::Text(text) => {
                out.write_all(TEXT_PREFIX)?;
                Ok(serde_json::to_writer(out, text)?)
            }
            Content::Base64(value) => {
                out.write_all(BASE64_PREFIX)?;
                // A multiple of three bytes needs no padding.
                for piece in value.chunks(CHUNK_BYTES / 4 * 3) {
                    out.write_all(STANDARD.encode(piece).as_bytes())?;
                }
                out.write_all(b"\"")
            }
        }
    }
}

fn escaped_bytes(byte: u8) -> usize {
    match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        byte if byte < 0x20 => 6,
        _ => 1,
    }
}

struct Chunks {
    full: Vec<Vec<u8>>,
    last: Vec<u8>,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.last.len() == CHUNK_BYTES && !bytes.is_empty() {
            self.full.push(std::mem::replace(&mut self.last, Vec::with_capacity(CHUNK_BYTES)));
        }
        let count = bytes.len().min(CHUNK_BYTES - self.last.len());
        self.last.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvapi::watch::KeyChange;

    use super::*;

    #[test]
    fn a_value_is_encoded_as_text_or_base64_at_the_announced_size() {
        let text = "a \"quoted\" \\ line\u{b}\u{c}\r\n\té".repeat(1000);
        let binary: Vec<u8> = (0..=255).cycle().take(20_001).collect();
        let cases: [(&[u8], bool); 5] = [
            (b"", true),
            (text.as_bytes(), true),
            (b"\0", false),
            (&binary, false),
            (&[0x0b; 10_000], false),
        ];
        for (value, is_text) in cases {
            let field = Field::new(Some(value));
            let chunks = field.encode(&Pool::new(0));
            assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));
            let encoded = String::from_utf8(chunks.concat()).unwrap();
            assert_eq!(encoded.len(), field.bytes);
            let json = format!(r#"{{"partition":0,"version":1{encoded}}}"#);
            let change: KeyChange = serde_json::from_str(&json).unwrap();
            let decoded = match is_text {
                true => change.value.unwrap().into_bytes(),
                false => STANDARD.decode(change.value_b64.unwrap()).unwrap(),
            };
            assert_eq!(decoded, value);
        }
    }
}
