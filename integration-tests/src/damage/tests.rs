use super::*;

fn trial(scenario: Scenario) -> Trial {
    let filter = Filter { scenarios: vec![scenario], ..Filter::default() };
    Trial::choose(1, &filter).unwrap()
}

fn needs_operator(unreadable_keys: usize) -> Verdict {
    Verdict::NeedsOperator(Diagnosis { unreadable_keys, ..Diagnosis::default() })
}

/// Returns whether a campaign passes with `healed` healed trials and one other trial.
fn passes(scenario: Scenario, healed: usize, other: &Verdict) -> bool {
    let mut summary = Summary::default();
    for _ in 0..healed {
        summary.record(&trial(scenario), &Verdict::Healed);
    }
    summary.record(&trial(scenario), other);
    summary.has_passed()
}

#[test]
fn one_in_twenty_damaged_nodes_may_need_an_operator() {
    assert!(passes(Scenario::One, 19, &needs_operator(0)));
    assert!(!passes(Scenario::One, 18, &needs_operator(0)));
}

#[test]
fn one_wrong_value_lost_key_or_inconclusive_trial_fails_the_campaign() {
    assert!(!passes(Scenario::One, 99, &Verdict::WrongValue(String::new())));
    assert!(!passes(Scenario::One, 99, &Verdict::Inconclusive(String::new())));
    assert!(!passes(Scenario::All, 99, &needs_operator(1)));
}

#[test]
fn no_trial_destroys_the_same_keys_on_all_nodes() {
    let filter = Filter {
        scenarios: vec![Scenario::All],
        files: vec![FileKind::Blob, FileKind::Level0Table, FileKind::Wal],
        damages: vec![Damage::Deletion, Damage::Truncation, Damage::OlderCopy],
    };
    assert_eq!(Trial::choose(1, &filter), None);
}
