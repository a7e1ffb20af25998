//! `GET /v1/watch`: streams key changes as server-sent events.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use http::Extensions;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use kvapi::schemas::Base64;
use kvapi::watch::{CONTENT_TYPE_EVENTS, EventKind, KeyChange, Progress, WATCH_PATH};
use kvapi::{Problem, ProblemCode};
use kvcore::Level;
use kvcore::partition::{Change, KeyEvent};
use placement::PartitionId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch::Receiver;
use tokio::time::{Sleep, sleep};
use utoipa::{IntoParams, ToSchema};

use super::scan::key_of;
use crate::frontend::auth::{Caller, Need};
use crate::frontend::quotas::Share;
use crate::frontend::rejection::{Refusal, of_body, of_request, refuse};
use crate::http::server::app::App;
use crate::http::server::body::read;
use crate::http::server::extract::{Deadline, Params};
use crate::http::server::values::text_or_base64;
use crate::http::server::watchdog::OpenRequest;
use crate::router::{Consistency, RequestOptions};
use crate::watch::{Interest, Notice, Position, WatchError, Watching, encode_anchor};

/// Longest token in a body: one of 4096 partitions has some 50 KiB at the most.
const TOKEN_BYTES_MAX: usize = 64 << 10;
/// What readers skip.
const COMMENT: &[u8] = b":\n\n";
/// The header in which browsers send the token again.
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
    /// Resume token. Without it, the watch starts now. With `POST`, send the token as the body instead.
    from: Option<String>,
    /// Include the value in `put` events, if it is still the key's current value.
    #[serde(default)]
    values: bool,
    /// Also send `touch` events, when a key's TTL changes, and `read-only` events, when a partition stops accepting
    /// writes.
    #[serde(default)]
    all: bool,
}

/// One server-sent event.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it stands in the description of the API alone")]
struct WatchEvent {
    event: EventKind,
    /// For `progress`: the resume token.
    id: Option<String>,
    /// A `Progress` for `progress` events, otherwise a `KeyChange`.
    #[schema(content_media_type = "application/json")]
    data: String,
}

/// Watch keys for changes.
///
/// The response is a stream of server-sent events. `put`, `delete` and `expire` events are ordered per key. `progress`
/// events carry a resume token, and the first event is always `progress`. Pass a resume token to any node to continue
/// after the events that preceded it. If the token has expired, the response is 410 with a new resume token in `token`:
/// list the keys, then watch from the new token.
#[utoipa::path(
    get,
    path = WATCH_PATH,
    params(WatchParams),
    responses((status = 200, description = "Events", content_type = CONTENT_TYPE_EVENTS, body = WatchEvent))
)]
pub async fn watch(
    State(app): State<Arc<App>>,
    Deadline(deadline): Deadline,
    headers: HeaderMap,
    caller: Caller,
    extensions: Extensions,
    Params(params): Params<WatchParams>,
) -> Result<Response, Refusal> {
    // Browsers that connect again repeat the path that they were given first.
    let in_header = headers.get(LAST_EVENT_ID).and_then(|token| token.to_str().ok());
    let token = in_header.map(str::to_owned).or_else(|| params.from.clone());
    let interest = interest_of(&params, &caller)?;
    let wanted = Wanted { interest, token, values: params.values };
    begin(app, deadline, caller, wanted, &extensions).await
}

/// Watch keys, with the resume token in the body. Use this if the token is too long for a proxy's URL limit.
#[utoipa::path(
    post,
    path = WATCH_PATH,
    params(WatchParams),
    request_body(content = Option<String>, content_type = "text/plain"),
    responses((status = 200, description = "Events", content_type = CONTENT_TYPE_EVENTS, body = WatchEvent))
)]
pub async fn watch_from(
    State(app): State<Arc<App>>,
    Deadline(deadline): Deadline,
    caller: Caller,
    extensions: Extensions,
    Params(params): Params<WatchParams>,
    mut body: Body,
) -> Result<Response, Refusal> {
    if params.from.is_some() {
        let detail = "`POST` takes the resume token in the body: omit `from`, or use `GET`";
        return Err(refuse(ProblemCode::MalformedRequest, detail));
    }
    let interest = interest_of(&params, &caller)?;
    let quota = &app.quotas_of(&extensions).bodies;
    let whole = read(&mut body, TOKEN_BYTES_MAX, quota, app.limits()).await.map_err(of_body)?;
    let token = std::str::from_utf8(&whole.bytes).map_err(|_| no_token())?;
    let token = Some(token.trim().to_owned()).filter(|token| !token.is_empty());
    let wanted = Wanted { interest, token, values: params.values };
    begin(app, deadline, caller, wanted, &extensions).await
}

/// What is to be watched, by somebody who may read it.
fn interest_of(params: &WatchParams, caller: &Caller) -> Result<Interest, Refusal> {
    let prefix = key_of(params.prefix.clone(), params.prefix_b64.clone(), "prefix")?;
    let prefix = prefix.unwrap_or_default();
    caller.require(Need::Read(&prefix))?;
    Ok(Interest { prefix, all: params.all })
}

/// What somebody wants to watch.
struct Wanted {
    interest: Interest,
    token: Option<String>,
    values: bool,
}

async fn begin(
    app: Arc<App>,
    deadline: Instant,
    caller: Caller,
    Wanted { interest, token, values }: Wanted,
    extensions: &Extensions,
) -> Result<Response, Refusal> {
    let needed = if interest.all { Level::FIFTH } else { Level::FOURTH };
    app.require_level(needed, "watching for changes")?;
    let from = token.map(|token| Position::decode(&token).ok_or_else(no_token)).transpose()?;
    let Some(place) = app.quotas_of(extensions).watchers.take(1) else {
        return Err(refuse(
            ProblemCode::Overloaded,
            "too many watches are open on this node (watchers_max)",
        ));
    };
    let prefix = interest.prefix.clone();
    let watching = app.service().watch(interest, from, deadline).await;
    let watching = watching.map_err(|error| refusal(&app, error))?;
    let stopping = app.stopping();
    let beat = Beat::new();
    let open = extensions.get::<Arc<OpenRequest>>().cloned();
    let telling = Telling {
        app,
        watching,
        stopping,
        values,
        beat,
        caller,
        prefix,
        _place: place,
        _open: open,
    };
    let events = stream::unfold(telling, async |mut telling| {
        let text = telling.next().await?;
        let may_know = telling.caller.may_still(&telling.app, Need::Read(&telling.prefix));
        may_know.then_some((Ok::<_, Infallible>(text), telling))
    });
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE_EVENTS)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        // Without this, nginx holds events back until its buffer is full.
        (http::HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    Ok((headers, Body::from_stream(events)).into_response())
}

fn no_token() -> Refusal {
    refuse(
        ProblemCode::MalformedRequest,
        "invalid resume token: `from` must be the token of a `progress` event",
    )
}

fn refusal(app: &App, error: WatchError) -> Refusal {
    match error {
        WatchError::Request(error) => of_request(error, app.service().view().as_deref()),
        WatchError::OtherKeys => refuse(ProblemCode::MalformedRequest, error.to_string()),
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

/// Shows that a client has gone, which only a write does. The pauses grow with the time that it has been there, so that
/// one that comes and goes holds its connection no longer than it used it.
struct Beat {
    pause: Duration,
    sleep: Pin<Box<Sleep>>,
}

impl Beat {
    const FIRST: Duration = Duration::from_millis(100);
    /// From then on there are tokens often enough.
    const LAST: Duration = Duration::from_secs(5);

    fn new() -> Self {
        Self { pause: Self::FIRST, sleep: Box::pin(sleep(Self::FIRST)) }
    }

    async fn next(&mut self) {
        if self.pause > Self::LAST {
            return std::future::pending().await;
        }
        self.sleep.as_mut().await;
        self.pause *= 2;
        self.sleep.as_mut().reset((Instant::now() + self.pause).into());
    }
}

/// An answer that goes on.
struct Telling {
    app: Arc<App>,
    watching: Watching,
    stopping: Receiver<bool>,
    values: bool,
    beat: Beat,
    caller: Caller,
    prefix: Bytes,
    _place: Share,
    /// The request is under way as long as its answer goes on.
    _open: Option<Arc<OpenRequest>>,
}

impl Telling {
    /// The next event as text; none once the node is about to stop, or the watcher has to begin anew.
    async fn next(&mut self) -> Option<Bytes> {
        let notice = tokio::select! {
            biased;
            _ = self.stopping.wait_for(|is_stopping| *is_stopping) => return None,
            notice = self.watching.next() => notice?,
            () = self.beat.next() => return Some(Bytes::from_static(COMMENT)),
        };
        match notice {
            Notice::Progress(token) => {
                let text = text(EventKind::Progress, &Progress { token: (*token).to_owned() });
                Some(format!("id: {token}\n{text}").into())
            }
            Notice::Event { partition, event, anchor } => {
                self.about(partition, &event, anchor.map(|it| encode_anchor(partition, it))).await
            }
        }
    }

    async fn about(
        &self,
        partition: PartitionId,
        event: &KeyEvent,
        anchor: Option<String>,
    ) -> Option<Bytes> {
        let kind = match event.change {
            Change::Put => EventKind::Put,
            Change::Deleted => EventKind::Delete,
            Change::Expired => EventKind::Expire,
            Change::Touched => EventKind::Touch,
            Change::ReadOnly => EventKind::ReadOnly,
        };
        let (value, value_b64) = match self.values && kind == EventKind::Put {
            true => self.value_of(event).await?,
            false => (None, None),
        };
        let (key, key_b64) = text_or_base64(&event.key);
        let (partition, version) = (partition.get(), event.version.get());
        let change = KeyChange { key, key_b64, partition, version, value, value_b64, anchor };
        Some(text(kind, &change).into())
    }

    /// The value that a key was given, if it still has it. None if that cannot be told: then the watcher asks again.
    async fn value_of(&self, event: &KeyEvent) -> Option<(Option<String>, Option<String>)> {
        let deadline = Instant::now() + self.app.limits().request_timeout;
        let options = RequestOptions { direct: false, deadline };
        let service = self.app.service();
        let read = service.read(event.key.clone(), Consistency::Linearizable, options).await;
        let record = read.ok()?.value.filter(|record| record.version == event.version);
        Some(record.map_or((None, None), |record| text_or_base64(&record.value)))
    }
}

fn text(kind: EventKind, data: &impl Serialize) -> String {
    let data = serde_json::to_string(data).expect("an event has only strings and numbers");
    format!("event: {}\ndata: {data}\n\n", kind.as_str())
}
