//! An incremental parser for RESP requests, which may arrive in arbitrary pieces.
//!
//! The memory of a request is bounded. An oversized request is read to its end and dropped, so that
//! the client can get an error reply. Only a protocol error closes the connection.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use crate::number::integer;

/// The maximum length of a line: an inline request or a length header.
const LINE_BYTES_MAX: usize = 64 << 10;
const ARGUMENTS_MAX: i64 = 1 << 20;
/// The longest argument that is skipped. A longer argument is a protocol error.
const DROPPED_BYTES_MAX: i64 = 64 << 20;
/// The memory that each argument takes in addition to its bytes.
const ARGUMENT_OVERHEAD: usize = size_of::<Bytes>();
/// Arguments up to this length are copied, because a slice would keep the whole input buffer alive.
/// Longer arguments share the buffer.
const COPIED_BYTES_MAX: usize = 16 << 10;
const UNAUTHENTICATED_ARGUMENTS_MAX: i64 = 10;
/// The maximum length of an argument from an unauthenticated client.
const UNAUTHENTICATED_BYTES_MAX: i64 = 16 << 10;

/// The size limits of requests.
#[derive(Clone, Copy, Debug)]
pub struct ParserLimits {
    pub argument_bytes_max: usize,
    /// The maximum size of a request, including the overhead of each argument.
    pub request_bytes_max: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The command name and its arguments. Never empty.
    Command(Vec<Bytes>),
    /// A request that was dropped because one argument exceeds its limit.
    ArgumentTooLarge,
    /// A request that was dropped because its arguments together exceed their limit.
    TooLarge,
    /// A request that was dropped for lack of memory.
    Dropped,
}

/// A protocol violation, after which the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The input looks like an HTTP request.
    #[error("Protocol error: this port does not speak HTTP")]
    Http,
    /// An inline request exceeds the line limit.
    #[error("Protocol error: too big inline request")]
    LongInline,
    /// A quote is unclosed, or a closing quote is not followed by whitespace.
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
    /// The line with the argument count exceeds the line limit.
    #[error("Protocol error: too big mbulk count string")]
    LongCount,
    /// The argument count is not a number, or is too large.
    #[error("Protocol error: invalid multibulk length")]
    Count,
    /// Too many arguments before authentication.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedCount,
    /// The line with an argument's length exceeds the line limit.
    #[error("Protocol error: too big bulk count string")]
    LongLength,
    /// An argument begins with this byte instead of `$`.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    Argument(u8),
    /// An argument's length is invalid, or too large to skip.
    #[error("Protocol error: invalid bulk length")]
    Length,
    /// An argument is too long before authentication.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedLength,
}

/// The request parser of one connection.
#[derive(Debug)]
pub struct Parser {
    limits: ParserLimits,
    is_unauthenticated: bool,
    drops_all: bool,
    partial: Option<Partial>,
}

/// A partially received request.
#[derive(Debug)]
struct Partial {
    arguments_left: i64,
    arguments: Vec<Bytes>,
    /// The memory of `arguments`.
    bytes: usize,
    /// The bytes of the current argument that are still to be consumed, including its CRLF.
    next: Option<usize>,
    /// The result to return if the request is being dropped.
    dropped: Option<Request>,
}

impl Partial {
    fn drop_as(&mut self, request: Request) {
        if self.dropped.is_none() {
            self.dropped = Some(request);
            self.arguments = Vec::new();
            self.bytes = 0;
        }
    }
}

impl Parser {
    #[must_use]
    pub fn new(limits: ParserLimits) -> Self {
        Self { limits, is_unauthenticated: false, drops_all: false, partial: None }
    }

    /// Parses the complete commands at the start of `input`, without consuming them. Call it between
    /// two requests.
    pub fn peek(&self, input: &[u8]) -> impl Iterator<Item = Vec<Bytes>> + use<> {
        let mut parser = Self { partial: None, ..*self };
        let mut input = BytesMut::from(input);

        std::iter::from_fn(move || match parser.next(&mut input) {
            Ok(Some(Request::Command(words))) => Some(words),
            Ok(_) | Err(_) => None,
        })
    }

    /// Enables or disables the stricter limits for unauthenticated clients.
    pub fn set_unauthenticated(&mut self, is_unauthenticated: bool) {
        self.is_unauthenticated = is_unauthenticated;
    }

    /// Whether a request has been partially parsed.
    #[must_use]
    pub fn is_within_request(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the memory held by the partial request, excluding bytes that are still in the input
    /// buffer.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.bytes)
    }

    /// Returns the number of bytes that must be buffered to parse the current argument. Returns 0
    /// if that is unknown or the request is being dropped.
    #[must_use]
    pub fn next_bytes(&self) -> usize {
        let kept = self.partial.as_ref().filter(|partial| partial.dropped.is_none());
        kept.and_then(|partial| partial.next).unwrap_or(0)
    }

    /// Drops the partial request for lack of memory.
    pub fn drop_request(&mut self) {
        if let Some(partial) = &mut self.partial {
            partial.drop_as(Request::Dropped);
        }
    }

    /// Drops the partial request and all later requests, so that they can be counted without using
    /// memory.
    pub fn drop_all_requests(&mut self) {
        self.drops_all = true;
        self.drop_request();
    }

    /// Parses and consumes the next request. Returns `None` if more input is needed.
    ///
    /// # Errors
    /// [`ProtocolError`], after which the rest of the input cannot be parsed.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        loop {
            if let Some(partial) = &mut self.partial {
                if !partial.read(input, self.limits, self.is_unauthenticated)? {
                    return Ok(None);
                }
                let Partial { arguments, dropped, .. } =
                    self.partial.take().expect("the partial request was just read");
                return Ok(Some(dropped.unwrap_or(Request::Command(arguments))));
            }

            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some(line) = take_line(input, ProtocolError::LongCount)? else {
                        return Ok(None);
                    };
                    let count = integer(&line[1..]).filter(|count| *count <= ARGUMENTS_MAX);
                    let count = count.ok_or(ProtocolError::Count)?;
                    if self.is_unauthenticated && count > UNAUTHENTICATED_ARGUMENTS_MAX {
                        return Err(ProtocolError::UnauthenticatedCount);
                    }

                    if count > 0 {
                        self.partial = Some(Partial {
                            arguments_left: count,
                            arguments: Vec::new(),
                            bytes: 0,
                            next: None,
                            dropped: self.drops_all.then_some(Request::Dropped),
                        });
                    }
                }
                Some(_) => match take_inline(input)? {
                    None => return Ok(None),
                    Some(arguments) if arguments.is_empty() => {}
                    Some(_) if self.drops_all => return Ok(Some(Request::Dropped)),
                    Some(arguments) => return Ok(Some(Request::Command(arguments))),
                },
            }
        }
    }
}

impl Partial {
    /// Consumes the available arguments. Returns whether the request is complete.
    fn read(
        &mut self,
        input: &mut BytesMut,
        limits: ParserLimits,
        is_unauthenticated: bool,
    ) -> Result<bool, ProtocolError> {
        while self.arguments_left > 0 {
            let length = match self.next {
                Some(length) => length,
                None => {
                    let Some(line) = take_line(input, ProtocolError::LongLength)? else {
                        return Ok(false);
                    };
                    let length = length_of(&line, is_unauthenticated)?;
                    let bytes = self.bytes + length + ARGUMENT_OVERHEAD;
                    if length > limits.argument_bytes_max {
                        self.drop_as(Request::ArgumentTooLarge);
                    } else if bytes > limits.request_bytes_max {
                        self.drop_as(Request::TooLarge);
                    }
                    length + 2
                }
            };

            let arrived = length.min(input.len());
            if self.dropped.is_some() {
                input.advance(arrived);
            } else if arrived == length {
                self.keep(input, length - 2);
            } else {
                self.next = Some(length);
                return Ok(false);
            }
            if arrived < length {
                self.next = Some(length - arrived);
                return Ok(false);
            }

            self.next = None;
            self.arguments_left -= 1;
        }
        Ok(true)
    }

    fn keep(&mut self, input: &mut BytesMut, length: usize) {
        self.bytes += length + ARGUMENT_OVERHEAD;
        self.arguments.push(if length > COPIED_BYTES_MAX {
            input.split_to(length).freeze()
        } else {
            let argument = Bytes::copy_from_slice(&input[..length]);
            input.advance(length);
            argument
        });
        input.advance(2);
    }
}

/// Parses an argument's `$<length>` header.
fn length_of(line: &[u8], is_unauthenticated: bool) -> Result<usize, ProtocolError> {
    match line.first() {
        Some(b'$') => {}
        other => return Err(ProtocolError::Argument(other.copied().unwrap_or(b'\r'))),
    }
    let length = integer(&line[1..]).filter(|length| *length <= DROPPED_BYTES_MAX);
    let length = length.ok_or(ProtocolError::Length)?;
    if is_unauthenticated && length > UNAUTHENTICATED_BYTES_MAX {
        return Err(ProtocolError::UnauthenticatedLength);
    }
    usize::try_from(length).map_err(|_| ProtocolError::Length)
}

/// Consumes a line and returns it without its CRLF. Returns `None` if the line is incomplete.
fn take_line(
    input: &mut BytesMut,
    too_long: ProtocolError,
) -> Result<Option<BytesMut>, ProtocolError> {
    match input.iter().take(LINE_BYTES_MAX + 1).position(|byte| *byte == b'\r') {
        Some(end) if end + 2 <= input.len() => {
            let line = input.split_to(end);
            input.advance(2);
            Ok(Some(line))
        }
        None if input.len() > LINE_BYTES_MAX => Err(too_long),
        Some(_) | None => Ok(None),
    }
}

/// Consumes an inline request. Returns `None` if the line is incomplete.
fn take_inline(input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ProtocolError> {
    let end = input.iter().take(LINE_BYTES_MAX + 1).position(|byte| *byte == b'\n');
    let Some(end) = end else {
        let is_too_long = input.len() > LINE_BYTES_MAX;
        return if is_too_long { Err(ProtocolError::LongInline) } else { Ok(None) };
    };
    let line = input.split_to(end);
    input.advance(1);
    words(line.strip_suffix(b"\r").unwrap_or(&line)).map(Some).ok_or(ProtocolError::Quotes)
}

/// Splits a line into words, which may be quoted. Returns `None` if the quotes are unbalanced.
fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(start) = rest.iter().position(|byte| !is_blank(*byte)) {
        let (word, after) = first_word(&rest[start..])?;
        words.push(word);
        rest = after;
    }
    Some(words)
}

/// Splits off the first word and unquotes it. Returns `None` if its quotes are malformed.
fn first_word(mut rest: &[u8]) -> Option<(Bytes, &[u8])> {
    let mut word = Vec::new();
    let mut quote = None;
    loop {
        rest = match (quote, rest) {
            (None, []) => break,
            (Some(_), []) => return None,
            (None, [first, ..]) if is_blank(*first) => break,
            (None, [first @ (b'"' | b'\''), after @ ..]) => {
                quote = Some(*first);
                after
            }
            (Some(open), [first, after @ ..]) if open == *first => match after {
                [next, ..] if !is_blank(*next) => return None,
                _ => {
                    rest = after;
                    break;
                }
            },
            (Some(b'"'), [b'\\', b'x', high, low, after @ ..])
                if let Ok(byte) = hex::decode([*high, *low]) =>
            {
                word.extend(byte);
                after
            }
            (Some(b'"'), [b'\\', escaped, after @ ..]) => {
                word.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 0x08,
                    b'a' => 0x07,
                    other => *other,
                });
                after
            }
            (Some(b'\''), [b'\\', b'\'', after @ ..]) => {
                word.push(b'\'');
                after
            }
            (_, [first, after @ ..]) => {
                word.push(*first);
                after
            }
        };
    }

    Some((Bytes::from(word), rest))
}

fn is_blank(byte: u8) -> bool {
    byte == 0 || byte.is_ascii_whitespace() || byte == 0x0b
}

#[cfg(test)]
mod tests;
