//! An HTTP/1 connection that its worker polls directly, which saves a task and its wake-ups.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kvapi::Security;
use kvapi::headers::{KV_RING_EPOCH, KV_ROUTE, KV_TIMEOUT_MS};
use kvapi::stream::Stream;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

type Driver = http1::Connection<TokioIo<Stream>, Full<Bytes>>;

/// Maximum number of bytes kept from the body of an error response.
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;

/// The default `request_timeout`. Only a shorter timeout needs a header.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// An open connection to a node.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: Option<Pin<Box<Driver>>>,
    headers: HeaderMap,
}

/// A request, without the headers that the connection adds.
#[derive(Clone, Debug)]
pub struct HttpRequest {
    pub method: Method,
    /// Path and query.
    pub uri: Uri,
    /// An additional header.
    pub header: Option<(HeaderName, HeaderValue)>,
    pub body: Bytes,
}

/// The parts of a response that the load generator uses.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// The ring epoch that the node reported.
    pub epoch: Option<u64>,
    /// The body of an error response (status 400 or above). Empty otherwise.
    pub error_body: Bytes,
}

/// The reason a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionError {
    /// The connection failed or was closed before the request was sent.
    NotSent,
    /// The connection broke after the request was sent.
    Broken,
    /// The request timed out.
    Timeout,
}

/// A reusable request timer. Arming a runtime timer per request would cost more than all other
/// bookkeeping, so the timer is reset only when it fires before the current deadline.
pub struct Watchdog {
    sleep: Pin<Box<Sleep>>,
    timeout: Duration,
}

impl Watchdog {
    pub fn new(timeout: Duration) -> Self {
        Self { sleep: Box::pin(tokio::time::sleep(timeout)), timeout }
    }

    /// Awaits `exchange`. Returns `None` if the timeout, measured from `started`, expires first.
    pub async fn limit<T>(
        &mut self,
        started: Instant,
        exchange: impl Future<Output = T>,
    ) -> Option<T> {
        let mut exchange = pin!(exchange);
        poll_fn(|context| match exchange.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if self.is_expired(started, context) => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    fn is_expired(&mut self, started: Instant, context: &mut std::task::Context<'_>) -> bool {
        while self.sleep.as_mut().poll(context).is_ready() {
            let deadline = started + self.timeout;
            if Instant::now() >= deadline {
                return true;
            }
            self.sleep.as_mut().reset(deadline);
        }
        false
    }
}

impl Connection {
    /// Connects to a node. With `is_direct`, requests carry `KV-Route: direct` and are not
    /// forwarded.
    pub async fn open(
        address: &str,
        is_direct: bool,
        security: Option<&Security>,
        timeout: Duration,
    ) -> Result<Self, ConnectionError> {
        let host = HeaderValue::from_str(address).map_err(|_| ConnectionError::NotSent)?;
        let stream = TcpStream::connect(address).await.map_err(|_| ConnectionError::NotSent)?;
        stream.set_nodelay(true).map_err(|_| ConnectionError::NotSent)?;
        let stream = match security {
            Some(security) => security.connect(stream, address).await,
            None => Ok(Stream::Plain(stream)),
        };
        let stream = stream.map_err(|_| ConnectionError::NotSent)?;
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, driver) = handshake.map_err(|_| ConnectionError::NotSent)?;
        let mut headers = HeaderMap::with_capacity(4);
        headers.insert(header::HOST, host);
        let authorization = security.and_then(Security::authorization);
        headers.extend(authorization.map(|value| (header::AUTHORIZATION, value.clone())));
        if timeout < NODE_TIMEOUT {
            headers.insert(KV_TIMEOUT_MS, HeaderValue::from((timeout.as_millis() as u64).max(1)));
        }
        if is_direct {
            headers.insert(KV_ROUTE, HeaderValue::from_static("direct"));
        }
        Ok(Self { sender, driver: Some(Box::pin(driver)), headers })
    }

    /// Sends a request and reads the whole response. The connection is unusable after an error.
    pub async fn exchange(
        &mut self,
        call: HttpRequest,
        started: Instant,
        watchdog: &mut Watchdog,
    ) -> Result<HttpResponse, ConnectionError> {
        let Self { sender, driver, headers } = self;
        let mut request = Request::new(Full::new(call.body));
        *request.method_mut() = call.method;
        *request.uri_mut() = call.uri;
        *request.headers_mut() = headers.clone();
        if let Some((name, value)) = call.header {
            request.headers_mut().insert(name, value);
        }
        let exchange = async move {
            sender.ready().await.map_err(|_| ConnectionError::NotSent)?;
            let sent = sender.try_send_request(request).await;
            let response = sent.map_err(|mut error| match error.take_message() {
                Some(_) => ConnectionError::NotSent,
                None => ConnectionError::Broken,
            })?;
            let status = response.status().as_u16();
            let epoch = response.headers().get(KV_RING_EPOCH).and_then(parse_number);
            let mut body = response.into_body();
            let mut error_body = BytesMut::new();
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|_| ConnectionError::Broken)?;
                if let (400.., Ok(data)) = (status, frame.into_data())
                    && error_body.len() + data.len() <= ERROR_BODY_BYTES_MAX
                {
                    error_body.extend_from_slice(&data);
                }
            }
            Ok::<HttpResponse, ConnectionError>(HttpResponse {
                status,
                epoch,
                error_body: error_body.freeze(),
            })
        };
        let mut exchange = pin!(exchange);
        let driven = poll_fn(|context| {
            if let Some(connection) = driver
                && connection.as_mut().poll(context).is_ready()
            {
                // Dropping the driver fails the exchange, unless the exchange has already
                // completed.
                *driver = None;
            }
            exchange.as_mut().poll(context)
        });
        watchdog.limit(started, driven).await.unwrap_or(Err(ConnectionError::Timeout))
    }
}

fn parse_number(value: &HeaderValue) -> Option<u64> {
    value.to_str().ok()?.parse().ok()
}
