//! The time to live of a request: seconds with millisecond precision, or an absolute time.

use std::fmt;
use std::time::Duration;

use thiserror::Error;

/// The maximum time to live: ten years.
pub const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// Expire after this many milliseconds, at least one.
    Millis(u64),
    /// Keep the key's current expiry (`keep`).
    Keep,
    /// Never expire (`none`).
    Unlimited,
    /// Expire at this time, in Unix milliseconds (`@1767225600000`).
    Until(u64),
}

/// The latest time at which a value may expire: the end of the year 9999, in Unix milliseconds.
pub const UNTIL_MAX: u64 = 253_402_300_799_999;

/// An invalid time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "invalid ttl: expected a number of seconds from 0.001 to {}, or `@` followed by a time in \
     Unix milliseconds",
    TTL_MAX.as_secs()
)]
pub struct TtlError;

impl Ttl {
    /// Parses a number of seconds, such as `30` or `0.5`, or a time, such as `@1767225600000`.
    ///
    /// # Errors
    /// [`TtlError`] if the text is malformed or out of range.
    pub fn parse(text: &str) -> Result<Self, TtlError> {
        if let Some(time) = text.strip_prefix('@') {
            let at_ms = time.parse().ok().filter(|at_ms| *at_ms <= UNTIL_MAX);
            let is_plain = time.bytes().all(|byte| byte.is_ascii_digit());
            return at_ms.filter(|_| is_plain).map(Self::Until).ok_or(TtlError);
        }
        let is_plain = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        let seconds = text.parse::<f64>().ok().filter(|_| is_plain).ok_or(TtlError)?;
        let duration = Duration::try_from_secs_f64(seconds).map_err(|_| TtlError)?;
        Self::of(duration).ok_or(TtlError)
    }

    /// Converts a duration; `None` if it is less than a millisecond or more than ten years.
    #[must_use]
    pub fn of(duration: Duration) -> Option<Self> {
        let millis = u64::try_from(duration.as_millis()).ok()?;
        (millis > 0 && duration <= TTL_MAX).then_some(Self::Millis(millis))
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Millis(millis) if millis % 1000 == 0 => write!(formatter, "{}", millis / 1000),
            Self::Millis(millis) => write!(formatter, "{}.{:03}", millis / 1000, millis % 1000),
            Self::Keep => formatter.write_str("keep"),
            Self::Unlimited => formatter.write_str("none"),
            Self::Until(at_ms) => write!(formatter, "@{at_ms}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_round_trip_and_invalid_ttls_are_rejected() {
        for (text, millis) in
            [("30", 30_000), ("0.5", 500), ("0.001", 1), ("315360000", 315_360_000_000)]
        {
            assert_eq!(Ttl::parse(text), Ok(Ttl::Millis(millis)), "{text}");
            assert_eq!(Ttl::parse(&Ttl::Millis(millis).to_string()), Ok(Ttl::Millis(millis)));
        }
        assert_eq!(Ttl::parse("@1767225600000"), Ok(Ttl::Until(1_767_225_600_000)));
        assert_eq!(Ttl::Until(17).to_string(), "@17");
        for text in [
            "@",
            "@-1",
            "@+1",
            "@1.5",
            "@253402300800000",
            "",
            "0",
            "0.0001",
            "-1",
            "+1",
            "1e3",
            "inf",
            "NaN",
            "5s",
            "315360001",
            ".",
        ] {
            assert_eq!(Ttl::parse(text), Err(TtlError), "{text:?}");
        }
    }
}
