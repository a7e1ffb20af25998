use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::from_str;

use super::*;
use crate::InitRequest;
use crate::batch::{BatchOp, BatchRequest, OpKind, TtlField, VersionField};
use crate::compaction::CompactionRequest;
use crate::plans::{ChangeRequest, StageRequest};
use crate::recovery::RecoveryRequest;
use crate::scrub::RepairCopiesRequest;
use crate::token::Scopes;
use crate::txn::TxnRequest;

const VALUES: &str = r#"0 -0 7 -7 7.0 0.5 1e3 18446744073709551615 18446744073709551616 "" "*"
    "\"7\"" "keep" true null [] [1] {} {"Text":"a"}"#;

/// Checks the error for an unfinished document. A parser that buffers reports the end of the input.
#[track_caller]
fn check_stops<T: DeserializeOwned + Debug>(start: &str, expected: &str) {
    let error = from_str::<T>(start).unwrap_err().to_string();
    assert!(error.contains(expected) && error.len() < 200, "{error}");
}

#[test]
fn nested_values_are_rejected_at_their_first_byte() {
    for open in ["[", "{"] {
        check_stops::<BatchRequest>(&format!(r#"{{"ops":[{{"ttl":{open}"#), "invalid ttl");
        check_stops::<TxnRequest>(&format!(r#"{{"ops":[{{"if_match":{open}"#), "invalid version");
        for change in [r#"{"node":"#, r#"{"change":"join","other":"#, r#"["join","#] {
            check_stops::<StageRequest>(&format!(r#"{{"changes":[{change}{open}"#), "invalid type");
        }
    }
}

#[test]
fn a_change_with_many_fields_is_rejected_before_its_end() {
    for (start, field) in [("{", r#""a":1,"#), (r#"["join","#, "1,")] {
        let body = format!(r#"{{"changes":[{start}{}"#, field.repeat(100));
        check_stops::<StageRequest>(&body, "too many fields");
    }
}

#[test]
fn long_lists_are_rejected_before_their_end() {
    let names: Vec<_> = (0..=LIST_ITEMS_MAX).map(|number| format!(r#""n{number}""#)).collect();
    let body = |field: &str| format!(r#"{{"{field}":[{}"#, names.join(","));
    check_stops::<InitRequest>(&body("founders"), "exceeds");
    check_stops::<CompactionRequest>(&body("nodes"), "exceeds");
    check_stops::<RepairCopiesRequest>(&body("nodes"), "exceeds");
    check_stops::<RecoveryRequest>(&body("gone"), "exceeds");
    check_stops::<Scopes>(&body("read"), "exceeds");
    check_stops::<Scopes>(&body("write"), "exceeds");
    let changes = r#"["join","a"],"#.repeat(names.len());
    check_stops::<StageRequest>(&format!(r#"{{"changes":[{changes}"#), "exceeds");
}

#[test]
fn a_node_may_be_named_any_number_of_times() {
    let body = format!(r#"{{"nodes":[{}"a"]}}"#, r#""b","#.repeat(LIST_ITEMS_MAX));
    let expected: CompactionRequest = from_str(r#"{"nodes":["b","a"]}"#).unwrap();
    assert_eq!(from_str::<CompactionRequest>(&body).unwrap(), expected);
}

#[test]
fn errors_quote_only_the_start_of_a_misplaced_string() {
    let text = "é".repeat(1000);
    let places = r#""atomic": "ops": "ops":[ "ops":[{"by": "ops":[{"if_expires_at_ms":"#;
    for place in places.split(' ') {
        check_stops::<BatchRequest>(&format!(r#"{{{place}"{text}""#), r#"é...", expected"#);
    }
}

#[test]
fn scalars_mean_the_same_as_with_derived_code() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Derived<N> {
        Number(N),
        Text(String),
    }
    fn parsed<T: DeserializeOwned + Serialize>(text: &str) -> Option<String> {
        serde_json::to_string(&from_str::<T>(text).ok()?).ok()
    }
    for text in VALUES.split_whitespace() {
        assert_eq!(parsed::<TtlField>(text), parsed::<Derived<f64>>(text), "{text}");
        assert_eq!(parsed::<VersionField>(text), parsed::<Derived<u64>>(text), "{text}");
        let guarded = from_str::<NotText<Option<i64>>>(text).ok().map(|it| it.0);
        assert_eq!(guarded, from_str(text).ok(), "{text}");
    }
}

#[test]
fn changes_mean_the_same_as_without_the_guard() {
    let forms = [
        r#"{"weight":?,"node":"a","change":"reweight"}"#,
        r#"{"change":"join","node":?}"#,
        r#"{"change":?,"node":"a"}"#,
        r#"["reweight","a",?]"#,
    ];
    let long_name = format!("{:?}", "n".repeat(63));
    for value in VALUES.split_whitespace().chain([long_name.as_str()]) {
        for text in forms.map(|form| form.replace('?', value)) {
            let guarded = from_str::<Flat<ChangeRequest>>(&text).ok().map(|it| it.0);
            assert_eq!(guarded, from_str(&text).ok(), "{text}");
        }
    }
}

#[test]
fn a_null_field_that_does_not_apply_is_an_absent_field() {
    let body =
        r#"{"ops":[{"op":"get","by":null,"ttl":null,"if_match":null,"if_expires_at_ms":null}]}"#;
    assert_eq!(from_str::<TxnRequest>(body).unwrap().ops, [BatchOp::new(OpKind::Get)]);
}
