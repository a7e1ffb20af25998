//! The `KV-Stamp` header of writes, and the `KV-Timeline` header from which clients compute it.
//!
//! The leader judges a stamp. Below feature level 19, both headers are left out.

use axum::response::Response;
use http::HeaderMap;
use kvapi::stamp::{self as wire, KV_STAMP, KV_TIMELINE, STAMP_UNKNOWN};
use kvapi::{Problem, ProblemCode};
use kvcore::Level;
use kvcore::partition::IdempotencyKey;
use kvcore::stamp::{Stamp, TimelineTag, TimelineTime};

use super::app::App;
use crate::frontend::rejection::{ApiError, reject};

/// A write's `KV-Stamp` header.
#[derive(Clone, Copy, Debug)]
pub enum StampHeader {
    Absent,
    /// The client does not know the time yet.
    Unknown,
    Stamp(Stamp),
}

impl StampHeader {
    pub fn parse(app: &App, headers: &HeaderMap) -> Result<Self, ApiError> {
        let mut values = headers.get_all(KV_STAMP).iter();
        let Some(value) = values.next().filter(|_| checks_stamps(app)) else {
            return Ok(Self::Absent);
        };
        let is_single = values.next().is_none();
        if is_single && value == STAMP_UNKNOWN {
            return Ok(Self::Unknown);
        }

        let Some(stamp) = wire::Stamp::parse(value).filter(|_| is_single) else {
            let detail = "`KV-Stamp` must be `TIMELINE.TIME_MS.LIFETIME_MS` or `unknown`";
            return Err(reject(ProblemCode::MalformedRequest, detail));
        };
        let wire::TimelineTime { timeline, time_ms } = stamp.first_attempt;
        let first_attempt = TimelineTime { timeline: TimelineTag(timeline), time_ms };
        Ok(Self::Stamp(Stamp { first_attempt, lifetime_ms: stamp.lifetime_ms }))
    }

    /// Returns the stamp, which lasts no longer than the write's idempotency window. Call this after the
    /// body has been received, so that a rejection leaves the connection usable.
    pub fn require(self, key: Option<&IdempotencyKey>) -> Result<Option<Stamp>, ApiError> {
        match self {
            Self::Absent => Ok(None),
            Self::Unknown => Err(Problem::stamp_required().into()),
            Self::Stamp(stamp) => {
                let window_ms = key.and_then(|key| u32::try_from(key.window_ms).ok());
                let lifetime_ms = stamp.lifetime_ms.min(window_ms.unwrap_or(u32::MAX));
                Ok(Some(Stamp { lifetime_ms, ..stamp }))
            }
        }
    }
}

/// Returns whether the response to this request reports the time. A read can ask for it with any stamp.
pub fn wants_time(headers: &HeaderMap) -> bool {
    headers.contains_key(KV_STAMP)
}

/// Adds `KV-Timeline` to a response, if the node knows the time.
pub fn add_time(app: &App, response: &mut Response) {
    if let Some(TimelineTime { timeline, time_ms }) = app.service().timeline_time()
        && checks_stamps(app)
    {
        let time = wire::TimelineTime { timeline: timeline.0, time_ms };
        response.headers_mut().insert(KV_TIMELINE, time.header());
    }
}

fn checks_stamps(app: &App) -> bool {
    app.service().views().with(|view| view.is_some_and(|it| it.state.level >= Level::WRITE_STAMPS))
}
