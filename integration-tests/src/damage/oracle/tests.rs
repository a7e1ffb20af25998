use super::*;

fn change(key: &str, value: Option<&str>) -> Change {
    Change { key: key.to_owned(), value: value.map(str::to_owned) }
}

/// Returns an oracle in which `a` and `b` have the value `old`, and `c` is absent.
fn oracle() -> Oracle {
    let mut oracle = Oracle::new(["a", "b", "c"].map(str::to_owned));
    oracle.record_applied(change("a", Some("old")), Some(1));
    oracle.record_applied(change("b", Some("old")), Some(2));
    oracle
}

fn accepts(oracle: &Oracle, key: &str, seen: Option<&str>) -> bool {
    oracle.check("a read", key, seen).is_ok()
}

#[test]
fn overwritten_missing_and_revived_values_are_wrong() {
    let mut oracle = oracle();
    oracle.record_applied(change("a", Some("new")), Some(3));
    oracle.record_applied(change("b", None), None);

    assert!(accepts(&oracle, "a", Some("new")));
    assert!(!accepts(&oracle, "a", Some("old")));
    assert!(!accepts(&oracle, "a", None));
    assert!(!accepts(&oracle, "b", Some("old")));
    assert!(!accepts(&oracle, "never written", Some("old")));
}

#[test]
fn an_unknown_write_may_take_effect_after_a_read_of_the_old_value() {
    let mut oracle = oracle();
    oracle.record_unknown(vec![change("a", Some("new"))]);

    assert!(!oracle.learn("a", Some("old")));
    assert!(accepts(&oracle, "a", Some("old")));
    assert!(accepts(&oracle, "a", Some("new")));
    assert_eq!(oracle.writable_keys(), ["b", "c"]);
}

#[test]
fn one_new_value_commits_all_keys_of_an_unknown_transaction() {
    let mut oracle = oracle();
    oracle.record_unknown(vec![change("a", Some("new")), change("b", None), change("c", None)]);

    assert!(!oracle.learn("c", None), "the key was absent before");
    assert!(oracle.learn("a", Some("new")));
    assert!(!accepts(&oracle, "a", Some("old")));
    assert!(!accepts(&oracle, "b", Some("old")));
    assert_eq!(oracle.writable_keys(), ["a", "b", "c"]);
}

#[test]
fn an_unknown_write_expires_after_two_faults() {
    let mut oracle = oracle();
    oracle.record_unknown(vec![change("a", Some("new"))]);

    oracle.expire_pending();
    assert!(accepts(&oracle, "a", Some("new")));
    oracle.expire_pending();
    assert!(!accepts(&oracle, "a", Some("new")));
    assert_eq!(oracle.writable_keys(), ["a", "b", "c"]);
}
