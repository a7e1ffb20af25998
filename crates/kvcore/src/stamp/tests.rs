use std::time::Duration;

use super::*;
use crate::clocks::TimelineId;
use crate::time::Time;

const OLD: TimelineId = TimelineId { started_ms: 1, nonce: 7 };
const NEW: TimelineId = TimelineId { started_ms: 2, nonce: 8 };
const NOON: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;

fn stamp(timeline: TimelineId, time_ms: u64) -> Stamp {
    let first_attempt = TimelineTime { timeline: TimelineTag::of(timeline), time_ms };
    Stamp { first_attempt, lifetime_ms: 60_000 }
}

#[test]
fn a_stamp_is_translated_into_the_partitions_time() {
    let base = TimeBase { timeline: OLD, ahead_ms: 500, skipped_gap_at_ms: None };
    let valid_until_ms = |stamp: Stamp| stamp.valid_until_ms(NOON + 500, base);

    assert_eq!(valid_until_ms(stamp(OLD, NOON)), NOON + 60_500);
    assert_eq!(valid_until_ms(stamp(OLD, NOON + JITTER_MS)), NOON + JITTER_MS + 60_500);
    assert_eq!(valid_until_ms(stamp(OLD, NOON + JITTER_MS + 1)), 0);
    assert_eq!(valid_until_ms(stamp(OLD, u64::MAX)), 0);
    assert_eq!(valid_until_ms(stamp(NEW, NOON)), 0);
}

#[test]
fn a_stamp_is_renewable_only_if_a_restart_cannot_have_ended_its_record() {
    use StampRejection::{Final, InFuture, Renewable};

    // The old timeline was an hour ahead of the wall time.
    let stamp = stamp(OLD, NOON + HOUR_MS + 5000);
    let previous = TimeCheckpoint { timeline: OLD, timeline_ms: NOON + HOUR_MS, wall_ms: NOON };
    let after = |timeline, timeline_ms, wall_ms| {
        stamp.rejection(Some(previous), Some(TimeCheckpoint { timeline, timeline_ms, wall_ms }))
    };

    assert_eq!(after(NEW, NOON + 20_000, NOON + 20_000), Renewable);
    assert_eq!(after(NEW, NOON + 64_000, NOON + 64_000), Final, "a long stop");
    assert_eq!(after(NEW, NOON + HOUR_MS, NOON + HOUR_MS), Final, "the clocks are ahead");
    assert_eq!(after(NEW, NOON + HOUR_MS, NOON + 20_000), Final, "the clocks were ahead");
    assert_eq!(after(NEW, NOON - HOUR_MS, NOON - HOUR_MS), Final, "the clocks are behind");
    assert_eq!(after(OLD, NOON + 2 * HOUR_MS, NOON + 20_000), Final, "the timeline has survived");
    assert_eq!(after(OLD, NOON + HOUR_MS, NOON), InFuture);

    let current = TimeCheckpoint { timeline: NEW, timeline_ms: NOON, wall_ms: NOON };
    assert_eq!(stamp.rejection(None, Some(current)), Final, "another cluster");
}

#[test]
fn a_published_timeline_advances_with_the_monotonic_clock() {
    let published = PublishedTimeline::default();
    let start = Time::ZERO + Duration::from_secs(9);
    let time = TimelineTime { timeline: TimelineTag(0), time_ms: NOON };
    assert_eq!(published.read(start), None);

    published.publish(Some(time), start);
    let later = published.read(start + Duration::from_secs(2));
    assert_eq!(later, Some(TimelineTime { time_ms: NOON + 2000, ..time }));

    published.publish(None, start);
    assert_eq!(published.read(start), None);
}
