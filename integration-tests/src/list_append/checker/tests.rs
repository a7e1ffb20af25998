//! Tests of the checker on small histories.

use super::*;

/// Checks a history with one transaction in each line: its call and return times, its outcome, and
/// its steps. `x+1` appends to `x`, `x=1,2` reads it, and `x?` is a read without a result.
fn check_lines(lines: &[&str]) -> anyhow::Result<Verdict> {
    let history: Vec<_> = lines.iter().map(|line| parse(line)).collect();
    check(&history, tempfile::tempdir()?.path())
}

fn parse(line: &str) -> Transaction {
    let words: Vec<&str> = line.split(' ').collect();
    let outcome = match words[2] {
        "committed" => Outcome::Committed,
        "aborted" => Outcome::Aborted,
        "unknown" => Outcome::Unknown,
        other => panic!("{other} is not an outcome"),
    };
    let step = |word: &&str| {
        let (key, rest) = (word[..1].to_owned(), &word[2..]);
        let numbers: Vec<u64> = rest.split_terminator(',').map(|it| it.parse().unwrap()).collect();
        match &word[1..2] {
            "+" => Step::Append { key, element: numbers[0] },
            sign => Step::Read { key, list: (sign == "=").then_some(numbers) },
        }
    };
    let (called, returned) = (words[0].parse().unwrap(), words[1].parse().unwrap());
    Transaction { steps: words[3..].iter().map(step).collect(), outcome, called, returned }
}

#[track_caller]
fn check_flagged(anomaly: &str, lines: &[&str]) {
    let error = check_lines(lines).expect_err("the history has an anomaly").to_string();
    let summary = error.lines().next().unwrap();
    assert!(summary.starts_with(VIOLATION) && summary.contains(anomaly), "{error}");
}

#[test]
fn concurrent_transactions_may_take_effect_in_any_order() {
    let verdict = check_lines(&[
        "0 9 committed x=2 x+1 y+3 x=2,1",
        "1 8 committed x+2 y=",
        "2 3 committed x=",
        "4 5 aborted x+4 y?",
        "10 11 committed x=2,1 y=3",
    ]);
    let expected = Verdict { writing: 2, read_only: 1, single_key: 1, aborted: 1, unknown: 0 };
    assert_eq!(verdict.unwrap(), expected);
}

#[test]
fn a_transaction_with_an_unknown_outcome_may_take_effect_late_or_never() {
    let verdict = check_lines(&[
        "0 1 unknown x+1 y+2",
        "0 1 unknown x+3 y+4",
        "2 3 committed x= y=",
        "4 5 committed x=1 y=2",
    ]);
    assert_eq!(verdict.unwrap().unknown, 2);
}

#[test]
fn a_read_without_a_result_is_not_an_empty_list() {
    let verdict = check_lines(&["0 1 committed x+1", "2 3 committed x? y+2"]);
    assert_eq!(verdict.unwrap().committed(), 2);
}

#[test]
fn transactions_that_meet_at_one_instant_are_concurrent() {
    assert_eq!(check_lines(&["0 1 committed x+1", "1 2 committed x="]).unwrap().committed(), 2);
}

#[test]
fn appends_in_opposite_orders_are_flagged() {
    let writes = ["0 1 committed x+1 y+2", "0 1 committed x+3 y+4"];
    check_flagged("G0", &[writes[0], writes[1], "2 3 committed x=1,3 y=4,2"]);
}

#[test]
fn a_read_of_an_aborted_append_is_flagged() {
    check_flagged("G1a", &["0 1 aborted x+1", "2 3 committed x=1"]);
}

#[test]
fn a_read_of_an_intermediate_state_is_flagged() {
    check_flagged("G1b", &["0 3 committed x+1 x+2", "1 2 committed x=1"]);
}

#[test]
fn a_read_of_half_a_transaction_is_flagged() {
    check_flagged("G-single-item", &["0 3 committed x+1 y+2", "1 2 committed x= y=2"]);
}

#[test]
fn half_of_a_transaction_with_an_unknown_outcome_is_flagged() {
    check_flagged("G-single-item", &["0 1 unknown x+1 y+2", "2 3 committed x= y=2"]);
}

#[test]
fn a_get_that_misses_a_transaction_after_another_get_has_seen_it_is_flagged() {
    let history = ["0 9 committed x+1 y+2", "1 2 committed y=2", "3 4 committed x="];
    check_flagged("G-single-item-realtime", &history);
}

#[test]
fn write_skew_is_flagged() {
    check_flagged("G2-item", &["0 1 committed x= y+1", "0 1 committed y= x+2"]);
}

#[test]
fn a_lost_append_is_flagged() {
    let history = ["0 1 committed x+1", "2 3 committed x+2", "4 5 committed x=1"];
    check_flagged("G-single-item-realtime", &history);
}

#[test]
fn a_retry_that_appends_twice_is_flagged() {
    check_flagged("duplicate-elements", &["0 1 committed x+1", "2 3 committed x=1,1"]);
}

#[test]
fn a_transaction_that_misses_its_own_append_is_flagged() {
    check_flagged("internal", &["0 1 committed x+1 x=", "2 3 committed x=1"]);
}

#[test]
fn an_element_in_the_wrong_list_is_flagged() {
    check_flagged("garbage-read", &["0 1 committed x+1", "2 3 committed x=1 y=1"]);
}

#[test]
fn a_history_that_cannot_be_judged_fails_but_is_no_violation() {
    for lines in [&["0 1 aborted x+1"][..], &["0 1 committed x+1", "2 3 committed x+1"]] {
        let error = check_lines(lines).expect_err("the verdict is unknown").to_string();
        assert!(error.starts_with("the verdict on the history is unknown"), "{error}");
    }
}
