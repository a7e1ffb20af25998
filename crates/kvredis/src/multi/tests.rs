use std::assert_matches;

use super::*;
use crate::table::{Origin, parse};

fn plan(
    lines: &[&'static str],
    watched: &[&'static str],
    cross_tag: CrossTag,
) -> Result<Plan, Reply> {
    let queued = lines.iter().map(|line| {
        let step = Step {
            database: Default::default(),
            words: line.split(' ').map(Bytes::from).collect(),
        };
        Queued { call: parse(&step.words, Origin { now_ms: 0, database: step.database }), step }
    });
    let watched = watched.iter().map(|key| (Bytes::from(*key), Condition::Absent));
    Plan::new(queued.collect(), watched.collect(), cross_tag)
}

#[test]
fn a_split_keeps_the_order_of_each_tag_and_of_the_replies() {
    let lines = ["mset a 1 b 2", "ping", "incr b", "mget b a", "del a b"];
    let Plan { parts, slots, .. } = plan(&lines, &[], CrossTag::Split).unwrap();
    let text = |step: &Step| String::from_utf8(step.words.join(&b' ')).unwrap();
    let steps: Vec<Vec<String>> =
        parts.iter().map(|it| it.steps.iter().map(text).collect()).collect();
    assert_eq!(
        steps,
        [&["mset a 1", "mget a", "del a"][..], &["mset b 2", "incr b", "mget b", "del b"]]
    );
    let list = |texts: &[&str]| Reply::Array(texts.iter().copied().map(Reply::text).collect());
    let number = Reply::Number;
    let mut replies = [
        vec![Reply::OK, list(&["1"]), number(1)],
        vec![Reply::OK, number(3), list(&["3"]), number(1)],
    ];
    let replies: Vec<_> = slots.into_iter().map(|it| it.resolve(&mut replies).unwrap()).collect();
    assert_eq!(
        replies,
        [Reply::OK, Reply::status("PONG"), number(3), list(&["3", "1"]), number(2)]
    );
}

#[test]
fn an_atomic_plan_has_one_part_and_leaves_one_tag_to_its_leader() {
    let cases: [(&[_], &[_], _); 5] = [
        (&["set {a}1 1", "eval x 0", "rename a {a}2"], &["a"], Scope::OneTag),
        (&["set a 1"], &["b"], Scope::AnyKeys),
        (&["msetnx a 1 b 1", "mget b a"], &[], Scope::AnyKeys),
        (&["eval x 2 a b"], &[], Scope::AnyKeys),
        (&["eval x 0", "set a 1", "set b 1"], &[], Scope::AnyKeys),
    ];
    for (lines, watched, expected) in cases {
        let Plan { parts, scope, .. } = plan(lines, watched, CrossTag::Atomic).unwrap();
        let sizes: Vec<_> = parts.iter().map(|it| (it.steps.len(), it.watched.len())).collect();
        assert_eq!((sizes, scope), (vec![(lines.len(), watched.len())], expected), "{lines:?}");
    }
}

#[test]
fn only_commands_without_conditions_are_split_and_only_if_the_setting_allows_it() {
    let rejected = plan(&["set a 1", "set b 1"], &[], CrossTag::Reject).unwrap_err();
    assert_matches!(rejected, Reply::Error(text) if text.contains("--redis-cross-tag split"));
    assert_eq!(
        plan(&["set {a}1 1", "eval x 0"], &["{a}2"], CrossTag::Reject).unwrap().parts.len(),
        1
    );
    let cases: [(&[_], &[_]); 5] = [
        (&["set a 1"], &["b"]),
        (&["msetnx a 1 b 1"], &[]),
        (&["rename a b"], &[]),
        (&["eval x 2 a b"], &[]),
        (&["set a 1", "eval x 0", "set b 1"], &[]),
    ];
    for (lines, watched) in cases {
        assert_eq!(
            plan(lines, watched, CrossTag::Split).unwrap_err(),
            CrossTag::cross_slot_error(),
            "{lines:?}"
        );
    }
}
