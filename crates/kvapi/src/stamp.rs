//! Write stamps on the wire, and the problems that reject them. Since feature level 19.
//!
//! A node reports the time on the cluster's timeline as `TIMELINE.TIME_MS`. A client advances that time
//! with its monotonic clock, and sends `TIMELINE.TIME_MS.LIFETIME_MS` with every attempt of a write.
//! `TIMELINE` is eight hexadecimal digits, and the other fields are decimal.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::problem::{Outcome, Problem, ProblemCode, Retry};

/// The [`TimelineTime`], in the responses to requests with [`KV_STAMP`], including reads.
pub const KV_TIMELINE: HeaderName = HeaderName::from_static("kv-timeline");
/// The [`Stamp`] of a write, or [`STAMP_UNKNOWN`].
pub const KV_STAMP: HeaderName = HeaderName::from_static("kv-stamp");
/// Stands for the stamp while a client does not know the time. A cluster that checks stamps rejects the
/// write and reports the time. Any other cluster executes the write.
pub const STAMP_UNKNOWN: HeaderValue = HeaderValue::from_static("unknown");
/// The `type` of the problems that reject a stamp. [`ProblemCode`] cannot grow.
pub const STAMP_REJECTED_TYPE: &str = "urn:ringkv:problem:stamp-rejected";

/// A reading of the cluster's monotonic time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineTime {
    /// Changes when all nodes have restarted. Times on different timelines cannot be compared.
    pub timeline: u32,
    /// Milliseconds on that timeline.
    pub time_ms: u64,
}

/// The period in which a write may take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// When the client first sent the write.
    pub first_attempt: TimelineTime,
    /// The length of the period, in milliseconds.
    pub lifetime_ms: u32,
}

impl TimelineTime {
    /// Returns the time in a response, if it has a valid one.
    #[must_use]
    pub fn of_response(headers: &HeaderMap) -> Option<Self> {
        Self::parse(headers.get(KV_TIMELINE)?.to_str().ok()?)
    }

    /// Returns the value of [`KV_TIMELINE`].
    #[must_use]
    pub fn header(self) -> HeaderValue {
        header(format!("{:08x}.{}", self.timeline, self.time_ms))
    }

    fn parse(text: &str) -> Option<Self> {
        let (timeline, time_ms) = text.split_once('.')?;
        let timeline = unsigned(timeline, 16).filter(|_| timeline.len() == 8)?;
        Some(Self { timeline: timeline.try_into().ok()?, time_ms: unsigned(time_ms, 10)? })
    }
}

impl Stamp {
    /// Parses a value of [`KV_STAMP`].
    #[must_use]
    pub fn parse(value: &HeaderValue) -> Option<Self> {
        let (time, lifetime_ms) = value.to_str().ok()?.rsplit_once('.')?;
        let lifetime_ms = unsigned(lifetime_ms, 10)?.try_into().ok()?;
        Some(Self { first_attempt: TimelineTime::parse(time)?, lifetime_ms })
    }

    /// Returns the value of [`KV_STAMP`].
    #[must_use]
    pub fn header(self) -> HeaderValue {
        let TimelineTime { timeline, time_ms } = self.first_attempt;
        header(format!("{timeline:08x}.{time_ms}.{}", self.lifetime_ms))
    }
}

impl Problem {
    /// Creates the problem for [`STAMP_UNKNOWN`].
    #[must_use]
    pub fn stamp_required() -> Self {
        let detail = "the write has no stamp yet: repeat it with the time from `KV-Timeline`, \
                      which a node reports shortly after its start";
        let problem = Self::new(ProblemCode::RequestTimeout, detail);
        problem.about_stamp(StatusCode::PRECONDITION_REQUIRED)
    }

    /// Creates the problem for the stamp of a write without an idempotency key, which has no other
    /// attempt.
    #[must_use]
    pub fn stamp_expired() -> Self {
        let detail = "the write's stamp has expired, or the cluster was restarted or replaced";
        let problem = Self::new(ProblemCode::RequestTimeout, detail);
        problem.about_stamp(StatusCode::SERVICE_UNAVAILABLE)
    }

    /// Creates the problem for the stamp of a write with an idempotency key. Only the client knows
    /// whether the write had an earlier attempt, so the outcome is unknown.
    #[must_use]
    pub fn stamp_of_retry_expired(is_renewable: bool) -> Self {
        let (retry, detail) = match is_renewable {
            true => (
                Retry::SameIdempotencyKey,
                "the cluster has restarted since the write's first attempt",
            ),
            false => (
                Retry::ReadFirst,
                "the write's idempotency window has ended, or the cluster was restarted or \
                 replaced, so it cannot tell whether an earlier attempt was applied",
            ),
        };
        let problem = Self::new(ProblemCode::OutcomeUnknown, detail);
        problem.with_outcome(Outcome::Unknown, retry).about_stamp(StatusCode::CONFLICT)
    }

    /// Changes the problem of an expired stamp to that of a stamp in the future.
    #[must_use]
    pub fn about_future_stamp(self) -> Self {
        let detail = "the write's stamp is ahead of the cluster's time: take a new reading from \
                      `KV-Timeline`, and advance it with a monotonic clock";
        Self { detail: detail.to_owned(), ..self }
    }

    /// Returns whether the write was rejected because of its stamp. This attempt has had no effect.
    #[must_use]
    pub fn is_stamp_rejected(&self) -> bool {
        self.type_uri == STAMP_REJECTED_TYPE
    }

    fn about_stamp(self, status: StatusCode) -> Self {
        Self {
            type_uri: STAMP_REJECTED_TYPE.to_owned(),
            title: "The write's stamp is not valid".to_owned(),
            status: status.as_u16(),
            ..self
        }
    }
}

/// Parses digits, without the sign that `from_str_radix` accepts.
pub(crate) fn unsigned(text: &str, radix: u32) -> Option<u64> {
    u64::from_str_radix(text, radix).ok().filter(|_| !text.starts_with('+'))
}

fn header(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("digits and dots are legal in headers")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_has_three_unsigned_fields() {
        let parse = |text| Stamp::parse(&HeaderValue::from_static(text));
        let first_attempt = TimelineTime { timeline: 0xab, time_ms: 17 };
        let stamp = Stamp { first_attempt, lifetime_ms: 5000 };
        assert_eq!(stamp.header(), "000000ab.17.5000");
        assert_eq!(parse("000000ab.17.5000"), Some(stamp));

        let invalid = [
            "",
            "ab.17.5000",
            "000000ab.17",
            "000000ab.+17.5",
            "000000ab.1.2.3",
            "000000ab.17.4294967296",
        ];
        for text in invalid {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
