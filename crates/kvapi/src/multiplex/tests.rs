use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn request_with_head(head: &'static str) -> Result<Request<Bytes>, FrameError> {
    Frame { kind: Kind::Request, id: 1, head: head.into(), body: Bytes::new() }.into_request()
}

#[test]
fn a_request_has_the_documented_bytes_and_is_taken_only_when_complete() {
    let request = Request::put("/v1/kv/a?ttl=1").header("if-match", "\"7\"");
    let mut encoded = BytesMut::new();
    encode_request(&mut encoded, 258, &request.body(Bytes::from("v\n")).unwrap());
    assert_eq!(
        &encoded[..],
        b"\x01\0\0\0\0\0\0\x01\x02\0\x1f\0\0\0\x02PUT\n/v1/kv/a?ttl=1\nif-match\n\"7\"v\n"
    );
    for length in 0..encoded.len() {
        assert_eq!(Frame::take(&mut BytesMut::from(&encoded[..length]), 100), Ok(None));
    }
    let frame = Frame::take(&mut encoded, 100).unwrap().unwrap();
    assert_eq!((frame.kind, frame.id, encoded.len()), (Kind::Request, 258, 0));
    let request = frame.into_request().unwrap();
    assert_eq!(request.uri(), "/v1/kv/a?ttl=1");
    assert_eq!(request.headers()["if-match"], "\"7\"");
    assert_eq!(request.body(), "v\n");
}

#[test]
fn an_oversized_frame_is_rejected_before_it_arrives() {
    let mut prefix = BytesMut::from(&b"\x01\0\0\0\0\0\0\0\x01\0\0\xff\xff\xff\xff"[..]);
    assert_eq!(Frame::take(&mut prefix, 100), Err(FrameError::TooLarge(100)));
}

#[test]
fn invalid_heads_are_rejected() {
    assert!(request_with_head("GET\n/v1/kv/a\nKV-Route\n").is_ok());
    for head in [
        "",
        "GET",
        "GET\n/v1/kv/order#17",
        "GET\nhttp://other/v1/kv/a",
        "GET\n/v1/kv/a b",
        "GET\n/v1/kv/a\nkv-route",
        "GET\n/v1/kv/a\nkv route\ndirect",
        "GET\n/v1/kv/a\nkv-route\ndirect\r",
    ] {
        assert!(request_with_head(head).is_err(), "{head:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_response_keeps_its_body_and_headers(id: u64, body: Vec<u8>, number: u64) {
        let response = Response::builder().status(412).header("kv-expires-at", number);
        let response = response.body(Bytes::from(body)).unwrap();
        let mut encoded = BytesMut::new();
        encode_response(&mut encoded, id, &response);
        let frame = Frame::take(&mut encoded, PART_BYTES_MAX).unwrap().unwrap();
        prop_assert_eq!(frame.id, id);
        let decoded = frame.into_response().unwrap();
        prop_assert_eq!(decoded.status(), response.status());
        prop_assert_eq!(decoded.headers(), response.headers());
        prop_assert_eq!(decoded.body(), response.body());
    }
}
