//! Raw HTTP/2 frames (RFC 9113, section 6), for sequences that no client library would send.

use super::{Connection, Request};

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;

pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;

pub const NO_ERROR: u32 = 0;
pub const CANCEL: u32 = 8;

const FRAME_HEADER_BYTES: usize = 9;

/// A frame from a node.
#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Connection {
    pub async fn receive_frame(&mut self) -> anyhow::Result<Frame> {
        let header = self.receive_bytes(FRAME_HEADER_BYTES).await?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);

        Ok(Frame {
            kind: header[3],
            flags: header[4],
            stream: u32::from_be_bytes(header[5..].try_into()?),
            payload: self.receive_bytes(length as usize).await?,
        })
    }

    async fn receive_bytes(&mut self, count: usize) -> anyhow::Result<Vec<u8>> {
        while self.buffer.len() < count {
            self.fill().await?;
        }
        Ok(self.buffer.drain(..count).collect())
    }
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the start of a connection whose streams accept `window` bytes of each response.
pub fn preface(window: u32) -> Vec<u8> {
    const INITIAL_WINDOW_SIZE: &[u8] = &[0, 4];

    let settings = frame(SETTINGS, 0, 0, &[INITIAL_WINDOW_SIZE, &window.to_be_bytes()].concat());
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), settings].concat()
}

/// Encodes a request's headers without compression. Names must be in lower case.
pub fn headers(stream: u32, request: &Request, headers: &[(&str, String)]) -> Vec<u8> {
    let pseudo_headers = [
        (":method", request.method),
        (":scheme", "http"),
        (":authority", "localhost"),
        (":path", &request.path),
    ];
    let headers = headers.iter().map(|(name, value)| (*name, value.as_str()));

    let mut block = Vec::new();
    for (name, value) in pseudo_headers.into_iter().chain(headers) {
        block.push(0);
        for text in [name, value] {
            assert!(text.len() < 127, "a longer length takes several bytes: {text}");
            block.push(text.len() as u8);
            block.extend(text.bytes());
        }
    }
    frame(HEADERS, END_HEADERS, stream, &block)
}

/// Encodes a whole request whose body fits in one frame.
pub fn request(stream: u32, request: &Request, host: &str) -> Vec<u8> {
    let headers = headers(stream, request, &request.headers_for(host));
    [headers, frame(DATA, END_STREAM, stream, &request.body)].concat()
}

pub fn reset(stream: u32, code: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &code.to_be_bytes())
}
