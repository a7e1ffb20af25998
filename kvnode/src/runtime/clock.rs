//! The node's clocks. This is the only module of the crate that reads the time for the core.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kvcore::Time;
use kvcore::transaction::runtime;
use rustix::time::{ClockId, clock_gettime};

/// A monotonic clock that counts suspended time: a lease must expire while the machine sleeps.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
/// The closest equivalent on other systems.
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Returns the current time on the core's clock.
#[must_use]
pub fn now() -> Time {
    let time = clock_gettime(CLOCK);
    let seconds =
        u64::try_from(time.tv_sec).expect("the clock counts up from the start of the system");
    let nanos = u64::try_from(time.tv_nsec).expect("below a second's nanoseconds");
    Time::from_nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}

/// Returns for how long the machine has been suspended since it booted.
#[must_use]
pub fn suspended_time() -> Duration {
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    read(CLOCK).saturating_sub(read(ClockId::Monotonic))
}

/// Returns the CPU time that the process has used.
#[must_use]
pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Returns the system time in Unix milliseconds. Use it for display, never for ordering.
#[must_use]
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the time at which a request that starts now stops waiting. This is shortly before its
/// deadline, so that the client learns that nothing was changed.
#[must_use]
pub fn cutoff(deadline: Instant) -> Instant {
    runtime::cutoff(Instant::now(), deadline)
}

/// Returns the time from now to the [`cutoff`].
#[must_use]
pub fn time_to_cutoff(deadline: Instant) -> Duration {
    let now = Instant::now();
    runtime::cutoff(now, deadline).saturating_duration_since(now)
}

/// Returns the middle between now and a deadline. Work that starts later may not finish in time.
#[must_use]
pub fn halfway_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}

/// Waits for the next full second. Tasks that run every second share this tick, so that an idle
/// node wakes only once.
pub async fn next_second() {
    const SECOND: Duration = Duration::from_secs(1);
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let next = *FIRST + Duration::from_secs((FIRST.elapsed() + SECOND).as_secs());
    tokio::time::sleep_until(next.into()).await;
}

/// Parses an unsigned decimal number.
fn parse_number(text: &str) -> Option<u64> {
    let is_decimal = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_decimal { text.parse().ok() } else { None }
}

/// Parses a duration such as `500ms`, `30s`, `10m` or `1h`: an integer and a unit.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let unit_at = text.find(|character: char| !character.is_ascii_digit())?;
    let (number, unit) = text.split_at(unit_at);
    let number = parse_number(number)?;
    match unit {
        "ms" => Some(Duration::from_millis(number)),
        "s" => Some(Duration::from_secs(number)),
        "m" => number.checked_mul(60).map(Duration::from_secs),
        "h" => number.checked_mul(3600).map(Duration::from_secs),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_never_runs_backwards() {
        let mut last = now();
        for _ in 0..10_000 {
            let next = now();
            assert!(next >= last, "{next:?} came after {last:?}");
            last = next;
        }
    }

    #[test]
    fn durations_require_a_unit() {
        let table = [
            ("30s", Some(Duration::from_secs(30))),
            ("500ms", Some(Duration::from_millis(500))),
            ("10m", Some(Duration::from_secs(600))),
            ("1h", Some(Duration::from_secs(3600))),
            ("0s", Some(Duration::ZERO)),
            ("30", None),
            ("s", None),
            ("-1s", None),
            ("1.5s", None),
            ("1 s", None),
            ("1d", None),
            ("18446744073709551616s", None),
            ("18446744073709551615h", None),
        ];
        for (text, want) in table {
            assert_eq!(parse_duration(text), want, "{text}");
        }
    }
}
