//! Detects request targets that contain a raw `#`.
//!
//! A client that does not escape its target sends `/v1/kv/order#17`, and hyper reports
//! `/v1/kv/order`, so the request would read or write the wrong key. This module inspects the bytes
//! before hyper parses them. It sees only the first of several pipelined requests, and no HTTP/2
//! requests.

use http::Request;
use parking_lot::Mutex;

/// Longer lines are not tracked, because hyper rejects such requests.
const BYTES_MAX: usize = 1 << 16;

/// The first line of the request that a connection is reading.
#[derive(Debug, Default)]
pub struct FirstLine(Mutex<Line>);

#[derive(Debug, Default)]
enum Line {
    /// Nothing to check until the next request.
    #[default]
    Done,
    /// The part of the line that has arrived so far.
    Partial(Vec<u8>),
    /// The part of the line before a `#`.
    Truncated(Vec<u8>),
}

impl FirstLine {
    /// Inspects bytes read from the connection. `is_new` is true if they start a request.
    pub fn inspect(&self, bytes: &[u8], is_new: bool) {
        let mut line = self.0.lock();
        let mut partial = match std::mem::take(&mut *line) {
            _ if is_new => Vec::new(),
            Line::Partial(partial) => partial,
            other => {
                *line = other;
                return;
            }
        };
        let end = bytes.iter().position(|byte| matches!(byte, b'#' | b'\n'));
        *line = match end {
            Some(end) if bytes[end] == b'\n' => Line::Done,
            Some(end) => {
                partial.extend_from_slice(&bytes[..end]);
                Line::Truncated(partial)
            }
            None if partial.len() + bytes.len() > BYTES_MAX => Line::Done,
            None => {
                partial.extend_from_slice(bytes);
                Line::Partial(partial)
            }
        };
    }

    /// Returns whether hyper truncated this request's target at a `#`.
    pub fn was_truncated<B>(&self, request: &Request<B>) -> bool {
        let mut line = self.0.lock();
        match std::mem::take(&mut *line) {
            Line::Truncated(truncated) => {
                truncated == format!("{} {}", request.method(), request.uri()).into_bytes()
            }
            Line::Done | Line::Partial(_) => false,
        }
    }
}
