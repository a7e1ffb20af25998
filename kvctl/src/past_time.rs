//! A time on the command line: a timestamp with a time zone, a Unix time, or an age.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use chrono::{DateTime, NaiveDate, NaiveTime};
use kvapi::moment::utc_millis;

use crate::input::parse_duration;

const EXAMPLE: &str = "2026-01-31T22:00:00Z";
/// Variants of ISO 8601, the start of a backup's name, and the outputs of `date` and `git log`.
const FORMATS: [&str; 9] = [
    "%Y-%m-%dT%H:%M:%S%.f %#z",
    "%Y-%m-%d %H:%M:%S%.f %#z",
    "%Y-%m-%dT%H:%M %#z",
    "%Y-%m-%d %H:%M %#z",
    "%Y%m%dT%H%M%S%.f%#z",
    "%a %b %e %H:%M:%S %#z %Y",
    "%a %e %b %H:%M:%S %#z %Y",
    "%a %b %e %I:%M:%S %p %#z %Y",
    "%a %b %e %H:%M:%S %Y %#z",
];
/// A plain number with fewer digits is an age of up to 115 days.
const UNIX_DIGITS_MIN: usize = 8;
/// The years 2001 to 2286.
const UNIX_MS: Range<u64> = 1_000_000_000_000..10_000_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PastTime {
    UnixMs(u64),
    AgeMs(u64),
    Now,
    /// The newest that has been saved.
    Latest,
}

impl PastTime {
    /// Returns the time in Unix milliseconds. Pass the cluster's time, because this machine's clock may be wrong.
    pub fn resolve(self, now_ms: u64) -> u64 {
        match self {
            Self::UnixMs(at_ms) => at_ms,
            Self::AgeMs(age_ms) => now_ms.saturating_sub(age_ms),
            Self::Now | Self::Latest => now_ms,
        }
    }

    /// Parses a time that selects data. A guess at a missing unit could select the state after an accident.
    pub fn parse_with_unit(text: &str) -> Result<Self, String> {
        let time = text.parse()?;

        let text = text.trim();
        if matches!(time, Self::AgeMs(_)) && is_number(text) {
            return Err(format!("an age needs a unit, as in '{text}s ago' or '{text}m ago'"));
        }
        Ok(time)
    }
}

impl FromStr for PastTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        match text.to_ascii_lowercase().as_str() {
            "now" => return Ok(Self::Now),
            "latest" => return Ok(Self::Latest),
            _ => {}
        }

        if let Some(at_ms) = parse_timestamp(text).or_else(|| parse_unix_time(text)) {
            return Ok(Self::UnixMs(at_ms));
        }
        reject_partial_time(text)?;

        let age = parse_duration(text.strip_suffix("ago").unwrap_or(text).trim());
        let age = age.map_err(|reason| {
            format!("expected an age such as 12h, or a time such as {EXAMPLE} ({reason})")
        })?;
        Ok(Self::AgeMs(age.as_millis().try_into().unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for PastTime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnixMs(at_ms) => formatter.write_str(&utc_millis(*at_ms)),
            Self::AgeMs(age_ms) => write!(formatter, "{age_ms}ms"),
            Self::Now => formatter.write_str("now"),
            Self::Latest => formatter.write_str("latest"),
        }
    }
}

fn parse_timestamp(text: &str) -> Option<u64> {
    let upper = text.to_ascii_uppercase().replace(',', ".");
    // Go prints the name of the zone after its offset.
    let without_name = upper.rsplit_once(' ').filter(|(start, name)| {
        start.ends_with(|last: char| last.is_ascii_digit())
            && name.len() > 2
            && name.chars().all(char::is_alphabetic)
    });
    let with_offset = upper.replace("UTC", "Z").replace("GMT", "Z");

    let parse =
        |text: &str| FORMATS.iter().find_map(|format| DateTime::parse_from_str(text, format).ok());
    let time = parse(&with_offset).or_else(|| parse(without_name?.0)).or_else(|| {
        // RFC 2822 takes an unknown name of a zone for UTC.
        let has_known_zone =
            with_offset.ends_with(" Z") || text.ends_with(|last: char| last.is_ascii_digit());
        DateTime::parse_from_rfc2822(&text.replace("UTC", "GMT")).ok().filter(|_| has_known_zone)
    })?;

    // A year with two digits is no time before 1970.
    (chrono::Datelike::year(&time) > 99).then(|| time.timestamp_millis().try_into().unwrap_or(0))
}

/// Parses seconds, milliseconds, microseconds or nanoseconds, which differ in their number of digits.
fn parse_unix_time(text: &str) -> Option<u64> {
    let number = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if !is_number(number) || ![10, 13, 16, 19].contains(&whole.len()) {
        return None;
    }

    format!("{whole}{fraction}000")[..13].parse().ok().filter(|at_ms| UNIX_MS.contains(at_ms))
}

/// Rejects a date or a time of day that must not be taken for an age.
fn reject_partial_time(text: &str) -> Result<(), String> {
    if let Ok((date, _)) = NaiveDate::parse_and_remainder(text, "%Y-%m-%d") {
        return Err(format!(
            "give the time with a time zone, as in {date}T22:00:00Z or {date}T22:00:00+01:00"
        ));
    }
    if NaiveTime::parse_and_remainder(text, "%H:%M").is_ok() {
        return Err(format!("give the time with a date and a time zone, as in {EXAMPLE}"));
    }

    let is_like_time = match text.split_once('.') {
        Some((hours, minutes)) if hours.len() <= 2 => minutes.len() == 2,
        Some((whole, _)) => whole.len() >= UNIX_DIGITS_MIN,
        None => text.len() >= UNIX_DIGITS_MIN || (text.len() > 2 && text.starts_with('0')),
    };
    if is_number(text) && is_like_time {
        return Err(format!(
            "{text} is ambiguous: write a time as in {EXAMPLE}, or an age as '{text}s ago'"
        ));
    }
    Ok(())
}

fn is_number(text: &str) -> bool {
    text.replacen('.', "", 1).bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_769_897_400_000;

    fn resolve(text: &str) -> Result<u64, String> {
        text.parse::<PastTime>().map(|time| time.resolve(NOW_MS))
    }

    #[test]
    fn a_time_is_an_age_or_has_a_time_zone() {
        for text in [
            "10m",
            "10m ago",
            "600",
            "2026-01-31T22:00:00Z",
            "2026-01-31t22:00:00.000z",
            "2026-01-31 23:00:00+01:00",
            "2026-01-31T22:00:00+0000",
            "2026-01-31 22:00:00+00",
            "2026-01-31 17:00:00.000123-05",
            "2026-01-31 22:00:00 UTC",
            "2026-01-31T22:00:00UTC",
            "2026-01-31 22:00 utc",
            "2026-01-31T22:00:00,000000001+00:00",
            "2026-01-31 22:00:00 +0000 UTC",
            "2026-02-01 03:30:00 +0530 IST",
            "20260131T220000Z",
            "Sat Jan 31 22:00:00 UTC 2026",
            "Sat Jan 31 10:00:00 PM UTC 2026",
            "Sat, 31 Jan 2026 22:00:00 GMT",
            "1769896800",
            "@1769896800.0004",
            "1769896800000",
            "1769896800000000123",
        ] {
            assert_eq!(resolve(text), Ok(NOW_MS - 600_000), "{text}");

            let time: PastTime = text.parse().unwrap();
            assert_eq!(time.to_string().parse(), Ok(time));
        }
    }

    #[test]
    fn a_time_that_lacks_a_part_is_rejected() {
        for (text, reason) in [
            ("2026-01-31 22:00", "2026-01-31T22:00:00Z"),
            ("2026-01-31 22:00:00 CET", "time zone"),
            ("2026-01-31 22:00:00 UTC+1", "time zone"),
            ("Sat, 31 Jan 2026 22:00:00 CET", "such as"),
            ("14:05", "with a date"),
            ("14.05", "'14.05s ago'"),
            ("0930", "ambiguous"),
            ("20260131", "ambiguous"),
            ("20260131220000", "ambiguous"),
            ("yesterday", "such as 12h"),
        ] {
            assert!(
                resolve(text).is_err_and(|error| error.contains(reason)),
                "{text}: {:?}",
                resolve(text)
            );
        }
    }
}
