use super::*;

fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in pairs {
        map.append(name.clone(), value.parse().expect("a header value"));
    }
    map
}

#[test]
fn tags_are_parsed_exactly() {
    let table = [
        ("\"0\"", Some(0)),
        ("\"123\"", Some(123)),
        ("\"18446744073709551615\"", Some(u64::MAX)),
        ("\"18446744073709551616\"", None),
        ("\"007\"", None),
        ("\"+1\"", None),
        ("\"-1\"", None),
        ("\"\"", None),
        ("\"", None),
        ("", None),
        ("123", None),
        ("W/\"123\"", None),
        ("\"1\",\"2\"", None),
        ("\"1 \"", None),
        ("\"abc\"", None),
    ];
    for (text, want) in table {
        assert_eq!(parse_etag(text), want, "{text}");
    }
    assert_eq!(parse_etag(&etag(42)), Some(42));
}

#[test]
fn the_conditions_of_a_put_are_parsed_strictly() {
    use header::{IF_MATCH, IF_NONE_MATCH};
    let weak = || Err(ConditionError::WeakTag { header: IF_MATCH });
    let list = || Err(ConditionError::List { header: IF_MATCH });
    let malformed = || Err(ConditionError::Malformed { header: IF_MATCH });
    let table = [
        (vec![], Ok(Precondition::None)),
        (vec![(IF_MATCH, "*")], Ok(Precondition::Exists)),
        (vec![(IF_MATCH, "\"7\"")], Ok(Precondition::Version(7))),
        (vec![(IF_MATCH, " \"7\" ")], Ok(Precondition::Version(7))),
        (vec![(IF_NONE_MATCH, "*")], Ok(Precondition::Absent)),
        (vec![(IF_NONE_MATCH, "\"7\"")], Err(ConditionError::NoneMatchVersion)),
        (vec![(IF_MATCH, "W/\"7\"")], weak()),
        (vec![(IF_MATCH, "\"7\", \"8\"")], list()),
        (vec![(IF_MATCH, "\"7\""), (IF_MATCH, "\"8\"")], list()),
        (vec![(IF_MATCH, "7")], malformed()),
        (vec![(IF_MATCH, "")], malformed()),
        (vec![(IF_MATCH, "\"abc\"")], malformed()),
        (vec![(IF_MATCH, "**")], malformed()),
        (vec![(IF_MATCH, "*"), (IF_NONE_MATCH, "*")], Err(ConditionError::Both)),
    ];
    for (pairs, want) in table {
        assert_eq!(Precondition::for_put(&headers(&pairs)), want, "{pairs:?}");
    }
}

#[test]
fn headers_that_do_not_apply_are_rejected() {
    let none_match = headers(&[(header::IF_NONE_MATCH, "*")]);
    let want = ConditionError::NotApplicable { header: header::IF_NONE_MATCH };
    assert_eq!(Precondition::for_delete(&none_match), Err(want));
    let if_match = headers(&[(header::IF_MATCH, "\"1\"")]);
    assert_eq!(Precondition::for_delete(&if_match), Ok(Precondition::Version(1)));
    let want = ConditionError::NotApplicable { header: header::IF_MATCH };
    assert_eq!(KnownVersions::of(&if_match), Err(want));
}

#[test]
fn a_precondition_written_as_a_header_parses_back() {
    let all = [
        Precondition::None,
        Precondition::Absent,
        Precondition::Exists,
        Precondition::Version(0),
        Precondition::Version(u64::MAX),
    ];
    for precondition in all {
        let map: HeaderMap = precondition.to_header().into_iter().collect();
        assert_eq!(Precondition::for_put(&map), Ok(precondition));
    }
}

#[test]
fn a_read_is_not_modified_when_the_version_is_known() {
    let known = |tags: &[&'static str]| {
        let pairs: Vec<_> = tags.iter().map(|tag| (header::IF_NONE_MATCH, *tag)).collect();
        KnownVersions::of(&headers(&pairs))
    };
    let is_known = |tags: &[&'static str], version| known(tags).expect("tags").contains(version);
    assert!(is_known(&["\"5\""], 5) && !is_known(&["\"5\""], 6));
    assert!(is_known(&["*"], 9) && !is_known(&[], 9));
    // Headers as sent by a cache with several versions, a compressing gateway, and a gateway with
    // its own tags.
    assert!(is_known(&["\"4\", W/\"5\"", "\"abc\""], 5));
    assert!(!is_known(&["\"abc\""], 5));
    assert!(known(&["5"]).is_err() && known(&["\"5\", "]).is_ok() && known(&[""]).is_err());
}

#[test]
fn consistency_and_route_accept_only_their_exact_names() {
    assert_eq!(Consistency::parse("linearizable"), Some(Consistency::Linearizable));
    assert_eq!(Consistency::parse("stale"), Some(Consistency::Stale));
    assert_eq!(Consistency::parse("Stale"), None);
    assert_eq!(Consistency::parse(""), None);
    assert_eq!(RouteMode::from_headers(&headers(&[])), Ok(RouteMode::Forward));
    assert_eq!(RouteMode::from_headers(&headers(&[(KV_ROUTE, "direct")])), Ok(RouteMode::Direct));
    assert!(RouteMode::from_headers(&headers(&[(KV_ROUTE, "any")])).is_err());
}

#[test]
fn a_timeout_is_a_positive_number_of_milliseconds() {
    let table =
        [("1500", Some(1500)), ("0", None), ("", None), ("-1", None), ("+1", None), ("1s", None)];
    for (text, want) in table {
        let mut headers = HeaderMap::new();
        headers.insert(KV_TIMEOUT_MS, text.parse().unwrap());
        let got = timeout(&headers).ok().flatten().map(|timeout| timeout.as_millis());
        assert_eq!(got, want, "{text}");
    }
    assert_eq!(timeout(&HeaderMap::new()), Ok(None));
}
