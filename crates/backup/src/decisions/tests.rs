use std::collections::BTreeSet;

use backup_format::changes::{Base, PartRef, Point, SpanStart};
use backup_format::retention::Retention;
use backup_format::{ChunkId, Naming};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::integrity::{PartSearch, StoredParts, add_parts};
use super::order::Stamp;
use super::point::{self, Choice};
use super::resume::{RestoreRequest, UnfinishedRestore};
use super::retention::{Candidate, Span, Times, first_kept_span, retained};
use crate::State;

const HOUR_MS: u64 = 3_600_000;
const INTERVAL_MS: u64 = 30_000;
const START_MS: u64 = 1000 * HOUR_MS;

/// Returns the times of the points of each span. The clock is `hours` ahead during a span.
fn times_of(spans: &[(i64, usize)]) -> Vec<Vec<u64>> {
    let mut true_times = (START_MS..).step_by(INTERVAL_MS as usize + 1);
    let mut times = Vec::new();
    for &(hours, count) in spans {
        let by_clock = |true_ms: u64| true_ms.saturating_add_signed(hours * HOUR_MS as i64);
        times.push(true_times.by_ref().take(count).map(by_clock).collect());
    }
    times
}

/// Returns the choice, and the time of the chosen point.
fn select(times: &[Vec<u64>], at_ms: u64) -> (Choice, Option<u64>) {
    let last_point = |times: &Vec<u64>| Point {
        span: SpanStart { ended_ms: times[0], ..SpanStart::default() },
        ended_ms: times[times.len() - 1],
        ..Point::default()
    };
    let spans: Vec<_> = times.iter().map(last_point).collect();

    let candidate = |span: usize| {
        let ended_ms = *times[span].iter().rfind(|time| **time <= at_ms).unwrap();
        point::Candidate { span, ended_ms }
    };
    let candidates: Vec<_> =
        point::candidate_spans(&spans, at_ms).into_iter().map(candidate).collect();

    match point::choose(&spans, &candidates, at_ms) {
        choice @ (Choice::Certain(index) | Choice::Closest(index)) => {
            (choice, Some(candidates[index].ended_ms))
        }
        choice @ (Choice::None | Choice::Ambiguous) => (choice, None),
    }
}

/// Returns the times of hourly events, of which one clock has arbitrary errors.
fn with_one_wrong_clock() -> impl Strategy<Value = Vec<Times>> {
    (vec(prop_oneof![Just(0), -500..500_i64], 1..12), any::<bool>()).prop_map(
        |(errors, is_cluster_wrong)| {
            let times = |(index, hours): (u64, i64)| {
                let right = START_MS + index * HOUR_MS;
                let wrong = right.saturating_add_signed(hours * HOUR_MS as i64);
                match is_cluster_wrong {
                    true => Times { cluster_ms: wrong, target_ms: right },
                    false => Times { cluster_ms: right, target_ms: wrong },
                }
            };
            (0..).zip(errors).map(times).collect()
        },
    )
}

fn backup(index: usize, times: Times, state: State) -> Candidate {
    let state_if_intact = if state == State::Damaged { State::Complete } else { state };
    Candidate {
        name: index.to_string(),
        times,
        versions_total: index as u128,
        state,
        state_if_intact,
    }
}

fn by_both_clocks(time_ms: u64) -> Times {
    Times { cluster_ms: time_ms, target_ms: time_ms }
}

fn request() -> impl Strategy<Value = RestoreRequest> {
    let text = |pattern| proptest::option::of::<&str>(pattern);
    (text("a|b"), text("latest|60000ms"), any::<bool>())
        .prop_map(|(name, at, allow_incomplete)| RestoreRequest { name, at, allow_incomplete })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartFile {
    Stored,
    Missing,
    /// Left behind by a discarded draft.
    Unused,
}

/// Returns the damaged points, and the number of points that were read. Each point has its parts, and whether it has a sum.
fn search_parts(chain: &[(Vec<PartFile>, bool)]) -> (Vec<u64>, usize) {
    let mut stored = Vec::new();
    let mut points: Vec<Point> = Vec::new();
    for (number, (files, has_sum)) in (0_u64..).zip(chain) {
        let mut point = Point { number, ..Point::default() };
        for (index, file) in files.iter().enumerate() {
            let id = ChunkId::of(format!("{number} {index}").as_bytes(), Naming::PLAIN);
            let part = PartRef { number, id, partitions: Vec::new(), records: 1, bytes: Some(9) };
            stored.extend((*file != PartFile::Missing).then(|| (part.name(), 9)));
            point.parts.extend((*file != PartFile::Unused).then_some(part));
        }

        let previous = points.last().and_then(|last| last.parts_sum).unwrap_or(number);
        point.parts_sum = has_sum.then(|| add_parts(previous, &point));
        points.push(point);
    }

    let stored = StoredParts::from_iter(stored);
    let mut search = PartSearch::new(&stored, 0..=points.len() as u64 - 1);
    let mut reads = 0;
    while !search.wanted().is_empty() {
        for number in search.wanted() {
            search.add(number, Some(&points[number as usize]));
            reads += 1;
        }
    }
    (search.damaged().collect(), reads)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_point_is_selected_by_its_time(spans in vec((-2..3_i64, 1..150_usize), 1..6)) {
        let times = times_of(&spans);
        for &time in times.iter().flatten() {
            prop_assert_eq!(select(&times, time).1, Some(time));
        }
    }

    #[test]
    fn a_time_just_after_a_point_selects_that_point_or_none(spans in vec((-2..3_i64, 1..150_usize), 1..6)) {
        let times = times_of(&spans);
        for &time in times.iter().flatten() {
            let (choice, selected) = select(&times, time + 1);
            prop_assert!(selected == Some(time) || choice == Choice::Ambiguous, "{:?}", choice);
        }
    }

    #[test]
    fn without_a_step_back_the_last_point_up_to_a_time_is_selected(
        mut spans in vec((-2..3_i64, 1..150_usize), 1..6),
        at_ms in START_MS - 3 * HOUR_MS..START_MS + 9 * HOUR_MS,
    ) {
        spans.sort_unstable();
        let times = times_of(&spans);
        let last = times.iter().flatten().copied().filter(|time| *time <= at_ms).max();
        prop_assert_eq!(select(&times, at_ms).1, last);
    }

    #[test]
    fn one_wrong_clock_does_not_change_the_order_of_backups(times in with_one_wrong_clock()) {
        let stamp = |index: usize| Stamp {
            began_ms: times[index].cluster_ms,
            written_ms: times[index].target_ms,
            versions: vec![7, index as u64],
        };
        for index in 1..times.len() {
            prop_assert!(stamp(index).is_newer_than(&stamp(0)) && !stamp(0).is_newer_than(&stamp(index)));
        }
    }

    #[test]
    fn one_wrong_clock_deletes_no_wanted_backup(times in with_one_wrong_clock(), last in 0..4_usize, hours in 0..6_usize) {
        let backups: Vec<_> = times.iter().enumerate().map(|(index, times)| backup(index, *times, State::Complete)).collect();
        let kept = retained(Retention { last, within_ms: hours as u64 * HOUR_MS, ..Retention::default() }, &backups);

        for wanted in backups.iter().rev().take(last.max(hours)) {
            prop_assert!(kept.contains(wanted.name.as_str()), "{:?}", kept);
        }
    }

    #[test]
    fn one_wrong_clock_deletes_no_point_in_the_window(times in with_one_wrong_clock(), hours in 0..6_usize) {
        let spans: Vec<_> = times.iter().map(|times| Span { first: *times, last: *times, is_complete: true }).collect();
        let first = first_kept_span(&spans, &times, hours as u64 * HOUR_MS);
        prop_assert!(first <= spans.len().saturating_sub(hours + 1));
    }

    #[test]
    fn only_the_same_request_is_replaced_by_the_unfinished_one(first in proptest::option::of(request()), second in request()) {
        let unfinished = UnfinishedRestore { label: "base at TIME".to_owned(), request: first.clone(), parts: 1 };
        let effective = unfinished.effective_request(&second);

        if first.as_ref() == Some(&second) {
            prop_assert_eq!(effective, RestoreRequest { name: Some("base".into()), at: Some("TIME".into()), ..second });
        } else if first.is_none() && second == RestoreRequest::default() {
            prop_assert_eq!(effective, unfinished.exact_request());
        } else {
            prop_assert_eq!(effective, second);
        }
    }

    #[test]
    fn exactly_the_points_with_missing_parts_are_found(chain in vec((
        vec(prop_oneof![8 => Just(PartFile::Stored), 1 => Just(PartFile::Missing), 1 => Just(PartFile::Unused)], 0..3),
        proptest::bool::weighted(0.7),
    ), 1..40)) {
        let damaged = (0..).zip(&chain).filter(|(_, (files, _))| files.contains(&PartFile::Missing));
        prop_assert_eq!(search_parts(&chain).0, damaged.map(|(number, _)| number).collect::<Vec<u64>>());
    }
}

#[test]
fn the_search_for_missing_parts_reads_few_points() {
    let mut chain = vec![(vec![PartFile::Stored], true); 1025];
    assert_eq!(search_parts(&chain), (vec![], 2));

    chain[777].0.push(PartFile::Missing);
    assert_eq!(search_parts(&chain), (vec![777], 12));
}

#[test]
fn a_time_that_the_clock_has_shown_twice_or_never_is_ambiguous() {
    let repeated = times_of(&[(0, 130), (-1, 130)]);
    assert_eq!(select(&repeated, START_MS + HOUR_MS / 2 + 5000).0, Choice::Ambiguous);

    let briefly_behind = times_of(&[(0, 8), (-1, 2), (0, 8)]);
    assert_eq!(select(&briefly_behind, START_MS - HOUR_MS / 2).0, Choice::Ambiguous);
    assert_eq!(select(&briefly_behind, START_MS + 5000).1, Some(START_MS));
}

#[test]
fn incomplete_points_are_used_only_on_request_and_never_without_a_base() {
    let base = Some(Base { name: String::new(), after: 0, records_total: 0 });
    let complete = Point { base, ..Point::default() };
    let spans =
        [complete.clone(), Point { may_split_transactions: true, ..complete }, Point::default()];

    assert_eq!([false, true].map(|allow| point::last_usable(&spans, allow)), [Some(0), Some(1)]);
}

#[test]
fn a_worse_backup_never_displaces_a_better_one() {
    // Each letter is the initial of a backup's state, oldest first.
    let kept = |states: &str| -> String {
        let candidate = |(index, letter): (usize, char)| {
            let all = [State::Damaged, State::Partial, State::Stale, State::Complete];
            let state = all.into_iter().find(|state| state.as_str().starts_with(letter)).unwrap();
            backup(index, by_both_clocks(index as u64), state)
        };
        let backups: Vec<_> = states.char_indices().map(candidate).collect();
        retained(Retention { last: 1, ..Retention::default() }, &backups).into_iter().collect()
    };

    assert_eq!(["ccss", "cspd", "dpsc", "dss", "ddd"].map(kept), ["13", "0123", "3", "02", "012"]);
}

#[test]
fn copying_a_target_does_not_change_its_last_backups() {
    let copied = |index: usize| Times { cluster_ms: index as u64, target_ms: 1000 - index as u64 };
    let backups: Vec<_> =
        (0..5).map(|index| backup(index, copied(index), State::Complete)).collect();

    assert_eq!(
        retained(Retention { last: 2, ..Retention::default() }, &backups),
        BTreeSet::from(["3", "4"])
    );
}

#[test]
fn the_start_of_the_window_keeps_a_complete_point_before_it() {
    let spans = [(10, 20, true), (30, 40, true), (50, 60, true), (70, 80, false)].map(
        |(first_ms, last_ms, is_complete)| Span {
            first: by_both_clocks(first_ms),
            last: by_both_clocks(last_ms),
            is_complete,
        },
    );
    let first =
        |backup_ms, within_ms| first_kept_span(&spans, &[by_both_clocks(backup_ms)], within_ms);

    assert_eq!([0, 30, 35, 50, 55, 99].map(|within_ms| first(45, within_ms)), [2, 2, 1, 1, 0, 0]);
    assert_eq!([0, 20].map(|within_ms| first(100, within_ms)), [4, 2]);
}
