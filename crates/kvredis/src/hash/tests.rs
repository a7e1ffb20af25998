use kvcore::Version;
use proptest::prelude::*;

use super::*;

fn record(value: impl Into<Bytes>) -> Record {
    let content_type = Some(CONTENT_TYPE.to_owned());
    Record { version: Version(1), expires_at_ms: None, content_type, value: value.into() }
}

fn reads(field: &Bytes) -> [HashRead; 6] {
    [
        HashRead::Get(field.clone()),
        HashRead::GetMany(vec!["z".into(), field.clone(), "a".into(), field.clone()]),
        HashRead::Exists(field.clone()),
        HashRead::ValueLength(field.clone()),
        HashRead::Length,
        HashRead::All,
    ]
}

#[test]
fn the_stored_form_is_the_documented_one() {
    let pairs: [(&[u8], &[u8]); 3] = [(b"name", b"Ada"), (b"\xff", b"base64:"), (b"", b"\"")];
    let value = encode(pairs.map(|(field, value)| (field.into(), value.into()))).unwrap();
    assert_eq!(value, r#"{"name":"Ada","base64:/w==":"base64:YmFzZTY0Og==","":"\""}"#);
    assert_eq!(Hash::of(Some(&record(value.clone()))).unwrap().encode(), value);
}

#[test]
fn deleted_fields_release_their_memory() {
    let fields: Vec<Bytes> = (0..1000).map(|number| format!("{number}").into()).collect();
    let mut hash = Hash::default();
    fields.iter().for_each(|field| hash.insert(field.clone(), Bytes::new()));
    assert_eq!(hash.delete(&fields[1..], usize::MAX), Ok(999));
    assert!(hash.fields.capacity() < 10, "{}", hash.fields.capacity());
}

#[test]
fn every_read_rejects_a_value_that_is_not_an_object_of_strings() {
    let invalid: [&[u8]; 6] = [
        b"[]",
        br#"{"a":"1","b":1}"#,
        br#"{"a":"1","b":"base64:!"}"#,
        br#"{"a":"1"} x"#,
        br#"{"a":"1""#,
        b"{\"a\":\"1\",\"b\":\"\xff\"}",
    ];
    for value in invalid {
        for read in reads(&"a".into()) {
            assert!(read.execute(Some(&record(value))).is_err(), "{read:?} of {value:?}");
        }
    }
}

#[test]
fn an_object_from_http_may_have_spaces_escapes_and_repeated_fields() {
    let record = record(r#" { "a": "1", "b": "2", "\u0061": "\u0033" } "#);
    let mut hash = Hash::of(Some(&record)).unwrap();
    let canonical = r#"{"a":"3","b":"2"}"#;
    assert_eq!((hash.stored_bytes(), hash.encode()), (canonical.len(), canonical.into()));
    for read in reads(&"a".into()) {
        assert_eq!(read.execute(Some(&record)), Ok(hash.read(&read)), "{read:?}");
    }
}

#[test]
fn capacity_is_reserved_only_for_real_fields() {
    assert_eq!(json::estimate_pairs(br#"{"a":"\"\"\"\"","b":""}"#), 2);

    let repeated = format!("{{{}}}", [r#""a":"""#; 100].join(","));
    let hash = Hash::of(Some(&record(repeated))).unwrap();
    assert!(hash.fields.capacity() < 10, "{}", hash.fields.capacity());
}

/// Returns the stored form of a value, computed by `serde_json` alone. The value must have no base64.
fn canonical(value: &[u8]) -> Option<Bytes> {
    let fields: IndexMap<String, String> = serde_json::from_slice(value).ok()?;
    Some(serde_json::to_vec(&fields).unwrap().into())
}

#[test]
fn a_value_with_any_changed_byte_is_parsed_and_encoded_as_by_serde() {
    let plain = br#"{"a":"1","":"x,y","b":":","a":""}"#;
    let insertions = (0..=u8::MAX).map(|byte| vec![byte]).chain([Vec::new()]);

    for inserted in insertions {
        for (at, removed) in (0..=plain.len()).flat_map(|at| [(at, 0), (at, 1)]) {
            let rest = plain.get(at + removed..).unwrap_or_default();
            let value = [&plain[..at], &inserted[..], rest].concat();

            let hash = Hash::of(Some(&record(value.clone()))).ok();
            assert_eq!(hash.map(|mut it| it.encode()), canonical(&value), "{value:?}");
        }
    }
}

#[test]
fn base64_after_plain_fields_is_decoded() {
    let record = record(r#"{"a":"1","b":"2","a":"3","c":"base64:/w==","base64:Yg==":"4"}"#);
    let mut hash = Hash::of(Some(&record)).unwrap();
    assert_eq!(hash.encode(), r#"{"a":"3","b":"4","c":"base64:/w=="}"#);
    assert_eq!(HashRead::Length.execute(Some(&record)), Ok(Reply::count(3)));
}

fn any_text() -> impl Strategy<Value = Bytes> {
    let texts: [&[u8]; 8] =
        [b"", b"a", b"b", b"\"\\\n\x01", b"\xff", b"base64:", "\u{e9}".as_bytes(), b"0123456789"];
    prop::sample::select(texts.map(Bytes::from_static).to_vec())
}

fn any_write() -> impl Strategy<Value = HashWrite> {
    prop_oneof![
        prop::collection::vec((any_text(), any_text()), 1..4).prop_map(HashWrite::Set),
        prop::collection::vec(any_text(), 1..3).prop_map(HashWrite::Delete),
    ]
}

proptest! {
    #[test]
    fn a_hash_keeps_its_order_and_tracks_its_exact_size(
        writes in prop::collection::vec(any_write(), 1..24),
        field in any_text(),
    ) {
        const BYTES_MAX: usize = 80;
        let (mut hash, mut model) = (Hash::default(), IndexMap::<Bytes, Bytes>::new());
        for write in writes {
            let mut next = model.clone();
            match &write {
                HashWrite::Set(pairs) => next.extend(pairs.clone()),
                HashWrite::Delete(fields) => next.retain(|field, _| !fields.contains(field)),
                other => unreachable!("{other:?}"),
            }
            let fits = encode(next.clone()).is_none_or(|value| value.len() <= BYTES_MAX);
            let reply = hash.write(&write, BYTES_MAX).ok().map(|(reply, _)| reply);
            prop_assert_eq!(reply, fits.then(|| Reply::count(next.len().abs_diff(model.len()))));
            if fits {
                model = next;
            }
        }
        let stored = encode(model).map(record);
        if let Some(Record { value, .. }) = &stored {
            prop_assert_eq!((hash.stored_bytes(), hash.encode()), (value.len(), value.clone()));

            let mut parsed = Hash::of(stored.as_ref()).unwrap();
            prop_assert_eq!((parsed.stored_bytes(), parsed.encode()), (value.len(), value.clone()));
        }
        for read in reads(&field) {
            prop_assert_eq!(read.execute(stored.as_ref()), Ok(hash.read(&read)));
        }
    }
}
