//! A time on the command line: an RFC 3339 timestamp, or an age.

use std::str::FromStr;

use chrono::{DateTime, NaiveDate};

use crate::input::parse_duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PastTime {
    UnixMs(u64),
    AgeMs(u64),
}

impl PastTime {
    /// Returns the time in Unix milliseconds. Pass the cluster's time, because this machine's clock may be wrong.
    pub fn resolve(self, now_ms: u64) -> u64 {
        match self {
            Self::UnixMs(at_ms) => at_ms,
            Self::AgeMs(age_ms) => now_ms.saturating_sub(age_ms),
        }
    }
}

impl FromStr for PastTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if matches!(text, "now" | "latest") {
            return Ok(Self::AgeMs(0));
        }
        if let Ok(time) = DateTime::parse_from_rfc3339(text) {
            return Ok(Self::UnixMs(time.timestamp_millis().try_into().unwrap_or(0)));
        }
        if let Ok((date, _)) = NaiveDate::parse_and_remainder(text, "%Y-%m-%d") {
            return Err(format!(
                "give the time with seconds and a time zone, as in {date}T22:00:00Z or {date}T22:00:00+01:00"
            ));
        }
        let age = parse_duration(text.strip_suffix("ago").unwrap_or(text).trim());
        let age = age.map_err(|reason| {
            format!(
                "expected an age such as 12h, or a time such as 2026-01-31T22:00:00Z ({reason})"
            )
        })?;
        Ok(Self::AgeMs(age.as_millis().try_into().unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_an_age_or_has_a_time_zone() {
        let resolve = |text: &str| text.parse::<PastTime>().map(|it| it.resolve(660_000));
        for text in ["10m", "10m ago", "1970-01-01T00:01:00Z", "1970-01-01 01:01:00+01:00"] {
            assert_eq!(resolve(text), Ok(60_000), "{text}");
        }
        assert!(resolve("2026-01-31 22:00").unwrap_err().contains("2026-01-31T22:00:00Z"));
        assert!(resolve("yesterday").unwrap_err().contains("such as 12h"));
    }
}
