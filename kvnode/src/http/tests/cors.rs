//! Tests of cross-origin requests.

use super::fake::FakeNode;
use super::{ClientLimits, HttpSecurity, TestServer};

const ALLOWED: &str = "https://app.example";
const PREFLIGHT: &str = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: authorization,if-match\r\n";

#[tokio::test]
async fn only_allowed_origins_may_call_the_api() {
    let (host_names, allowed_origins) = (vec!["t".to_owned()], vec![ALLOWED.to_owned()]);
    let security = HttpSecurity { host_names, allowed_origins, audit: None };
    let open = TestServer::start_secured(
        FakeNode::bootstrapped(),
        ClientLimits::default(),
        None,
        security,
    )
    .await;
    let closed = TestServer::bootstrapped().await;
    for (server, origin, is_allowed) in [
        (&open, ALLOWED, true),
        (&open, "https://app.example.other.example", false),
        (&open, "http://app.example", false),
        (&open, "null", false),
        (&closed, ALLOWED, false),
    ] {
        for (request, headers, status) in [
            ("OPTIONS /v1/kv/a", PREFLIGHT, 204),
            ("PUT /v1/kv/a", "", 204),
            ("GET /v1/kv/b", "", 404),
        ] {
            let headers = format!("Origin: {origin}\r\n{headers}");
            let got = server.connect().await.request(request, &headers, b"").await;
            let want = if is_allowed { (status, Some(origin)) } else { (403, None) };
            assert_eq!(
                (got.status, got.header("access-control-allow-origin")),
                want,
                "{request} {origin}"
            );
        }
    }
    let headers = format!("Origin: {ALLOWED}\r\n{PREFLIGHT}");
    let got = open.connect().await.request("OPTIONS /v1/batch", &headers, b"").await;
    assert_eq!(got.header("access-control-allow-headers"), Some("authorization,if-match"));
    assert_eq!(
        (got.header("vary"), got.header("access-control-allow-credentials")),
        (Some("origin"), None)
    );
}
