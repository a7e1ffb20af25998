//! `GET /v1/watch`: streams key changes as server-sent events.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use http::Extensions;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use kvapi::schemas::Base64;
use kvapi::watch::{
    CONTENT_TYPE_EVENTS, EventKind, Freshness, KV_PARTIAL_RESUME, KV_PROGRESS_INTERVAL_MS,
    KV_TOKEN_UNCHECKED, KeyChange, WATCH_PATH,
};
use kvapi::{Problem, ProblemCode};
use kvcore::Overload;
use kvcore::Time;
use kvcore::partition::Change;
use serde::{Deserialize, Serialize};
use tokio::sync::watch::Receiver;
use tokio::time::{Sleep, sleep};
use utoipa::{IntoParams, ToSchema};

use super::scan::parse_key;
use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, body_rejection, malformed, overloaded};
use crate::http::server::app::App;
use crate::http::server::body::read;
use crate::http::server::extract::{Deadline, Params};
use crate::http::server::values::text_or_base64;
use crate::http::server::watchdog::OpenRequest;
use crate::observability::clients::trace;
use crate::runtime::clock;
use crate::runtime::memory::Permit;
use crate::watch::{
    FrameWindow, Item, Notification, PROGRESS_INTERVALS, Position, Progress, Subscription,
    Unavailable, ValueField, WatchError, WatchHandle, encode_anchor,
};

/// Maximum size of a resume token in a request body. A token for 4096 partitions takes at most
/// about 50 KiB.
const TOKEN_BYTES_MAX: usize = 64 << 10;
/// A server-sent events comment, which clients ignore.
const COMMENT: &[u8] = b":\n\n";
/// The header in which browsers send the resume token when they reconnect.
const LAST_EVENT_ID: &str = "last-event-id";

/// Parameters of a watch.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WatchParams {
    /// Only keys with this prefix.
    #[param(max_length = 4096)]
    prefix: Option<String>,
    /// The prefix in base64.
    #[param(value_type = Option<Base64>, inline)]
    prefix_b64: Option<String>,
    /// Resume token. Without it, the watch starts now. With `POST`, send the token as the body
    /// instead.
    from: Option<String>,
    /// Include the value in `put` events, if it is still the key's current value.
    #[serde(default)]
    values: bool,
    /// Also send `touch` events, when a key's TTL changes, and `read-only` events, when a partition
    /// stops accepting writes.
    #[serde(default)]
    all: bool,
}

/// The headers of a watch, for the OpenAPI description.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "the handlers read the header map")]
struct WatchHeaders {
    /// The client skips repeated events even after a `progress` event, and does not take 200 as
    /// proof that no writes were lost. Some requests resume beside an unavailable partition only
    /// with this header.
    #[param(rename = "KV-Partial-Resume")]
    partial_resume: Option<bool>,
    /// The longest time between two `progress` events, in milliseconds. The additional events have
    /// no token.
    #[param(rename = "KV-Progress-Interval-Ms", minimum = 250, maximum = 10000, default = 10000)]
    progress_interval_ms: Option<u32>,
}

/// One server-sent event.
#[derive(ToSchema)]
#[expect(dead_code, reason = "used only for the OpenAPI description")]
struct WatchEvent {
    event: EventKind,
    /// For `progress`: the resume token.
    id: Option<String>,
    /// The fields of `Progress` and `Freshness` for `progress` events, otherwise a `KeyChange`.
    #[schema(content_media_type = "application/json")]
    data: String,
}

/// Watch keys for changes.
///
/// The response is a stream of server-sent events. `put`, `delete` and `expire` events are ordered per key. `progress`
/// events carry a resume token, and the first event is always `progress`. Pass a resume token to any node to continue
/// after the events that preceded it. If the token has expired, the response is 410 with a new resume token in `token`:
/// list the keys, then watch from the new token. `progress` events also say how fresh the stream is. A node that is cut
/// off from the leaders ends its streams and responds with 503.
#[utoipa::path(
    get,
    path = WATCH_PATH,
    params(WatchParams, WatchHeaders),
    responses((status = 200, description = "Events", content_type = CONTENT_TYPE_EVENTS, body = WatchEvent))
)]
pub async fn watch(
    State(app): State<Arc<App>>,
    Deadline(deadline): Deadline,
    headers: HeaderMap,
    caller: Caller,
    extensions: Extensions,
    Params(params): Params<WatchParams>,
) -> Result<Response, ApiError> {
    // A reconnecting browser repeats its original URL, so the header takes precedence over `from`.
    let in_header = headers.get(LAST_EVENT_ID).and_then(|token| token.to_str().ok());
    let token = in_header.map(str::to_owned).or_else(|| params.from.clone());
    let mut interest = parse_interest(&params, &headers, &caller)?;
    interest.needs_full_resume = !accepts_partial_resume(&headers)? && has_anchor(token.as_deref());
    let watch_request = WatchRequest { interest, token, values: params.values };
    start_watch(app, deadline, caller, watch_request, &extensions).await
}

/// Watch keys, with the resume token in the body. Use this if the token is too long for a proxy's URL limit.
#[utoipa::path(
    post,
    path = WATCH_PATH,
    params(WatchParams, WatchHeaders),
    request_body(content = Option<String>, content_type = "text/plain"),
    responses((status = 200, description = "Events", content_type = CONTENT_TYPE_EVENTS, body = WatchEvent))
)]
pub async fn watch_from(
    State(app): State<Arc<App>>,
    Deadline(deadline): Deadline,
    caller: Caller,
    Params(params): Params<WatchParams>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, mut body) = request.into_parts();
    if params.from.is_some() {
        let detail = "`POST` takes the resume token in the body: omit `from`, or use `GET`";
        return Err(malformed(detail));
    }
    let mut interest = parse_interest(&params, &head.headers, &caller)?;
    let buffered = read(&app, &head, &mut body, TOKEN_BYTES_MAX).await.map_err(body_rejection)?;
    let token = std::str::from_utf8(&buffered.bytes).map_err(|_| invalid_token())?;
    let token = Some(token.trim().to_owned()).filter(|token| !token.is_empty());
    // Clients of version 0.2.0 use such a request to check for a rollback, and treat 200 as proof
    // that there was none.
    let may_be_check = token.is_some() && !params.values && !params.all;
    interest.needs_full_resume =
        !accepts_partial_resume(&head.headers)? && (may_be_check || has_anchor(token.as_deref()));
    let watch_request = WatchRequest { interest, token, values: params.values };
    start_watch(app, deadline, caller, watch_request, &head.extensions).await
}

/// Parses what to watch, and checks that the caller may read the prefix.
fn parse_interest(
    params: &WatchParams,
    headers: &HeaderMap,
    caller: &Caller,
) -> Result<Subscription, ApiError> {
    let prefix = parse_key(params.prefix.clone(), params.prefix_b64.clone(), "prefix")?;
    let prefix = prefix.unwrap_or_default();
    caller.require(Permission::Read(&prefix))?;
    trace::update(|trace| trace.key = Some(prefix.clone()));

    let progress_interval =
        headers.get(KV_PROGRESS_INTERVAL_MS).map(progress_interval).transpose()?;
    Ok(Subscription {
        prefix,
        all: params.all,
        needs_full_resume: false,
        progress_interval,
        bypasses_closure: super::bypass::is_requested(caller, headers),
    })
}

fn progress_interval(value: &HeaderValue) -> Result<Duration, ApiError> {
    let interval =
        value.to_str().ok().and_then(|text| text.parse().ok()).map(Duration::from_millis);
    interval.filter(|interval| PROGRESS_INTERVALS.contains(interval)).ok_or_else(|| {
        let min = PROGRESS_INTERVALS.start().as_millis();
        let max = PROGRESS_INTERVALS.end().as_millis();
        let detail = format!("`KV-Progress-Interval-Ms` must be a number from {min} to {max}");
        malformed(detail)
    })
}

fn accepts_partial_resume(headers: &HeaderMap) -> Result<bool, ApiError> {
    let Some(value) = headers.get(KV_PARTIAL_RESUME) else { return Ok(false) };
    let detail = "`KV-Partial-Resume` must be `true` or `false`";
    let parsed = value.to_str().ok().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| malformed(detail))
}

/// Returns whether a resume token includes an anchor. A client that sends an anchor skips the
/// events that it has seen since the token. Clients of version 0.2.0 do so only until the first
/// `progress` event.
fn has_anchor(token: Option<&str>) -> bool {
    token.is_some_and(|token| token.contains('.'))
}

/// A parsed watch request.
struct WatchRequest {
    interest: Subscription,
    token: Option<String>,
    values: bool,
}

async fn start_watch(
    app: Arc<App>,
    deadline: Instant,
    caller: Caller,
    WatchRequest { interest, token, values }: WatchRequest,
    extensions: &Extensions,
) -> Result<Response, ApiError> {
    let from = token.map(|token| Position::decode(&token).ok_or_else(invalid_token)).transpose()?;
    let Some(slot) = app.quotas_of(extensions).watchers.take(1) else {
        return Err(overloaded(Overload::Watches).into());
    };

    let prefix = interest.prefix.clone();
    let interval = interest.progress_interval;
    let started_at = clock::now();
    let watching = app.service().watch(interest, from, deadline).await;
    let watching = watching.map_err(|error| watch_rejection(&app, error))?;

    let stopping = app.stopping();
    let keepalive = Keepalive::new(interval);
    let interval_header =
        interval.map(|interval| [(KV_PROGRESS_INTERVAL_MS, interval.as_millis().to_string())]);
    let open_request = extensions.get::<Arc<OpenRequest>>().cloned();
    let window = watching.window();
    let unchecked_header = watching.has_unchecked_token().then_some([(KV_TOKEN_UNCHECKED, "true")]);

    // Boxed because the stream moves its state for each frame.
    let body = Box::new(EventStream {
        app,
        watching,
        window,
        unfinished: None,
        stopping,
        values,
        keepalive,
        started_at,
        caller,
        prefix,
        _slot: slot,
        _open_request: open_request,
    });

    let events = stream::unfold(body, async |mut body| {
        let frame = body.next().await?;
        let is_allowed = body.caller.is_still_allowed(&body.app, Permission::Read(&body.prefix));
        is_allowed.then_some((Ok::<_, !>(frame), body))
    });

    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE_EVENTS)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        // Without this header, nginx buffers events until its buffer is full.
        (http::HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    Ok((headers, unchecked_header, interval_header, Body::from_stream(events)).into_response())
}

fn invalid_token() -> ApiError {
    malformed("invalid resume token: `from` must be the token of a `progress` event")
}

fn watch_rejection(app: &App, error: WatchError) -> ApiError {
    match error {
        WatchError::Request(error) => app.rejection(error),
        WatchError::CutOff { partition } => {
            let problem = Problem::new(ProblemCode::NoLeader, error.to_string());
            problem.with_partition(partition).with_hint("kvctl status").into()
        }
        WatchError::OtherKeys => malformed(error.to_string()),
        WatchError::TooOld { now, is_rolled_back: rolled_back } => {
            let cause = match rolled_back {
                true => {
                    "the cluster has lost writes from before the resume token, as after a restore from disk snapshots"
                }
                false => "the resume token has expired",
            };
            let detail = format!("{cause}: list the keys, then watch from `token`");
            let problem = Problem::new(ProblemCode::TokenTooOld, detail);
            Problem { token: Some(now), rolled_back, ..problem }.into()
        }
    }
}

/// The timer for keepalive comments. Only a write detects that a client has disconnected.
///
/// The pauses grow with the age of the watch, so a short-lived client holds its connection for no
/// longer than it used it.
struct Keepalive {
    pause: Duration,
    /// The longest silence that the client asked for. Keepalives fill it while a resumed watch
    /// catches up and sends no token.
    interval: Option<Duration>,
    sleep: Pin<Box<Sleep>>,
}

impl Keepalive {
    const PAUSE_INITIAL: Duration = Duration::from_millis(100);
    /// Keepalives stop once the pause exceeds this, because `progress` events are frequent enough
    /// by then.
    const PAUSE_MAX: Duration = Duration::from_secs(5);

    fn new(interval: Option<Duration>) -> Self {
        Self { pause: Self::PAUSE_INITIAL, interval, sleep: Box::pin(sleep(Self::PAUSE_INITIAL)) }
    }

    async fn next(&mut self) {
        if self.pause > Self::PAUSE_MAX && self.interval.is_none() {
            return std::future::pending().await;
        }
        self.sleep.as_mut().await;
        self.pause = (self.pause * 2).min(self.interval.unwrap_or(Duration::MAX));
        self.sleep.as_mut().reset((Instant::now() + self.pause).into());
    }
}

/// The body of a watch response.
struct EventStream {
    app: Arc<App>,
    watching: WatchHandle,
    window: FrameWindow,
    /// The large value that is being sent, and the rest of its event.
    unfinished: Option<(ValueField, Vec<u8>)>,
    stopping: Receiver<bool>,
    values: bool,
    keepalive: Keepalive,
    started_at: Time,
    caller: Caller,
    prefix: Bytes,
    _slot: Permit,
    /// Keeps the request counted as open until the stream ends.
    _open_request: Option<Arc<OpenRequest>>,
}

impl EventStream {
    /// Returns the next frame, or `None` if the node is stopping or the client must resume.
    async fn next(&mut self) -> Option<Bytes> {
        self.window.ready().await;
        if let Some((mut value, tail)) = self.unfinished.take() {
            if value.is_complete() {
                return Some(self.window.send(tail));
            }

            // Clients discard an incomplete event, and receive it again when they resume.
            let chunk = self.watching.next_chunk(&mut value).await.ok()?;
            let frame = self.window.send_chunks(chunk, std::iter::from_fn(|| value.next_cached()));
            self.unfinished = Some((value, tail));
            return Some(frame);
        }

        loop {
            let notice = tokio::select! {
                biased;
                _ = self.stopping.wait_for(|is_stopping| *is_stopping) => return None,
                notice = self.watching.next() => notice?,
                () = self.keepalive.next() => return Some(Bytes::from_static(COMMENT)),
            };

            match notice {
                Notification::Progress(progress) => {
                    let event = progress_event(&progress, true, self.started_at);
                    return Some(self.window.send(event));
                }
                Notification::Freshness(progress) => {
                    let event = progress_event(&progress, false, self.started_at);
                    return Some(self.window.send(event));
                }
                Notification::Event(item) => match self.begin_event(&item).await {
                    Ok(frame) => return Some(self.window.send(frame)),
                    Err(Unavailable) => self.watching.postpone(&item),
                },
            }
        }
    }

    /// Returns the first frame of an event, which is the whole event unless its value is large.
    async fn begin_event(&mut self, item: &Item) -> Result<Vec<u8>, Unavailable> {
        let (head, tail) = around_value(item);
        if !self.values || item.event.change != Change::Put {
            return Ok([head, tail].concat());
        }
        let mut value = self.watching.value(item);
        let chunk = self.watching.next_chunk(&mut value).await?;
        if value.is_complete() {
            return Ok([&head[..], &chunk[..], &tail[..]].concat());
        }
        self.unfinished = Some((value, tail));
        Ok([&head[..], &chunk[..]].concat())
    }
}

/// Formats a `progress` event. Its ages are relative to the current time.
fn progress_event(
    Progress { token, freshness }: &Progress,
    has_token: bool,
    started_at: Time,
) -> Vec<u8> {
    #[derive(Serialize)]
    struct Data<'a> {
        #[serde(skip_serializing_if = "Option::is_none")]
        token: Option<&'a str>,
        #[serde(flatten)]
        freshness: Freshness,
    }
    let now = clock::now();
    let millis_since = |time| u64::try_from(now.since(time).as_millis()).unwrap_or(u64::MAX);
    let mut fields = Freshness::default();
    fields.age_ms = freshness.confirmed_at.map(|time| millis_since(time).saturating_add(1));
    fields.elapsed_ms = millis_since(started_at);
    fields.behind = freshness.behind.iter().map(|partition| partition.get()).collect();
    fields.unavailable = freshness.unavailable.iter().map(|partition| partition.get()).collect();
    let token = has_token.then_some(token.as_str());
    let kind = EventKind::Progress.as_str();
    let data = json(&Data { token, freshness: fields });
    let id = token.map(|token| format!("id: {token}\n")).unwrap_or_default();
    [&id, "event: ", kind, "\ndata: ", &data, "\n\n"].concat().into_bytes()
}

/// Formats the parts of an event that precede and follow its value field.
fn around_value(Item { partition, event, anchor, source: _ }: &Item) -> (Vec<u8>, Vec<u8>) {
    let kind = match event.change {
        Change::Put => EventKind::Put,
        Change::Deleted => EventKind::Delete,
        Change::Expired => EventKind::Expire,
        Change::Touched => EventKind::Touch,
        Change::ReadOnly => EventKind::ReadOnly,
    };
    let (key, key_b64) = text_or_base64(&event.key);
    let number = partition.get();
    let version = event.version.get();
    let data =
        json(&KeyChange { key, key_b64, partition: number, version, ..KeyChange::default() });
    let fields = data.strip_suffix('}').expect("a struct is a JSON object");
    let head = format!("event: {}\ndata: {fields}", kind.as_str());
    let tail = match anchor {
        Some(anchor) => format!(",\"anchor\":\"{}\"}}\n\n", encode_anchor(*partition, *anchor)),
        None => "}\n\n".to_owned(),
    };
    (head.into_bytes(), tail.into_bytes())
}

fn json(data: &impl Serialize) -> String {
    serde_json::to_string(data).expect("an event has only strings and numbers")
}
