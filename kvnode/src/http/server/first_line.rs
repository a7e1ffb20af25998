//! Detects request targets that contain a raw `#`.
//!
//! A client that does not escape its target sends `/v1/kv/order#17`, and hyper reports `/v1/kv/order`, so the request
//! would read or write the wrong key. This module inspects the bytes before hyper parses them. It sees only the first
//! of several pipelined requests, and no HTTP/2 requests.

use std::sync::{Mutex, PoisonError};

use http::Request;

/// Longer lines are not tracked, because hyper rejects such requests.
const BYTES_MAX: usize = 1 << 16;

/// The first line of the request that a connection is reading.
#[derive(Debug, Default)]
pub struct FirstLine(Mutex<Line>);

#[derive(Debug, Default)]
enum Line {
    /// Nothing to check until the next request.
    #[default]
    Read,
    /// The part of the line that has arrived so far.
    Begun(Vec<u8>),
    /// The part of the line before a `#`.
    Cut(Vec<u8>),
}

impl FirstLine {
    /// Inspects bytes read from the connection. `is_new` is true if they start a request.
    pub fn look_at(&self, bytes: &[u8], is_new: bool) {
        let mut line = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut begun = match std::mem::take(&mut *line) {
            _ if is_new => Vec::new(),
            Line::Begun(begun) => begun,
            other => {
                *line = other;
                return;
            }
        };
        let end = bytes.iter().position(|byte| matches!(byte, b'#' | b'\n'));
        *line = match end {
            Some(end) if bytes[end] == b'\n' => Line::Read,
            Some(end) => {
                begun.extend_from_slice(&bytes[..end]);
                Line::Cut(begun)
            }
            None if begun.len() + bytes.len() > BYTES_MAX => Line::Read,
            None => {
                begun.extend_from_slice(bytes);
                Line::Begun(begun)
            }
        };
    }

    /// Returns whether hyper truncated this request's target at a `#`.
    pub fn was_cut<B>(&self, request: &Request<B>) -> bool {
        let mut line = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match std::mem::take(&mut *line) {
            Line::Cut(cut) => cut == format!("{} {}", request.method(), request.uri()).into_bytes(),
            Line::Read | Line::Begun(_) => false,
        }
    }
}
