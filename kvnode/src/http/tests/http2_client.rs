//! An HTTP/2 test client that can hold back, finish or reset each request.

use bytes::Bytes;
use futures_util::FutureExt;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http::Request;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::TestServer;
use super::raw::{RawResponse, TIMEOUT};

pub struct Http2Client(SendRequest<Bytes>);

/// A request whose response has not been read.
pub struct Call {
    body: SendStream<Bytes>,
    response: ResponseFuture,
}

impl Http2Client {
    pub async fn connect(server: &TestServer) -> Self {
        let socket = TcpStream::connect(server.address).await.unwrap();
        socket.set_nodelay(true).unwrap();

        // Unread responses must not block the others.
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(64 << 20);
        let (sender, connection) = builder.handshake(socket).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    /// Sends the headers of a request such as `GET /livez`. Each header has the form `name: value`.
    pub fn begin(&self, line: &str, headers: &[&[u8]]) -> Call {
        let (method, target) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(format!("http://t{target}"));
        for header in headers {
            let colon = header.iter().position(|byte| *byte == b':').unwrap();
            request = request.header(&header[..colon], header[colon + 1..].trim_ascii());
        }

        let request = request.body(()).unwrap();
        let (response, body) = self.0.clone().send_request(request, false).unwrap();
        Call { body, response }
    }

    /// Returns whether the server has sent `GOAWAY`, or closed the connection.
    pub fn is_closing(&self) -> bool {
        matches!(self.0.clone().ready().now_or_never(), Some(Err(_)))
    }

    /// Sends a whole request.
    pub fn send(&self, line: &str, body: &[u8]) -> Call {
        let length = format!("content-length: {}", body.len());
        self.begin(line, &[length.as_bytes()]).finish(body)
    }
}

impl Call {
    pub fn send_part(&mut self, bytes: &[u8]) {
        self.body.send_data(Bytes::copy_from_slice(bytes), false).unwrap();
    }

    /// Sends the rest of the body.
    pub fn finish(mut self, bytes: &[u8]) -> Self {
        self.body.send_data(Bytes::copy_from_slice(bytes), true).unwrap();
        self
    }

    pub fn reset(mut self) {
        self.body.send_reset(Reason::CANCEL);
    }

    pub async fn status(self) -> u16 {
        self.response().await.status
    }

    pub async fn response(self) -> RawResponse {
        let response = timeout(TIMEOUT, self.response).await.expect("a response in time");
        let (head, mut chunks) = response.unwrap().into_parts();

        let mut body = Vec::new();
        while let Some(chunk) = timeout(TIMEOUT, chunks.data()).await.expect("a body in time") {
            let chunk = chunk.unwrap();
            chunks.flow_control().release_capacity(chunk.len()).unwrap();
            body.extend(chunk);
        }

        let headers = head.headers.iter();
        let headers =
            headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()));
        RawResponse { status: head.status.as_u16(), headers: headers.collect(), body }
    }
}
