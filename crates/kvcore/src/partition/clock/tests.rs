use super::*;

const NOON: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const OLD: TimelineId = TimelineId { started_ms: 1, nonce: 1 };
const NEW: TimelineId = TimelineId { started_ms: 2, nonce: 2 };

/// The last entry was at noon, on the old timeline.
const LAST: EntryTime = EntryTime {
    clock_ms: NOON,
    ahead_ms: 0,
    base: Some(TimeBase { timeline: OLD, ahead_ms: 0, skipped_gap_at_ms: None }),
};

fn cluster(timeline: TimelineId, timeline_ms: u64, wall_ms: u64) -> ClusterTime {
    ClusterTime {
        timeline,
        timeline_ms,
        wall_ms,
        followed_ms: None,
        stopped_after: None,
        is_wall_trusted: true,
    }
}

/// Returns the partition's time, its offset, and whether it has skipped a gap.
fn next(cluster: ClusterTime) -> (u64, i64, bool) {
    let next = LAST.next(cluster, true);
    assert_eq!(next.next(cluster, true), next, "the same time must give the same entry");
    (next.clock_ms, next.ahead_ms, next.base.is_some_and(|it| it.skipped_gap_at_ms.is_some()))
}

#[test]
fn a_step_of_the_wall_time_changes_only_the_offset() {
    let day = DAY.cast_signed();
    assert_eq!(next(cluster(OLD, NOON + 5, NOON + 5 + DAY)), (NOON + 5, -day, false));
    assert_eq!(next(cluster(OLD, NOON + 5, NOON + 5 - DAY)), (NOON + 5, day, false));
}

#[test]
fn a_leader_that_is_slightly_behind_gains_no_time() {
    assert_eq!(LAST.next(cluster(OLD, NOON - 900, NOON - 900), true), LAST);
}

#[test]
fn the_time_runs_on_after_a_leader_was_far_ahead() {
    let rebased = LAST.next(cluster(OLD, NOON - HOUR, NOON - HOUR), true);
    let later = rebased.next(cluster(OLD, NOON - HOUR + 7, NOON - HOUR + 7), true);
    assert_eq!(later.clock_ms, NOON + 7);
}

#[test]
fn the_gap_after_a_stop_counts_only_if_the_wall_clocks_are_trusted() {
    let restarted = cluster(NEW, NOON + HOUR, NOON + HOUR);
    assert_eq!(next(restarted), (NOON + HOUR, 0, false));

    let doubtful = ClusterTime { is_wall_trusted: false, ..restarted };
    assert_eq!(next(doubtful), (NOON, -HOUR.cast_signed(), true));
    assert_eq!(LAST.next(doubtful, false).ahead_ms, 0, "nothing can expire");

    let checkpoint =
        TimeCheckpoint { timeline: OLD, timeline_ms: NOON + 9000, wall_ms: NOON + 9000 };
    let was_idle = ClusterTime { stopped_after: Some(checkpoint), ..doubtful };
    assert_eq!(next(was_idle).0, NOON + 9000);

    let is_behind = cluster(NEW, NOON - HOUR, NOON - HOUR);
    assert_eq!(next(is_behind), (NOON, HOUR.cast_signed(), true));
}

#[test]
fn a_step_back_before_a_stop_is_deducted_from_the_downtime() {
    let set_back = LAST.next(cluster(OLD, NOON, NOON - HOUR), true);
    let after = |gap_ms| set_back.next(cluster(NEW, NOON + gap_ms, NOON + gap_ms), true).clock_ms;
    assert_eq!([after(0), after(DAY)], [NOON, NOON + DAY]);
}

#[test]
fn no_downtime_counts_while_clocks_have_been_behind_since_an_earlier_stop() {
    let third = TimelineId { started_ms: 3, nonce: 3 };
    for has_deadlines in [true, false] {
        let booted_behind = LAST.next(cluster(NEW, NOON, NOON - HOUR), has_deadlines);
        let corrected = booted_behind.next(cluster(third, NOON + DAY, NOON + DAY), true);
        assert_eq!(corrected.clock_ms, NOON);
    }
}

#[test]
fn an_offset_from_an_older_release_is_no_downtime() {
    let hour = HOUR.cast_signed();
    let base = TimeBase { timeline: OLD, ahead_ms: hour, skipped_gap_at_ms: Some(NOON) };
    let booted_behind = EntryTime { clock_ms: NOON, ahead_ms: hour, base: Some(base) };
    assert_eq!(booted_behind.next(cluster(NEW, NOON + 9000, NOON + 9000), true).clock_ms, NOON);
}

#[test]
fn a_timeline_that_still_runs_measures_the_time_since_the_last_entry() {
    let met = |wall_ms| ClusterTime { followed_ms: Some(NOON + 9000), ..cluster(NEW, 77, wall_ms) };
    assert_eq!(next(met(NOON + 9000 + HOUR)), (NOON + 9000, -HOUR.cast_signed(), false));
    assert_eq!(next(met(NOON + 9003)), (NOON + 9003, 0, false));
}

#[test]
fn a_negative_offset_leaves_unset_and_endless_times_alone() {
    let offset = ClockOffset { ahead_ms: -5, since_ms: 0 };
    assert_eq!([0, 10, u64::MAX].map(|it| offset.to_wall(it)), [0, 15, u64::MAX]);
    assert_eq!([15, u64::MAX].map(|it| offset.to_partition(it)), [10, u64::MAX]);
}
