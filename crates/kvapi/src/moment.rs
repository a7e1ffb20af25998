//! Timestamps, shared by the server's hints and the command line.

use std::time::{Instant, UNIX_EPOCH};

use chrono::{DateTime, Datelike, Timelike};
use http::HeaderMap;

use crate::headers::KV_TIME_MS;

/// The Gregorian calendar repeats after 400 years, which have 146,097 days.
const CYCLE_YEARS: u64 = 400;
const CYCLE_SECONDS: u64 = 146_097 * 86_400;

/// Another machine's clock, which was read once. It continues on the monotonic clock, so it can only fall behind.
#[derive(Clone, Copy, Debug)]
pub struct RemoteClock {
    unix_ms: u64,
    read_at: Instant,
}

impl RemoteClock {
    /// Creates a clock that shows this time now.
    #[must_use]
    pub fn at(unix_ms: u64) -> Self {
        Self { unix_ms, read_at: Instant::now() }
    }

    /// The current time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(self) -> u64 {
        self.unix_ms
            .saturating_add(u64::try_from(self.read_at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Reads `KV-Time-Ms`. Uses the local clock if a proxy has dropped the header.
    pub(crate) fn of_response(headers: &HeaderMap, local_ms: u64) -> Self {
        let remote_ms = headers.get(KV_TIME_MS).and_then(|it| it.to_str().ok()?.parse().ok());
        Self::at(remote_ms.unwrap_or(local_ms))
    }
}

/// Formats Unix milliseconds as a UTC time, to the second.
#[must_use]
pub fn utc(unix_ms: u64) -> String {
    // chrono's years end long before `u64::MAX` milliseconds, so whole cycles are counted apart.
    let seconds = unix_ms / 1000;
    let cycles = seconds / CYCLE_SECONDS;
    let time = DateTime::from_timestamp((seconds % CYCLE_SECONDS) as i64, 0)
        .expect("the 400 years after 1970 are within chrono's range");

    let year = time.year() as u64 + cycles * CYCLE_YEARS;
    let month = time.month();
    let day = time.day();
    let hour = time.hour();
    let minute = time.minute();
    let second = time.second();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Like [`utc`], to the millisecond.
#[must_use]
pub fn utc_millis(unix_ms: u64) -> String {
    utc(unix_ms).replace('Z', &format!(".{:03}Z", unix_ms % 1000))
}

/// The current time in Unix milliseconds.
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_clock_is_used_only_if_the_response_has_no_time() {
        let mut headers = HeaderMap::new();
        assert_eq!(RemoteClock::of_response(&headers, 5).unix_ms, 5);

        headers.insert(KV_TIME_MS, 77.into());
        assert_eq!(RemoteClock::of_response(&headers, 5).unix_ms, 77);
    }

    #[test]
    fn times_are_formatted_in_utc_to_the_second() {
        let table = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399_999, "2000-02-28T23:59:59Z"),
            (951_825_600_000, "2000-02-29T12:00:00Z"),
            (1_700_000_000_000, "2023-11-14T22:13:20Z"),
            (4_102_444_800_000, "2100-01-01T00:00:00Z"),
            (12_622_780_799_999, "2369-12-31T23:59:59Z"),
            (12_622_780_800_000, "2370-01-01T00:00:00Z"),
            (u64::MAX, "584556019-04-03T14:25:51Z"),
        ];
        for (unix_ms, want) in table {
            assert_eq!(utc(unix_ms), want);
        }
    }
}
