//! Tests of partial reads, and of what caches are told.

use super::TestServer;

const DIGITS: &str = "0123456789";

#[tokio::test]
async fn a_single_range_is_served_and_any_other_is_ignored() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.request("PUT /v1/kv/digits", "", DIGITS.as_bytes()).await;
    connection.request("PUT /v1/kv/empty", "", b"").await;

    for (key, range, status, content_range, body) in [
        ("digits", "bytes=0-0", 206, "bytes 0-0/10", "0"),
        ("digits", "Bytes=2-4", 206, "bytes 2-4/10", "234"),
        ("digits", "bytes=0-", 206, "bytes 0-9/10", DIGITS),
        ("digits", "bytes=9-10", 206, "bytes 9-9/10", "9"),
        ("digits", "bytes=8-99999999999999999999999", 206, "bytes 8-9/10", "89"),
        ("digits", "bytes=-3", 206, "bytes 7-9/10", "789"),
        ("digits", "bytes=-11", 206, "bytes 0-9/10", DIGITS),
        ("digits", "bytes= 1-2,", 206, "bytes 1-2/10", "12"),
        ("digits", "bytes=10-", 416, "bytes */10", ""),
        ("digits", "bytes=-0", 416, "bytes */10", ""),
        ("digits", "bytes=4-2", 200, "", DIGITS),
        ("digits", "bytes=0-1,4-5", 200, "", DIGITS),
        ("digits", "bytes=+1-2", 200, "", DIGITS),
        ("digits", "bytes=-", 200, "", DIGITS),
        ("digits", "lines=1-2", 200, "", DIGITS),
        ("digits", "", 200, "", DIGITS),
        ("empty", "bytes=0-", 416, "bytes */0", ""),
        ("empty", "bytes=4-2", 200, "", ""),
        ("empty", "bytes=-1", 200, "", ""),
        ("absent", "bytes=0-1", 404, "", ""),
    ] {
        let header = format!("Range: {range}\r\n");
        let response = connection.request(&format!("GET /v1/kv/{key}"), &header, b"").await;

        assert_eq!(response.status, status, "{key} {range}");
        assert_eq!(response.header("content-range").unwrap_or(""), content_range, "{key} {range}");
        assert!(status >= 400 || response.body == body.as_bytes(), "{key} {range}: {response:?}");
    }

    let head = connection.request("HEAD /v1/kv/digits", "Range: bytes=0-0\r\n", b"").await;
    assert_eq!((head.status, head.header("content-length")), (200, Some("10")));
    assert_eq!(head.header("accept-ranges"), Some("bytes"));
}

#[tokio::test]
async fn conditions_are_evaluated_before_a_range() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let value: Vec<u8> = (0..=250).cycle().take(200_000).collect();
    connection.request("PUT /v1/kv/a", "", &value).await;

    for (condition, status, body) in [
        (r#"If-Range: "1""#, 206, &value[50_000..]),
        (r#"If-Range: "2""#, 200, &value),
        (r#"If-Range: W/"1""#, 200, &value),
        ("If-Range: Fri, 01 Jan 2100 00:00:00 GMT", 200, &value),
        (r#"If-None-Match: "1""#, 304, &[]),
        (r#"If-Match: "2""#, 412, &[]),
    ] {
        let headers = format!("Range: bytes=50000-\r\n{condition}\r\n");
        let response = connection.request("GET /v1/kv/a", &headers, b"").await;

        assert_eq!(response.status, status, "{condition}");
        assert!(status == 412 || response.body == body, "{condition}");
    }
}

#[tokio::test]
async fn a_cache_that_revalidates_learns_the_new_expiry() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.request("PUT /v1/kv/a?ttl=1", "", b"v").await;
    connection.request("POST /v1/kv/a?op=touch&ttl=2", "", b"").await;

    let response = connection.request("GET /v1/kv/a", "If-None-Match: \"1\"\r\n", b"").await;

    assert_eq!(response.status, 304);
    assert_eq!(response.header("kv-expires-at"), Some("2000"));
    assert_eq!(response.header("cache-control"), Some("no-cache"));
}
