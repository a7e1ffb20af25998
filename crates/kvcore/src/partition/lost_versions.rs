//! Skips the versions of lost writes, so that no `ETag` or fencing token is issued twice.
//!
//! Nobody knows those versions, but no partition issues a million per second. So the time in
//! microseconds is above them, unless a clock is or was wrong.

use super::events;
use super::rows::Records;
use super::state::PartitionState;
use crate::clocks::JITTER_MS;
use crate::ids::Version;

/// How many versions are skipped if the clock is no bound: those of five days, at 10,000 writes per
/// second in one partition.
const HEADROOM: u64 = 1 << 32;

/// The highest version and the latest wall time that surviving replicas have logged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KnownHistory {
    version: Version,
    wall_ms: u64,
}

impl KnownHistory {
    /// Other partitions count too, because a restore or a mirror raises the versions of all.
    pub fn of<'a>(states: impl IntoIterator<Item = &'a PartitionState>) -> Self {
        states.into_iter().fold(Self::default(), |known, state| Self {
            version: known.version.max(state.version),
            wall_ms: known.wall_ms.max(state.wall_ms()),
        })
    }

    /// Returns a version above all that may have been issued after this history, until the wall time
    /// `now_ms`.
    ///
    /// The result is not ahead of a correct clock, because a later restore of a backup relies on that.
    pub fn version_floor(self, now_ms: u64) -> Version {
        let micros = |millis: u64| millis.saturating_mul(1000);
        let is_clock_behind = now_ms.saturating_add(JITTER_MS) < self.wall_ms;

        let floor = if !is_clock_behind && micros(now_ms) > self.version.get() {
            micros(now_ms).max(HEADROOM)
        } else {
            // The age tells two recoveries of the same history apart.
            let age_ms = if self.wall_ms > 0 { now_ms.saturating_sub(self.wall_ms) } else { 0 };
            let issued = self.version.get().max(micros(self.wall_ms));
            issued.saturating_add(HEADROOM).saturating_add(micros(age_ms))
        };
        Version(floor).min(Version::RAISED_MAX)
    }
}

/// Applies [`Command::RaiseVersions`](super::Command::RaiseVersions).
pub(super) fn skip<R: Records>(state: &mut PartitionState, records: &mut R, above: Version) {
    // An entry that the proposer had not applied yet may have raised the versions even further.
    let floor = match above > state.version {
        true => above,
        false => Version(state.version.get().saturating_add(HEADROOM)),
    };
    let floor = floor.min(Version::RAISED_MAX);
    if floor > state.version {
        events::skip_to_version(state, records, floor);
    }
}

/// Skips the versions that the destination of a cutover may have issued. They have started at the time of the
/// mirror, or one headroom above this cluster's.
pub(super) fn skip_successor<R: Records>(state: &mut PartitionState, records: &mut R) {
    let above = state.version.get().saturating_add(2 * HEADROOM);
    skip(state, records, Version(above.max(state.wall_ms().saturating_mul(1000))));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::{Command, RecordMap};

    const NOON_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;
    const LOST_WRITES: u64 = 1_000_000;

    fn floor(version: u64, logged_ms: u64, now_ms: u64) -> u64 {
        let state =
            PartitionState { version: Version(version), clock_ms: logged_ms, ..Default::default() };
        KnownHistory::of([&state, &PartitionState::default()]).version_floor(now_ms).get()
    }

    #[test]
    fn with_correct_clocks_the_floor_is_the_time_in_microseconds() {
        let now_ms = NOON_MS + HOUR_MS;
        for (version, logged_ms) in [(0, 0), (21, NOON_MS), (NOON_MS * 1000 + 21, NOON_MS)] {
            assert_eq!(floor(version, logged_ms, now_ms), now_ms * 1000);
        }
    }

    #[test]
    fn the_floor_is_above_the_lost_versions_although_a_clock_is_or_was_wrong() {
        let raised = NOON_MS * 1000;
        for (what, version, logged_ms, now_ms, issued) in [
            ("a clock that starts in 1970", 21, 0, 5, 21),
            ("behind the log", raised + 21, NOON_MS, NOON_MS - HOUR_MS, raised + 21),
            ("behind a lost raise", 21, NOON_MS, NOON_MS - HOUR_MS, raised),
            ("raised by a fast clock", 2 * raised, NOON_MS, NOON_MS + HOUR_MS, 2 * raised),
        ] {
            assert!(floor(version, logged_ms, now_ms) > issued + LOST_WRITES, "{what}");
        }
    }

    #[test]
    fn a_second_recovery_of_one_history_has_a_higher_floor() {
        for version in [21, 2 * NOON_MS * 1000] {
            let [first, second] = [1, 2].map(|it| floor(version, NOON_MS, NOON_MS + it * HOUR_MS));
            assert!(second > first + LOST_WRITES, "{version}");
        }
    }

    #[test]
    fn versions_are_raised_in_read_only_mode_and_never_overflow() {
        let mut state = PartitionState { read_only_until_ms: u64::MAX, ..Default::default() };
        let mut rows = RecordMap::default();
        let mut raise = |above| {
            let _ = rows.apply(&mut state, Command::RaiseVersions { above: Version(above) });
            state.version
        };

        assert_eq!(raise(500), Version(500));
        assert_eq!(raise(400), Version(500 + HEADROOM));
        assert_eq!(raise(u64::MAX), Version::RAISED_MAX);
        assert_eq!(raise(0), Version::RAISED_MAX);
    }
}
