//! A long response from one node, on a connection of its own.

use std::time::Duration;

use bytes::Bytes;
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use tokio::time::{Instant, timeout};

use super::pool::Sender;
use super::{Client, ClientError};
use crate::headers::KV_TIMEOUT_MS;
use crate::problem::Problem;

/// A node that sends nothing for this long is considered hung.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const PROBLEM_BYTES_MAX: usize = 64 << 10;

/// The body of a response, streamed from a node.
#[derive(Debug)]
pub struct Download {
    node: String,
    body: Incoming,
    /// Keeps the connection open until this value is dropped.
    _connection: Sender,
}

impl Client {
    pub(super) async fn download(
        &self,
        address: &str,
        mut request: Request<Full<Bytes>>,
    ) -> Result<(HeaderMap, Download), ClientError> {
        let started = Instant::now();
        let unreachable =
            |last: String| ClientError::Unreachable { waited: started.elapsed(), last };

        let pool = self.shared.pools.get(address)?;
        pool.add_headers(request.headers_mut());
        self.add_handle_headers(request.headers_mut());
        // Give the node 90% of the deadline, so that its error response arrives in time.
        let timeout_ms = u64::try_from(self.deadline.as_millis() * 9 / 10).unwrap_or(u64::MAX);
        request.headers_mut().insert(KV_TIMEOUT_MS, HeaderValue::from(timeout_ms.max(1)));

        let send = async {
            let mut connection = pool.dial_unmonitored().await?;
            let response = connection.send_request(request).await;
            Ok::<_, String>((response.map_err(|error| error.to_string())?, connection))
        };
        let (response, connection) = match timeout(self.deadline, send).await {
            Ok(result) => result.map_err(unreachable)?,
            Err(_) => return Err(unreachable(format!("{address}: request timed out"))),
        };

        let (Parts { status, headers, .. }, body) = response.into_parts();
        let node = address.to_owned();
        if status != StatusCode::OK {
            let text = timeout(SILENCE_MAX, Limited::new(body, PROBLEM_BYTES_MAX).collect()).await;
            let text = text.ok().and_then(Result::ok).map(|text| text.to_bytes());
            let problem = text.and_then(|text| serde_json::from_slice::<Problem>(&text).ok());
            return Err(match problem {
                Some(problem) => ClientError::Problem(Box::new(problem)),
                None => ClientError::Unexpected { node, reason: format!("status {status}") },
            });
        }

        Ok((headers, Download { node, body, _connection: connection }))
    }
}

impl Download {
    /// Returns the next bytes, or `None` once the node has ended the response, which may be
    /// incomplete.
    ///
    /// # Errors
    /// [`ClientError`] if the connection breaks or the response stalls.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let Self { node, body, .. } = self;
        let started = Instant::now();
        let broken = |last: String| ClientError::Unreachable {
            waited: started.elapsed(),
            last: format!("{node}: {last}"),
        };
        loop {
            match timeout(SILENCE_MAX, body.frame()).await {
                Ok(None) => return Ok(None),
                Ok(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => return Ok(Some(data)),
                    Err(_) => continue,
                },
                Ok(Some(Err(error))) => {
                    return Err(broken(format!("the response was interrupted: {error}")));
                }
                Err(_) => return Err(broken("the response stalled".to_owned())),
            }
        }
    }
}
