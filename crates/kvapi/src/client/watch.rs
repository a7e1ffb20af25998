//! Watches: a stream of events that resumes automatically when a node fails.

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use retry::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::call::{Call, Effect, Target};
use super::choice::Choice;
use super::operations::uri;
use super::pool::Sender;
use super::scan::bytes_of;
use super::watch_status::{StreamClock, WatchStatus};
use super::{Client, ClientError, ListedKey, Scan};
use crate::history::ClusterPin;
use crate::paths::encode_key64;
use crate::problem::{Problem, ProblemCode, Retry};
use crate::watch::{
    EventKind, Freshness, KV_PARTIAL_RESUME, KV_PROGRESS_INTERVAL_MS, KV_TOKEN_UNCHECKED,
    KeyChange, Progress, WATCH_PATH, with_anchor,
};

/// The interval of `handle_progress` events that the client requests.
const PROGRESS_INTERVAL_MS: HeaderValue = HeaderValue::from_static("1000");
/// A node is considered hung after this much silence.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// Maximum backoff before another node is tried.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum size of an error response, which may contain a resume token.
const REJECTION_BYTES_MAX: usize = 256 << 10;
/// Maximum size of an event, which contains a base64 value, or a resume token twice.
const EVENT_BYTES_MAX: usize = 32 << 20;

/// Which keys to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// The resume token to continue from. By default the watch starts now.
    pub from: Option<String>,
    /// Whether events include values.
    pub values: bool,
    /// Whether to also report [`Watched::Touched`] and [`Watched::ReadOnly`].
    pub all: bool,
}

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// The key was written.
    Put {
        /// The key.
        key: Bytes,
        /// The key's new version.
        version: u64,
        /// The value, if values were requested and the key has not been written again.
        value: Option<Bytes>,
    },
    /// The key was deleted or has expired.
    Removed {
        /// The key.
        key: Bytes,
        /// The version of the removal.
        version: u64,
        /// Whether the key expired rather than being deleted.
        has_expired: bool,
    },
    /// The key's expiry changed. Its version is unchanged.
    Touched {
        /// The key.
        key: Bytes,
    },
    /// A partition became read-only, and all its earlier writes have been reported.
    ReadOnly {
        /// The partition.
        partition: u32,
        /// The version at which the partition became read-only.
        version: u64,
    },
    /// Some events are no longer available. The watch lists all existing keys and then continues
    /// with new events. A key that is not listed does not exist.
    Restarted,
    /// An existing key, listed after [`Watched::Restarted`].
    Listed(ListedKey),
    /// A resume token. Pass it to continue after the last event you received.
    Token(String),
}

/// An item of a watch and the anchor that it carries, if any.
type Anchored = (Watched, Option<Arc<str>>);

/// The stream of [`Client::watch_with_status`].
pub struct Watch {
    items: BoxStream<'static, Result<Anchored, ClientError>>,
    anchor: Option<Arc<str>>,
    status: WatchStatus,
}

impl Watch {
    /// A handle that reports how fresh the watch is. Other tasks can use it while one reads the
    /// stream.
    #[must_use]
    pub fn status(&self) -> WatchStatus {
        self.status.clone()
    }

    /// The last [anchor](KeyChange::anchor) since the last token.
    #[must_use]
    pub fn anchor(&self) -> Option<Arc<str>> {
        self.anchor.clone()
    }
}

impl Stream for Watch {
    type Item = Result<Watched, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.poll_next_unpin(context).map_ok(|(watched, anchor)| {
            self.anchor = anchor;
            watched
        })
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Watch").field("status", &self.status).finish_non_exhaustive()
    }
}

/// The state of a watch across connections.
struct Watcher {
    status: WatchStatus,
    client: Client,
    options: WatchOptions,
    events: Option<Box<Events>>,
    /// The newest version seen in each partition, used to drop duplicates. Events are repeated
    /// after a reconnect, even events from before a token if their partition was unavailable.
    last_versions: HashMap<u32, u64>,
    /// The anchor of the last event since the last token.
    anchor: Option<Arc<str>>,
    /// Whether any node has responded yet. Once one has, an outage does not end the watch.
    has_connected: bool,
    /// Whether to retry until a node has checked the token in all partitions.
    needs_checked_token: bool,
    backoff: Backoff,
    avoided: Vec<Arc<str>>,
    /// The remainder of the listing that follows a restart.
    listing: Option<Scan>,
    listed: std::vec::IntoIter<ListedKey>,
}

/// The result of opening a watch.
enum Opened {
    Events(Box<Events>),
    /// Some events are no longer available. `token` resumes from the current time.
    TooOld {
        token: String,
        rolled_back: bool,
    },
}

impl Client {
    /// Watches keys. Each key's events arrive in order and exactly once, even when nodes fail or
    /// join. An error ends the stream: a node rejected the watch permanently, no node responded at
    /// the start, or another cluster has taken over the addresses.
    pub fn watch(
        &self,
        options: WatchOptions,
    ) -> impl Stream<Item = Result<Watched, ClientError>> + Send + use<> {
        self.watch_with_status(options)
    }

    /// Like [`Client::watch`], with a [status](Watch::status). A watch waits silently through any
    /// outage, so a cache needs the status to bound its staleness.
    #[must_use]
    pub fn watch_with_status(&self, options: WatchOptions) -> Watch {
        let watcher = Watcher::new(self, options);
        let status = watcher.status.clone();
        Watch { items: watcher.into_stream().boxed(), anchor: None, status }
    }

    /// Returns whether the cluster has lost writes from before a resume token, as it does when it
    /// is restored from disk snapshots. The token must come from a watch of `prefix`.
    ///
    /// # Errors
    /// A node rejected the token, no node responded, or a partition that may have lost writes is
    /// unavailable.
    pub async fn is_rolled_back(&self, prefix: Bytes, token: &str) -> Result<bool, ClientError> {
        let options = WatchOptions { prefix, from: Some(token.to_owned()), ..Default::default() };
        let mut watcher = Watcher::new(self, options);
        watcher.needs_checked_token = true;
        let opened = watcher.connect().await?;
        Ok(matches!(opened, Opened::TooOld { rolled_back: true, .. }))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.status.set_connected(false);
    }
}

impl Watcher {
    fn new(client: &Client, options: WatchOptions) -> Self {
        Self {
            status: WatchStatus::new(),
            client: client.clone(),
            options,
            events: None,
            last_versions: HashMap::new(),
            anchor: None,
            has_connected: false,
            needs_checked_token: false,
            backoff: Backoff::new(client.shared.options.backoff_min, BACKOFF_MAX),
            avoided: Vec::new(),
            listing: None,
            listed: Vec::new().into_iter(),
        }
    }

    fn into_stream(self) -> impl Stream<Item = Result<Anchored, ClientError>> + Send + use<> {
        stream::unfold(Some(self), async |watcher| {
            let mut watcher = watcher?;
            match watcher.next().await {
                Ok(watched) => Some((Ok((watched, watcher.anchor.clone())), Some(watcher))),
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    /// Tries nodes until one responds.
    async fn connect(&mut self) -> Result<Opened, ClientError> {
        let started = Instant::now();
        loop {
            let last = match self.open().await? {
                Ok(opened) => {
                    self.has_connected = true;
                    return Ok(opened);
                }
                Err(last) => last,
            };
            let waited = started.elapsed();
            if !self.has_connected && waited >= self.client.deadline {
                return Err(ClientError::Unreachable { waited, last });
            }
            self.wait().await;
        }
    }

    async fn next(&mut self) -> Result<Watched, ClientError> {
        loop {
            if let Some(listed) = self.listed.next() {
                return Ok(Watched::Listed(listed));
            }

            if let Some(listing) = &mut self.listing {
                match self.client.next_page(listing).await {
                    Ok(Some(keys)) => {
                        self.status.note_listing();
                        self.listed = keys.into_iter();
                    }
                    Ok(None) => self.listing = None,
                    Err(ClientError::Problem(problem)) if problem.code == ProblemCode::Conflict => {
                        return Err(ClientError::Problem(problem));
                    }
                    // An outage may outlast the deadline of one call, so keep retrying.
                    Err(_) => self.wait().await,
                }
                continue;
            }

            let Some(events) = &mut self.events else {
                match self.connect().await? {
                    Opened::Events(events) => {
                        self.events = Some(events);
                        self.avoided.clear();
                        self.status.set_connected(true);
                    }
                    Opened::TooOld { token, .. } => {
                        self.restart(token);
                        return Ok(Watched::Restarted);
                    }
                }
                continue;
            };

            match events.next().await {
                Some(event) => {
                    self.backoff.reset();
                    if let Some(watched) = self.decode(&event) {
                        return Ok(watched);
                    }
                }
                None => {
                    // The node has failed or is partitioned, so try the other nodes first.
                    self.avoided.extend(self.events.take().map(|events| events.authority));
                    self.status.set_connected(false);
                    self.wait().await;
                }
            }
        }
    }

    /// Starts over: lists the keys, then resumes the stream from `token`.
    fn restart(&mut self, token: String) {
        self.status.restart();
        self.last_versions.clear();
        self.anchor = None;
        self.options.from = Some(token);
        let prefix = self.options.prefix.clone();
        self.listing = Some(Scan::prefix(prefix).keys_only(!self.options.values));
    }

    async fn wait(&mut self) {
        sleep(self.backoff.next_delay()).await;
    }

    fn decode(&mut self, event: &Event) -> Option<Watched> {
        let kind = EventKind::parse(&event.name)?;
        if kind == EventKind::Progress {
            return self.handle_progress(&event.data).map(Watched::Token);
        }
        let change: KeyChange = serde_json::from_str(&event.data).ok()?;
        let KeyChange { key, key_b64, partition, version, value, value_b64, anchor } = change;
        let last = self.last_versions.entry(partition).or_default();
        if version <= *last {
            return None;
        }
        *last = version;
        self.anchor = anchor.map(Arc::from);
        let key = bytes_of(key, key_b64)?;
        Some(match kind {
            EventKind::Put => Watched::Put { key, version, value: bytes_of(value, value_b64) },
            EventKind::Touch => Watched::Touched { key },
            EventKind::ReadOnly => Watched::ReadOnly { partition, version },
            EventKind::Delete | EventKind::Expire | EventKind::Progress => {
                Watched::Removed { key, version, has_expired: kind == EventKind::Expire }
            }
        })
    }

    /// Handles a `progress` event. Returns its token, if it has one.
    fn handle_progress(&mut self, data: &str) -> Option<String> {
        let events = self.events.as_mut()?;
        let now = Instant::now();
        if let Ok(freshness) = serde_json::from_str::<Freshness>(data) {
            self.status.update(events.clock.sent_at(freshness.elapsed_ms, now), freshness);
        }
        let Progress { token } = serde_json::from_str(data).ok()?;
        self.anchor = None;
        self.options.from = Some(token.clone());
        Some(token)
    }

    /// Builds the request that opens the stream at the current position.
    fn open_call(&self) -> Result<Call, ClientError> {
        let mut path = format!("{WATCH_PATH}?prefix_b64={}", encode_key64(&self.options.prefix));
        if self.options.values {
            path.push_str("&values=true");
        }
        if self.options.all {
            path.push_str("&all=true");
        }

        let from =
            self.options.from.as_ref().map(|token| with_anchor(token, self.anchor.as_deref()));
        Ok(Call {
            method: Method::POST,
            uri: uri(&path)?,
            headers: HeaderMap::new(),
            body: from.unwrap_or_default().into(),
            effect: Effect::Read,
            target: Target::Any,
            learns_leader: false,
            avoided: Vec::new(),
        })
    }

    /// Tries one node. The inner error is the reason to try another node.
    async fn open(&mut self) -> Result<Result<Opened, String>, ClientError> {
        let call = self.open_call()?;

        let routes = self.client.routes();
        let now = Instant::now();
        let Some(Choice { pool, .. }) =
            self.client.choose(&call, routes.as_deref(), &self.avoided, now)?
        else {
            self.avoided.clear();
            return Ok(Err("no node responds".to_owned()));
        };
        self.avoided.push(Arc::clone(&pool.authority));
        pool.activity.record_call(now);

        let clock = StreamClock::new(now);
        let send = async {
            let mut connection = pool.dial_unmonitored().await?;
            let mut request = Request::new(Full::new(call.body));
            *request.method_mut() = call.method;
            *request.uri_mut() = call.uri;
            pool.add_headers(request.headers_mut());
            self.client.add_handle_headers(request.headers_mut());
            request.headers_mut().insert(KV_PARTIAL_RESUME, HeaderValue::from_static("true"));
            request.headers_mut().insert(KV_PROGRESS_INTERVAL_MS, PROGRESS_INTERVAL_MS);

            let response = connection.send_request(request).await;
            Ok::<_, String>((response.map_err(|error| error.to_string())?, connection))
        };

        // If the first node hangs, another endpoint must still get a chance.
        let is_first = self.avoided.len() == 1 && self.client.endpoints().len() > 1;
        let limit = self.client.deadline / if is_first { 2 } else { 1 };
        let (response, connection) = match timeout(limit, send).await {
            Ok(Ok(result)) => result,
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(_) => return Ok(Err("request timed out".to_owned())),
        };
        pool.activity.record_progress(Instant::now());

        let (head, body) = response.into_parts();
        if matches!(head.status, StatusCode::OK | StatusCode::GONE) {
            // Pin the cluster but not its history: after a recovery, the watch restarts with a
            // listing.
            let cluster =
                ClusterPin::of_response(&head.headers).map(|it| ClusterPin::new(it.cluster, None));
            self.client.pinned = self.client.pinned.or(cluster);
        }

        if self.needs_checked_token && head.headers.contains_key(KV_TOKEN_UNCHECKED) {
            return Ok(Err("cannot check the resume token: a partition is unavailable".to_owned()));
        }

        if head.status == StatusCode::OK {
            return Ok(Ok(Opened::Events(Box::new(Events {
                body,
                buffer: BytesMut::new(),
                authority: Arc::clone(&pool.authority),
                clock,
                _connection: connection,
            }))));
        }

        let body = Limited::new(body, REJECTION_BYTES_MAX).collect();
        let problem = match timeout(self.client.deadline, body).await {
            Ok(Ok(body)) => serde_json::from_slice::<Problem>(&body.to_bytes()).ok(),
            Ok(Err(_)) | Err(_) => None,
        };
        match problem {
            Some(Problem {
                code: ProblemCode::TokenTooOld,
                token: Some(token),
                rolled_back,
                ..
            }) => Ok(Ok(Opened::TooOld { token, rolled_back })),
            Some(problem) if problem.retry == Retry::Safe => Ok(Err(problem.detail)),
            Some(problem) => Err(ClientError::Problem(Box::new(problem))),
            None => Ok(Err(format!("{}: {}", pool.authority, head.status))),
        }
    }
}

/// A stream of server-sent events.
struct Events {
    body: Incoming,
    buffer: BytesMut,
    authority: Arc<str>,
    clock: StreamClock,
    /// Keeps the connection open until this value is dropped.
    _connection: Sender,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Event {
    name: String,
    data: String,
}

impl Events {
    /// Returns the next event, or `None` if the response has ended, failed, stalled or exceeded the
    /// event size limit.
    async fn next(&mut self) -> Option<Event> {
        let mut from = 0;
        loop {
            if let Some(event) = take_event(&mut self.buffer, from) {
                return Some(event);
            }
            from = self.buffer.len().saturating_sub(1);
            if self.buffer.len() > EVENT_BYTES_MAX {
                return None;
            }
            let frame = timeout(SILENCE_MAX, pin!(self.body.frame())).await.ok()??.ok()?;
            if let Ok(data) = frame.into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }
}

/// Removes the first complete event from the buffer. The search for its end starts at `from`.
fn take_event(buffer: &mut BytesMut, from: usize) -> Option<Event> {
    const END: &[u8] = b"\n\n";
    let length = from + buffer[from..].windows(END.len()).position(|end| end == END)? + END.len();
    let text = buffer.split_to(length);
    let mut event = Event::default();
    for line in String::from_utf8_lossy(&text).lines() {
        if let Some(name) = line.strip_prefix("event: ") {
            event.name = name.to_owned();
        } else if let Some(data) = line.strip_prefix("data: ") {
            event.data.push_str(data);
        }
    }
    Some(event)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_parsed_only_when_it_is_complete() {
        let mut buffer = BytesMut::from("id: t\nevent: progress\ndata: {}\n\nevent: put\nda");
        let event = take_event(&mut buffer, 0);
        assert_eq!(event, Some(Event { name: "progress".into(), data: "{}".into() }));
        assert_eq!(take_event(&mut buffer, 0), None);
        buffer.extend_from_slice(b"ta: 1\n\n");
        assert_eq!(
            take_event(&mut buffer, 12),
            Some(Event { name: "put".into(), data: "1".into() })
        );
        assert!(buffer.is_empty());
    }
}
