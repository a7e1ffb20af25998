//! A test client that sends requests verbatim and reads raw responses.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout for any response or condition in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A client connection.
pub struct RawClient {
    pub stream: TcpStream,
    buffer: Vec<u8>,
}

/// A response as read from the socket.
#[derive(Debug)]
pub struct RawResponse {
    pub status: u16,
    /// In wire order, with lowercase names.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl RawResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Returns the `code` of a problem response.
    pub fn code(&self) -> String {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        let problem: serde_json::Value = serde_json::from_slice(&self.body).unwrap();
        assert_eq!(problem["status"], self.status);
        problem["code"].as_str().unwrap().to_owned()
    }
}

impl RawClient {
    pub async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self { stream, buffer: Vec::new() }
    }

    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
    }

    /// Sends a request and reads its response.
    pub async fn request(&mut self, request_line: &str, headers: &str, body: &[u8]) -> RawResponse {
        let length = match body.len() {
            0 => String::new(),
            length => format!("Content-Length: {length}\r\n"),
        };
        let head = format!("{request_line} HTTP/1.1\r\nHost: t\r\n{headers}{length}\r\n");
        self.send([head.as_bytes(), body].concat()).await;
        self.response(request_line.starts_with("HEAD")).await
    }

    /// Reads the next response.
    pub async fn response(&mut self, is_head: bool) -> RawResponse {
        timeout(TIMEOUT, self.read_response(is_head)).await.expect("a response before the timeout")
    }

    /// Waits until the server closes the connection, and returns the bytes that were not yet
    /// consumed.
    pub async fn read_until_closed(&mut self) -> Vec<u8> {
        let read = async {
            // A reset counts as a close.
            let _ = self.stream.read_to_end(&mut self.buffer).await;
        };
        timeout(TIMEOUT, read).await.expect("the connection is closed in time");
        std::mem::take(&mut self.buffer)
    }

    async fn read_response(&mut self, is_head: bool) -> RawResponse {
        let end = loop {
            if let Some(at) = self.buffer.windows(4).position(|window| window == b"\r\n\r\n") {
                break at + 4;
            }
            self.read_more().await;
        };
        let head = String::from_utf8(self.buffer.drain(..end).collect()).unwrap();
        let mut lines = head.lines();
        let status_line = lines.next().unwrap();
        let status: u16 = status_line.split(' ').nth(1).unwrap().parse().unwrap();
        let headers: Vec<_> = lines
            .filter(|line| !line.is_empty())
            .map(|line| line.split_once(':').unwrap())
            .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
            .collect();
        let mut response = RawResponse { status, headers, body: Vec::new() };
        if !is_head && status >= 200 && status != 204 && status != 304 {
            let length: usize =
                response.header("content-length").expect("a length").parse().unwrap();
            while self.buffer.len() < length {
                self.read_more().await;
            }
            response.body = self.buffer.drain(..length).collect();
        }
        response
    }

    async fn read_more(&mut self) {
        let count = self.stream.read_buf(&mut self.buffer).await.unwrap();
        assert_ne!(count, 0, "closed after {:?}", String::from_utf8_lossy(&self.buffer));
    }
}

/// Waits until `condition` is true. On timeout, panics with `what`.
pub async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}
