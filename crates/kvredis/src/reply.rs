//! Replies and their RESP2 and RESP3 encodings.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::cell::Cell;

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::failure::{Failure, FailureKind};

/// The maximum total size of the values in a multi-value reply.
pub const REPLY_BYTES_MAX: usize = 16 << 20;

/// A RESP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, the default for a new connection.
    #[default]
    Resp2,
    /// RESP3, which adds maps, sets and a single null type.
    Resp3,
}

impl Protocol {
    #[must_use]
    pub fn number(self) -> i64 {
        match self {
            Self::Resp2 => 2,
            Self::Resp3 => 3,
        }
    }
}

/// The reply to a command. Nodes send replies to each other, so add new variants before
/// `Failure`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// A simple string such as `OK`.
    Status(Cow<'static, str>),
    /// An error message, whose first word is the error code.
    Error(String),
    /// An integer.
    Number(i64),
    /// A bulk string.
    Bulk(Bytes),
    /// Human-readable multi-line text; a verbatim string in RESP3.
    Text(String),
    Null,
    /// The null array: the reply to an `EXEC` whose watched keys have changed.
    NullArray,
    /// True or false; 1 or 0 in RESP2.
    Boolean(bool),
    /// A floating-point number, as text; a bulk string in RESP2.
    Double(String),
    /// An integer of any size, as text; a bulk string in RESP2.
    BigNumber(String),
    Array(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// An unordered set; an array in RESP2.
    Set(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// A map; a flat array of alternating keys and values in RESP2.
    Map(#[serde(deserialize_with = "nested")] Vec<(Reply, Reply)>),
    /// An array of pairs; a flat array in RESP2.
    Pairs(#[serde(deserialize_with = "nested")] Vec<(Reply, Reply)>),
    /// An error of the cluster. Only the node that serves the client creates one, so it has no encoding.
    #[serde(skip)]
    Failure(Failure),
}

impl Reply {
    pub const OK: Self = Self::status("OK");

    /// Creates a simple string such as `PONG`.
    #[must_use]
    pub const fn status(word: &'static str) -> Self {
        Self::Status(Cow::Borrowed(word))
    }

    /// Creates an error with the generic `ERR` code.
    #[must_use]
    pub fn error(text: impl std::fmt::Display) -> Self {
        Self::Error(format!("ERR {text}"))
    }

    /// Creates the error for a command that is unsupported in this form or with the current
    /// settings.
    #[must_use]
    pub fn unsupported(reason: impl std::fmt::Display) -> Self {
        Self::error(format_args!("not supported: {reason}"))
    }

    /// Creates the error for a write beyond a storage quota. It has the code with which Redis rejects writes
    /// beyond `maxmemory`, so clients neither retry it nor leave the node.
    #[must_use]
    pub fn quota_exceeded(cause: impl std::fmt::Display) -> Self {
        Self::Error(format!("OOM {cause}; nothing was changed"))
    }

    /// Creates the error for a failure of the cluster.
    #[must_use]
    pub fn failure(kind: FailureKind, cause: impl Into<String>) -> Self {
        Self::Failure(Failure { kind, cause: cause.into() })
    }

    /// Creates a bulk string from text.
    #[must_use]
    pub fn text(text: impl Into<String>) -> Self {
        Self::Bulk(Bytes::from(text.into()))
    }

    /// Creates an integer from a count, saturating at `i64::MAX`.
    #[must_use]
    pub fn count(count: usize) -> Self {
        Self::Number(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Creates the integer 1 for `true` and 0 for `false`.
    #[must_use]
    pub fn flag(flag: bool) -> Self {
        Self::Number(i64::from(flag))
    }

    #[must_use]
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Error(_) | Self::Failure(_))
    }

    /// Returns the kind of failure, if this is an error of the cluster.
    #[must_use]
    pub fn failure_kind(&self) -> Option<FailureKind> {
        if let Self::Failure(failure) = self { Some(failure.kind) } else { None }
    }

    /// Returns the text of an error, as the client receives it.
    #[must_use]
    pub fn error_text(&self) -> Option<String> {
        match self {
            Self::Error(text) => Some(text.clone()),
            Self::Failure(failure) => Some(failure.to_string()),
            _ => None,
        }
    }

    /// Returns the approximate size: the bytes of the values, with a minimum for each array item.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        const ITEM_BYTES: usize = 8;
        match self {
            Self::Bulk(bytes) => bytes.len(),
            Self::Error(text) | Self::Text(text) | Self::Double(text) | Self::BigNumber(text) => {
                text.len()
            }
            Self::Status(text) => text.len(),
            Self::Failure(failure) => failure.cause.len(),
            Self::Number(_) | Self::Null | Self::NullArray | Self::Boolean(_) => 0,
            Self::Array(items) | Self::Set(items) => {
                items.iter().map(|item| item.value_bytes().max(ITEM_BYTES)).sum()
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                pairs.iter().map(|(name, value)| name.value_bytes() + value.value_bytes()).sum()
            }
        }
    }

    /// Returns the reply, or an error if it is larger than [`REPLY_BYTES_MAX`].
    #[must_use]
    pub fn bounded(self) -> Self {
        if self.value_bytes() <= REPLY_BYTES_MAX { self } else { Self::too_large() }
    }

    /// Returns the error for a reply that is larger than [`REPLY_BYTES_MAX`].
    #[must_use]
    pub fn too_large() -> Self {
        Self::error(format_args!("the total size of the values exceeds {REPLY_BYTES_MAX} bytes"))
    }

    /// Appends the encoded reply to `output`.
    pub fn write(&self, protocol: Protocol, output: &mut BytesMut) {
        let is_resp3 = protocol == Protocol::Resp3;
        match self {
            Self::Status(word) => text_line(output, b'+', word),
            Self::Error(text) => text_line(output, b'-', text),
            Self::Failure(failure) => text_line(output, b'-', &failure.to_string()),
            Self::Number(number) => number_line(output, b':', *number),
            Self::Bulk(bytes) => bulk(output, b'$', &[bytes]),
            Self::Text(text) if is_resp3 => bulk(output, b'=', &[b"txt:", text.as_bytes()]),
            Self::Text(text) => bulk(output, b'$', &[text.as_bytes()]),
            Self::Null | Self::NullArray if is_resp3 => output.put_slice(b"_\r\n"),
            Self::Null => output.put_slice(b"$-1\r\n"),
            Self::NullArray => output.put_slice(b"*-1\r\n"),
            Self::Boolean(flag) if is_resp3 => line(output, b'#', if *flag { b"t" } else { b"f" }),
            Self::Boolean(flag) => number_line(output, b':', i64::from(*flag)),
            Self::Double(text) if is_resp3 => text_line(output, b',', text),
            Self::BigNumber(text) if is_resp3 => text_line(output, b'(', text),
            Self::Double(text) | Self::BigNumber(text) => bulk(output, b'$', &[text.as_bytes()]),
            Self::Array(items) => list(output, b'*', items, protocol),
            Self::Set(items) => list(output, if is_resp3 { b'~' } else { b'*' }, items, protocol),
            Self::Pairs(pairs) if is_resp3 => {
                number_line(output, b'*', length(pairs.len()));
                for (name, value) in pairs {
                    number_line(output, b'*', 2);
                    name.write(protocol, output);
                    value.write(protocol, output);
                }
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                let (kind, parts) = if is_resp3 { (b'%', 1) } else { (b'*', 2) };
                number_line(output, kind, length(pairs.len() * parts));
                for (name, value) in pairs {
                    name.write(protocol, output);
                    value.write(protocol, output);
                }
            }
        }
    }
}

/// Decodes the items of a reply from another node, unless they are nested so deeply that the stack
/// could overflow.
fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(items: D) -> Result<T, D::Error> {
    /// Twice the depth that a script can return.
    const DEPTH_MAX: usize = 256;
    thread_local!(static DEPTH: Cell<usize> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth >= DEPTH_MAX {
        return Err(D::Error::custom("the reply is nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let items = T::deserialize(items);
    DEPTH.set(depth);
    items
}

fn length(length: usize) -> i64 {
    i64::try_from(length).expect("an in-memory length fits in i64")
}

fn line(output: &mut BytesMut, kind: u8, text: &[u8]) {
    output.reserve(text.len() + 3);
    output.put_u8(kind);
    output.put_slice(text);
    output.put_slice(b"\r\n");
}

/// Writes a line that may contain client input. Line breaks become spaces, because they would end
/// the reply early.
fn text_line(output: &mut BytesMut, kind: u8, text: &str) {
    output.put_u8(kind);
    let is_break = |byte: u8| matches!(byte, b'\r' | b'\n');
    output.extend(text.bytes().map(|byte| if is_break(byte) { b' ' } else { byte }));
    output.put_slice(b"\r\n");
}

/// Writes a line with a number, without allocating.
fn number_line(output: &mut BytesMut, kind: u8, number: i64) {
    line(output, kind, number.format_into(&mut NumBuffer::new()).as_bytes());
}

fn bulk(output: &mut BytesMut, kind: u8, parts: &[&[u8]]) {
    let bytes = parts.iter().map(|part| part.len()).sum();
    number_line(output, kind, length(bytes));
    output.reserve(bytes + 2);
    parts.iter().for_each(|part| output.put_slice(part));
    output.put_slice(b"\r\n");
}

fn list(output: &mut BytesMut, kind: u8, items: &[Reply], protocol: Protocol) {
    number_line(output, kind, length(items.len()));
    items.iter().for_each(|item| item.write(protocol, output));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(reply: &Reply, protocol: Protocol) -> String {
        let mut output = BytesMut::new();
        reply.write(protocol, &mut output);
        String::from_utf8(output.to_vec()).unwrap().replace("\r\n", "|")
    }

    #[test]
    fn a_reply_from_another_node_has_a_bounded_depth() {
        for (depth, is_accepted) in [(200, true), (300, false), (200, true)] {
            let reply = (0..depth).fold(Reply::OK, |inner, _| Reply::Array(vec![inner]));
            let bytes = kvcore::codec::encode(&reply);
            assert_eq!(kvcore::codec::decode::<Reply>(&bytes).is_ok(), is_accepted, "{depth}");
        }
    }

    #[test]
    fn replies_are_encoded_for_each_protocol_version() {
        let map = Reply::Map(vec![(Reply::text("a"), Reply::Number(-7))]);
        let cases = [
            (Reply::OK, "+OK|", "+OK|"),
            (Reply::Number(0), ":0|", ":0|"),
            (Reply::Number(i64::MIN), ":-9223372036854775808|", ":-9223372036854775808|"),
            (Reply::text(""), "$0||", "$0||"),
            (Reply::Null, "$-1|", "_|"),
            (Reply::Text("a\n".to_owned()), "$2|a\n|", "=6|txt:a\n|"),
            (Reply::error("a\r\nb"), "-ERR a  b|", "-ERR a  b|"),
            (Reply::Array(vec![Reply::Null, Reply::OK]), "*2|$-1|+OK|", "*2|_|+OK|"),
            (Reply::Set(vec![Reply::OK]), "*1|+OK|", "~1|+OK|"),
            (Reply::Status("a\nb".into()), "+a b|", "+a b|"),
            (Reply::NullArray, "*-1|", "_|"),
            (Reply::Boolean(true), ":1|", "#t|"),
            (Reply::Double("1.5".to_owned()), "$3|1.5|", ",1.5|"),
            (Reply::BigNumber("12".to_owned()), "$2|12|", "(12|"),
            (map, "*2|$1|a|:-7|", "%1|$1|a|:-7|"),
        ];
        for (reply, resp2, resp3) in cases {
            assert_eq!(written(&reply, Protocol::Resp2), resp2);
            assert_eq!(written(&reply, Protocol::Resp3), resp3);
        }
    }
}
