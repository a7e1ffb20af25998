//! Requests out of the bytes of a connection, whatever pieces they arrive in.
//!
//! What a request takes of the memory is bounded: one that is too large is read to its end and dropped, so that the client
//! can be told. Only bytes that are no request end the connection.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use crate::number::integer;

/// Longest line: a request as plain text, or the head of an argument.
const LINE_BYTES_MAX: usize = 64 << 10;
/// The most arguments of a request.
const ARGUMENTS_MAX: i64 = 1 << 20;
/// Longest argument that is read and dropped.
const DROPPED_BYTES_MAX: i64 = 64 << 20;
/// What every argument takes beside its bytes.
const ARGUMENT_OVERHEAD: usize = size_of::<Bytes>();
/// Longer arguments share the memory in which they arrived. Shorter ones would keep all of it for their few bytes.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// The most arguments of who has not said who they are.
const STRANGER_ARGUMENTS_MAX: i64 = 10;
/// Longest argument of who has not said who they are.
const STRANGER_BYTES_MAX: i64 = 16 << 10;

/// What a connection's requests may take.
#[derive(Clone, Copy, Debug)]
pub struct ParserLimits {
    /// Longest argument.
    pub argument_bytes_max: usize,
    /// Longest request, with what its arguments take beside their bytes.
    pub request_bytes_max: usize,
}

/// What a client has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The name of a command and its arguments; at least one in all.
    Command(Vec<Bytes>),
    /// A request that is larger than allowed, and was dropped.
    TooLarge,
    /// A request for which there was no memory, and which was dropped.
    Dropped,
}

/// Why what a client has sent is no request. The connection has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The head of an HTTP request.
    #[error("Protocol error: this port does not speak HTTP")]
    Http,
    /// A line of plain text does not end.
    #[error("Protocol error: too big inline request")]
    LongInline,
    /// A quote is opened and not closed, or something follows it directly.
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
    /// The number of arguments does not end.
    #[error("Protocol error: too big mbulk count string")]
    LongCount,
    /// The number of arguments is none, or too large.
    #[error("Protocol error: invalid multibulk length")]
    Count,
    /// Many arguments before authentication.
    #[error("Protocol error: unauthenticated multibulk length")]
    StrangerCount,
    /// The length of an argument does not end.
    #[error("Protocol error: too big bulk count string")]
    LongLength,
    /// Something else stands where an argument should begin.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    Argument(u8),
    /// The length of an argument is none, or far too large.
    #[error("Protocol error: invalid bulk length")]
    Length,
    /// A long argument before authentication.
    #[error("Protocol error: unauthenticated bulk length")]
    StrangerLength,
}

/// Reads the requests of one connection.
#[derive(Debug)]
pub struct Parser {
    limits: ParserLimits,
    is_stranger: bool,
    drops_all: bool,
    partial: Option<Partial>,
}

/// A request of which a part has arrived.
#[derive(Debug)]
struct Partial {
    arguments_left: i64,
    arguments: Vec<Bytes>,
    /// What the arguments take.
    bytes: usize,
    /// Bytes of the argument that comes next, with the end of its line.
    next: Option<usize>,
    /// How the request is answered if it is not kept.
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
    /// A parser for a new connection.
    #[must_use]
    pub fn new(limits: ParserLimits) -> Self {
        Self { limits, is_stranger: false, drops_all: false, partial: None }
    }

    /// Takes only short requests from now on, or all again.
    pub fn treat_as_stranger(&mut self, is_stranger: bool) {
        self.is_stranger = is_stranger;
    }

    /// Whether a part of a request was read.
    #[must_use]
    pub fn is_within_request(&self) -> bool {
        self.partial.is_some()
    }

    /// Bytes that the request holds which is being read, without those that are still in the input.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.bytes)
    }

    /// Bytes that are needed next if that is known. They need not all be there at once if the request is dropped.
    #[must_use]
    pub fn next_bytes(&self) -> usize {
        let kept = self.partial.as_ref().filter(|partial| partial.dropped.is_none());
        kept.and_then(|partial| partial.next).unwrap_or(0)
    }

    /// Drops the request that is being read, since there is no memory for it.
    pub fn drop_request(&mut self) {
        if let Some(partial) = &mut self.partial {
            partial.drop_as(Request::Dropped);
        }
    }

    /// Drops the request that is being read and all later ones, so that they can be counted without memory.
    pub fn drop_all_requests(&mut self) {
        self.drops_all = true;
        self.drop_request();
    }

    /// Takes the next request off the input; none if more has to arrive first.
    ///
    /// # Errors
    /// [`ProtocolError`], after which the input makes no sense any more.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        loop {
            if let Some(partial) = &mut self.partial {
                if !partial.read(input, self.limits, self.is_stranger)? {
                    return Ok(None);
                }
                let Partial { arguments, dropped, .. } =
                    self.partial.take().expect("it was there a moment ago");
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
                    if self.is_stranger && count > STRANGER_ARGUMENTS_MAX {
                        return Err(ProtocolError::StrangerCount);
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
    /// Reads arguments; whether all are there.
    fn read(
        &mut self,
        input: &mut BytesMut,
        limits: ParserLimits,
        is_stranger: bool,
    ) -> Result<bool, ProtocolError> {
        while self.arguments_left > 0 {
            let length = match self.next {
                Some(length) => length,
                None => {
                    let Some(line) = take_line(input, ProtocolError::LongLength)? else {
                        return Ok(false);
                    };
                    let length = length_of(&line, is_stranger)?;
                    let bytes = self.bytes + length + ARGUMENT_OVERHEAD;
                    if length > limits.argument_bytes_max || bytes > limits.request_bytes_max {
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

/// Reads the head of an argument.
fn length_of(line: &[u8], is_stranger: bool) -> Result<usize, ProtocolError> {
    match line.first() {
        Some(b'$') => {}
        other => return Err(ProtocolError::Argument(other.copied().unwrap_or(b'\r'))),
    }
    let length = integer(&line[1..]).filter(|length| *length <= DROPPED_BYTES_MAX);
    let length = length.ok_or(ProtocolError::Length)?;
    if is_stranger && length > STRANGER_BYTES_MAX {
        return Err(ProtocolError::StrangerLength);
    }
    usize::try_from(length).map_err(|_| ProtocolError::Length)
}

/// Takes a line off the input, without its end; none if that has not arrived.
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

/// Takes a request that is a line of plain text; none if it has not arrived.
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

/// Splits a line into words, which may stand in quotes; none if those do not match.
fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let is_blank = |byte: u8| byte == 0 || byte.is_ascii_whitespace() || byte == 0x0b;
    let (mut words, mut rest) = (Vec::new(), line);
    loop {
        while let [first, after @ ..] = rest
            && is_blank(*first)
        {
            rest = after;
        }
        if rest.is_empty() {
            return Some(words);
        }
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
                    if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
                {
                    word.push(hexadecimal(*high) << 4 | hexadecimal(*low));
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
        words.push(Bytes::from(word));
    }
}

fn hexadecimal(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        b'a'..=b'f' => digit - b'a' + 10,
        _ => digit - b'A' + 10,
    }
}

#[cfg(test)]
mod tests;
