//! Code that all write requests share: TTLs, idempotency keys, and the mapping of results to problems.

use std::str::FromStr;

use http::header::{HeaderMap, HeaderName};
use kvapi::headers::{IDEMPOTENCY_KEY, KV_IDEMPOTENCY_WINDOW};
use kvapi::problem::{Outcome, Problem, Retry};
use kvapi::{ProblemCode, Ttl};
use kvcore::Level;
use kvcore::partition::{Lifetime, Once, OnceRefusal, WriteResult};

use crate::frontend::rejection::{ApiError, refuse};
use crate::http::server::app::App;

/// Default retention of an idempotency key, in seconds.
const WINDOW_SECONDS: u64 = 600;

/// Requires feature level 3, which added TTLs, idempotency keys and batches. Older nodes cannot decode such writes.
pub fn require_writes(app: &App, what: &str) -> Result<(), ApiError> {
    app.require_level(Level::TTL_AND_BATCHES, what)
}

/// Parses the `Idempotency-Key` and `KV-Idempotency-Window` headers. Returns `None` if the request has no idempotency key.
pub fn once_of(app: &App, headers: &HeaderMap) -> Result<Option<Once>, ApiError> {
    let Some(name) = text_of(headers, &IDEMPOTENCY_KEY)? else {
        return match headers.contains_key(KV_IDEMPOTENCY_WINDOW) {
            true => {
                let detail = format!("`{KV_IDEMPOTENCY_WINDOW}` requires an `{IDEMPOTENCY_KEY}`");
                Err(refuse(ProblemCode::MalformedRequest, detail))
            }
            false => Ok(None),
        };
    };
    let window = match text_of(headers, &KV_IDEMPOTENCY_WINDOW)? {
        None => WINDOW_SECONDS,
        Some(text) => {
            let seconds = u64::from_str(text).ok().filter(|it| text == it.to_string());
            seconds.filter(|it| (1..=Once::WINDOW_MS_MAX / 1000).contains(it)).ok_or_else(|| {
                let most = Once::WINDOW_MS_MAX / 1000;
                let detail =
                    format!("`{KV_IDEMPOTENCY_WINDOW}` must be between 1 and {most} seconds");
                refuse(ProblemCode::MalformedRequest, detail)
            })?
        }
    };
    // Strip the quotes only from keys that would be too long with them. Earlier releases store shorter keys with their quotes, and a retry must find those records.
    let unquoted = name.strip_prefix('"').and_then(|name| name.strip_suffix('"'));
    let name = unquoted.filter(|_| name.len() > Once::NAME_BYTES_MAX).unwrap_or(name);
    let (name, window_ms) = (name.to_owned(), window * 1000);
    let once = Once { name, place: 0, taken_ms: app.service().clock_ms(), window_ms };
    if !once.is_legal() || once.spelled() != once.name {
        let most = Once::NAME_BYTES_MAX;
        let detail = format!("`{IDEMPOTENCY_KEY}` must be 1 to {most} visible ASCII characters");
        return Err(refuse(ProblemCode::MalformedRequest, detail));
    }
    require_writes(app, "the header `Idempotency-Key`")?;
    let is_upgraded = app
        .service()
        .view()
        .is_some_and(|view| view.state.level >= Level::UNQUOTED_IDEMPOTENCY_KEYS);
    Ok(Some(if is_upgraded { once.in_any_spelling() } else { once }))
}

fn text_of<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, ApiError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().ok().filter(|_| values.next().is_none());
    text.map(Some).ok_or_else(|| {
        let detail = format!("invalid `{name}` header");
        refuse(ProblemCode::MalformedRequest, detail)
    })
}

/// The keyword that an operation accepts as a TTL, besides a number or a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlWord {
    /// `keep`.
    Keep,
    /// `none`.
    None,
    /// No keyword is accepted.
    No,
}

/// Parses a TTL. The error is a message for the client.
pub fn ttl_of(text: &str, word: TtlWord) -> Result<Lifetime, String> {
    match (text, word) {
        ("keep", TtlWord::Keep) => return Ok(Lifetime::Kept),
        ("none", TtlWord::None) => return Ok(Lifetime::Unlimited),
        _ => {}
    }
    match Ttl::parse(text) {
        Ok(Ttl::Millis(millis)) => Ok(Lifetime::Millis(millis)),
        Ok(Ttl::Until(at_ms)) => Ok(Lifetime::Until(at_ms)),
        Ok(Ttl::Keep | Ttl::Unlimited) | Err(_) => {
            let words = match word {
                TtlWord::Keep => ", or `keep`",
                TtlWord::None => ", or `none`",
                TtlWord::No => "",
            };
            let most = kvapi::ttl::TTL_MAX.as_secs();
            Err(format!(
                "`ttl` must be a timestamp (`@UNIX_MS`) or a number of seconds from 0.001 to \
                 {most}{words}"
            ))
        }
    }
}

/// Returns the problem for a write that had no effect, or `None` if the write succeeded.
#[must_use]
pub fn problem_of(result: &WriteResult) -> Option<Problem> {
    let problem = |code, detail: String| Some(Problem::new(code, detail));
    match *result {
        WriteResult::Put(_)
        | WriteResult::Deleted(_)
        | WriteResult::Counted { .. }
        | WriteResult::Touched(_)
        | WriteResult::Read(_)
        | WriteResult::Checked => None,
        WriteResult::Unread => {
            let detail = "the value does not fit in the batch response: read the key separately";
            problem(ProblemCode::ValueTooLarge, detail.to_owned())
        }
        WriteResult::ConditionFailed(Some(version)) => {
            let detail = format!("the key has version {version}");
            let problem = Problem::new(ProblemCode::PreconditionFailed, detail);
            Some(problem.with_version(version.get()))
        }
        WriteResult::ConditionFailed(None) => {
            problem(ProblemCode::PreconditionFailed, "the key does not exist".to_owned())
        }
        WriteResult::Absent => problem(ProblemCode::NotFound, "key not found".to_owned()),
        WriteResult::NotANumber(version) => {
            let detail = "the value is not a 64-bit decimal integer";
            let problem = Problem::new(ProblemCode::NotANumber, detail);
            Some(problem.with_version(version.get()))
        }
        WriteResult::Overflow(version) => {
            let detail = "the result would overflow a 64-bit integer";
            Some(Problem::new(ProblemCode::Overflow, detail).with_version(version.get()))
        }
        WriteResult::TooLong { bytes, bytes_max } => {
            let detail = format!("the value would be {bytes} bytes; the limit is {bytes_max}");
            problem(ProblemCode::ValueTooLarge, detail)
        }
    }
}

/// Returns the problem for a write that was rejected because of its idempotency key.
#[must_use]
pub fn not_taken(refusal: OnceRefusal) -> Problem {
    match refusal {
        OnceRefusal::OtherWrite => {
            let detail = "the `Idempotency-Key` was already used for a different write to this key";
            Problem::new(ProblemCode::IdempotencyKeyReused, detail)
        }
        OnceRefusal::TooLate => {
            let detail =
                "the write took longer than its idempotency window: read the key before you retry";
            let problem = Problem::new(ProblemCode::OutcomeUnknown, detail);
            problem.with_outcome(Outcome::Unknown, Retry::ReadFirst)
        }
        OnceRefusal::Full => {
            let detail = "the partition has reached its limit of idempotency keys: retry later";
            Problem::new(ProblemCode::Overloaded, detail)
        }
    }
}
