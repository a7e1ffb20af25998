//! HTTP requests outside the load generator. A blocking request uses a new connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::header::HOST;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kvapi::Problem;

/// Longer than a node's request timeout, so that the node's own error arrives first.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stream may deliver other lines than the expected ones.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// A complete response.
pub struct Response {
    pub status: u16,
    pub body: String,
}

/// A persistent connection.
pub struct Connection(http1::SendRequest<Full<Bytes>>);

impl Connection {
    pub async fn open(address: &str) -> Result<Self> {
        let socket = tokio::net::TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;

        let (sender, driver) = http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(driver);
        Ok(Self(sender))
    }

    pub async fn send(&mut self, request: http::request::Builder) -> Result<http::Response<Bytes>> {
        self.send_with(request, Bytes::new()).await
    }

    pub async fn send_with(
        &mut self,
        request: http::request::Builder,
        body: Bytes,
    ) -> Result<http::Response<Bytes>> {
        let request = request.header(HOST, "localhost").body(Full::new(body))?;
        self.0.ready().await?;

        let (head, body) = self.0.send_request(request).await?.into_parts();
        Ok(http::Response::from_parts(head, body.collect().await?.to_bytes()))
    }
}

/// A response that does not end, such as a watch. It uses HTTP/1.0, so that no chunk
/// header splits a line.
pub struct Stream(BufReader<TcpStream>);

impl Stream {
    /// Sends a `POST`, or a `GET` if the body is empty.
    pub fn open(address: &str, path: &str, body: &str) -> Result<Self> {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;

        let method = if body.is_empty() { "GET" } else { "POST" };
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}",
            body.len()
        );
        socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
        Ok(Self(BufReader::new(socket)))
    }

    /// Reads lines until a text has appeared `count` times, and returns the last line.
    pub fn read_until(&mut self, text: &str, count: usize) -> Result<String> {
        let began = Instant::now();
        let mut line = String::new();
        let mut seen = 0;

        while seen < count {
            line.clear();
            ensure!(self.0.read_line(&mut line)? > 0, "the stream has ended");
            ensure!(!line.starts_with("HTTP/") || line.contains(" 200 "), "{}", line.trim_end());
            ensure!(
                began.elapsed() < STREAM_TIMEOUT,
                "`{text}` has appeared {seen} of {count} times"
            );
            seen += line.matches(text).count();
        }
        Ok(line)
    }
}

/// Sends a `GET` and returns the response body. Fails unless the status is 200.
pub fn get(address: &str, path: &str) -> Result<String> {
    let Response { status, body } = request(address, "GET", path, &[])?;
    ensure!(status == 200, "{address}{path}: {}", describe(status, body.as_bytes()));
    Ok(body)
}

/// Sends a request with a JSON body, which may be empty. Uses HTTP/1.0, so the response ends when
/// the connection closes.
pub fn request(address: &str, method: &str, path: &str, json: &[u8]) -> Result<Response> {
    request_within(TIMEOUT, address, method, path, json)
}

/// Like [`request`], with another timeout.
pub fn request_within(
    timeout: Duration,
    address: &str,
    method: &str,
    path: &str,
    json: &[u8],
) -> Result<Response> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n",
        json.len()
    );
    stream.write_all(&[head.as_bytes(), json].concat())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("incomplete response")?;
    let status = head.split(' ').nth(1).context("response without a status")?.parse()?;
    Ok(Response { status, body: body.to_owned() })
}

/// Returns the status and problem code of an error response, such as `503 overloaded`.
pub fn describe(status: u16, body: &[u8]) -> String {
    match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => format!("{status} {}", problem.code.as_str()),
        Err(_) => status.to_string(),
    }
}
