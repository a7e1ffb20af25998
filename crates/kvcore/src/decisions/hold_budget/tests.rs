use super::HoldVerdict::{Accepted, Busy, Exhausted};
use super::*;

const LIMIT_MS: u32 = 2000;
const HOUR_MS: u64 = 3_600_000;

fn at(millis: u64) -> Time {
    Time::ZERO + Duration::from_millis(millis)
}

fn begin(budget: &mut HoldBudget, cut: u64, is_instant: bool, now_ms: u64) -> HoldVerdict {
    budget.handle(HoldCall::Begin { cut: CutId(cut), is_instant, limit_ms: LIMIT_MS }, at(now_ms))
}

fn end(budget: &mut HoldBudget, cut: u64, held_ms: u32, has_failed: bool, now_ms: u64) {
    budget.handle(HoldCall::End { cut: CutId(cut), held_ms, has_failed }, at(now_ms));
}

/// Requests a cut every `period_ms` for an hour. Returns the total hold time, and the number of rejections.
fn run(is_instant: bool, period_ms: usize, held_ms: u32) -> (u64, usize) {
    let mut budget = HoldBudget::default();
    let mut total_ms = 0;
    let mut rejections = 0;

    for now_ms in (0..HOUR_MS).step_by(period_ms) {
        if begin(&mut budget, now_ms, is_instant, now_ms) == Accepted {
            end(&mut budget, now_ms, held_ms, false, now_ms + u64::from(held_ms));
            total_ms += u64::from(held_ms);
        } else {
            rejections += 1;
        }
    }
    (total_ms, rejections)
}

#[test]
fn constant_requests_hold_all_writes_for_a_hundredth_of_the_time() {
    for held_ms in [1, 50, LIMIT_MS] {
        let (total_ms, _) = run(true, 10, held_ms);
        let share_ms = HOUR_MS / 100;
        assert!((share_ms..=share_ms + 3000).contains(&total_ms), "{held_ms}: {total_ms}");
    }
}

#[test]
fn constant_requests_hold_transactions_for_a_third_of_the_time() {
    assert_eq!(run(false, 10, 50).0, HOUR_MS / 3);
}

#[test]
fn an_archiver_is_never_rejected() {
    assert_eq!(run(true, 30_000, 150).1, 0);
}

#[test]
fn cuts_take_turns_and_a_repeated_request_is_charged_once() {
    let mut budget = HoldBudget::default();
    assert_eq!([1, 2, 1].map(|cut| begin(&mut budget, cut, true, 0)), [Accepted, Busy, Accepted]);

    end(&mut budget, 2, 0, false, 5);
    assert_eq!(begin(&mut budget, 2, false, 10), Busy);

    end(&mut budget, 1, 20, false, 20);
    assert_eq!([59, 60].map(|now_ms| begin(&mut budget, 2, true, now_ms)), [Busy, Accepted]);
}

#[test]
fn a_failed_or_unreported_hold_is_charged_at_its_limit() {
    for is_reported in [false, true] {
        let mut budget = HoldBudget::default();
        begin(&mut budget, 1, true, 0);
        if is_reported {
            end(&mut budget, 1, 1, true, 1);
        }

        assert_eq!(begin(&mut budget, 2, true, 90_000), Exhausted);
        assert_eq!(begin(&mut budget, 2, false, 90_000), Accepted);
        assert_eq!(begin(&mut budget, 3, true, 110_000), Accepted);
    }
}
