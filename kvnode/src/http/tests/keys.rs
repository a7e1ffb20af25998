//! Tests of keys in the raw request path: every byte, in both encodings.

use kvapi::paths::{encode_key64, percent_encode};

use super::TestServer;
use super::fake::FakeNode;

#[tokio::test]
async fn every_byte_is_a_distinct_key_in_both_encodings() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    for byte in 0..=u8::MAX {
        let mut path = String::new();
        percent_encode(&[byte], &mut path);
        let put = connection.request(&format!("PUT /v1/kv/{path}"), "", &[byte]).await;
        assert_eq!(put.status, 204, "{path}");
    }
    for byte in 0..=u8::MAX {
        let path = encode_key64(&[byte]);
        let got = connection.request(&format!("GET /v1/kv64/{path}"), "", b"").await;
        assert_eq!((got.status, got.body), (200, vec![byte]), "{path}");
        assert!(server.backend().record(&[byte]).is_some());
    }
}

#[tokio::test]
async fn unescaped_path_bytes_are_taken_literally() {
    let server = TestServer::bootstrapped().await;
    for key in [
        "/",
        "//",
        "a//b",
        "a/../b",
        "..",
        ".",
        "./",
        "../../etc/passwd",
        "a/./b/",
        "a+b",
        "a;b=c",
        "a:b@c",
        "a&b=c",
        "~",
        "a!$'()*,",
        "[a]",
        "a|b",
        "a\\b",
        "{a}",
        "\"a\"",
        "^a",
        "\u{e9}",
    ] {
        let mut connection = server.connect().await;
        let put = connection.request(&format!("PUT /v1/kv/{key}"), "", b"v").await;
        assert_eq!(put.status, 204, "{key:?}: {put:?}");
        assert!(server.backend().record(key.as_bytes()).is_some(), "{key:?} became another key");
    }
}

#[tokio::test]
async fn an_absolute_request_target_names_the_same_key() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let put = connection.request("PUT http://localhost//v1/kv/a", "", b"v").await;
    assert_eq!((put.status, put.code().as_str()), (404, "no-such-route"));
    let put = connection.request("PUT http://localhost/v1/kv/a//b", "", b"v").await;
    assert_eq!(put.status, 204);
    assert!(server.backend().record(b"a//b").is_some());
}

#[tokio::test]
async fn the_longest_key_fits_fully_escaped_and_one_byte_more_is_rejected() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    for (length, status) in [(4096, 204), (4097, 414)] {
        let key = vec![0xff; length];
        let mut path = String::new();
        percent_encode(&key, &mut path);
        let put = connection.request(&format!("PUT /v1/kv/{path}"), "", b"v").await;
        assert_eq!(put.status, status, "percent, {length}");
        let path = encode_key64(&key);
        let put = connection.request(&format!("PUT /v1/kv64/{path}"), "", b"v").await;
        assert_eq!(put.status, status, "base64, {length}");
        assert_eq!(server.backend().record(&key).is_some(), status == 204);
    }
}

#[tokio::test]
async fn before_bootstrap_a_key_request_suggests_kvctl_init() {
    let limits = super::ClientLimits::default();
    let server = TestServer::start(FakeNode::uninitialised(), limits).await;
    let mut connection = server.connect().await;
    for (line, body) in
        [("GET /v1/kv/a", &b""[..]), ("PUT /v1/kv/a", b"v"), ("DELETE /v1/kv/a", b"")]
    {
        let response = connection.request(line, "", body).await;
        assert_eq!((response.status, response.code().as_str()), (503, "cluster-not-initialised"));
        assert_eq!(response.header("kv-ring-epoch"), Some("0"));
        assert_eq!(response.header("retry-after"), Some("1"));
        let text = String::from_utf8(response.body).unwrap();
        assert!(text.contains("kvctl init"), "{text}");
    }
}
