//! Tests of the responses under `/ui/`. Rendering in a browser is tested separately.

use kvapi::plans::{PLAN_PATH, PLAN_STAGE_PATH};
use serde_json::json;

use super::TestServer;
use super::fake::FakeNode;
use super::plans::Operator;
use super::raw::RawResponse;
use crate::frontend::limits::ClientLimits;

async fn get(server: &TestServer, path: &str) -> (RawResponse, String) {
    let response = server.connect().await.request(&format!("GET {path}"), "", b"").await;
    let body = String::from_utf8(response.body.clone()).unwrap();
    (response, body)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_agrees_with_the_api() {
    let operator = Operator::new().await;
    let page = async |path: &str| {
        let (response, body) = get(&operator.server, path).await;
        assert_eq!(response.status, 200, "{body}");
        body
    };
    let first = page("/ui/?key=%7Bcart%7D%2F7&node=n2").await;
    assert!(first.contains("all 16 partitions</h1>"), "{first}");
    assert!(first.contains("n4 holds no data yet: <code>kvctl join n4 --now</code>"), "{first}");
    let partition = operator.get("/v1/locate/%7Bcart%7D%2F7").await["partition"].to_string();
    assert!(first.contains(&format!("is in partition <strong>{partition}</strong>")), "{first}");
    assert!(first.contains("kvctl node show n2"), "{first}");

    let changes = json!({ "changes": [{ "change": "join", "node": "n4" }] });
    operator.post(PLAN_STAGE_PATH, changes).await;
    let draft = operator.get(PLAN_PATH).await;
    let replicas = draft["preview"]["copies_moved"].to_string();
    // The page is cached briefly, so wait for the cache to expire.
    super::raw::wait_for("the cached page to expire", || {
        operator.server.app.cluster_cache.is_expired()
    })
    .await;
    let staged = page("/ui/live").await;
    assert!(staged.contains("join n4 in zone z1"), "{staged}");
    assert!(staged.contains(&format!("{replicas} replicas to transfer")), "{staged}");
    assert!(!staged.contains("<html"), "{staged}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_redirects_to_the_web_ui() {
    let server = TestServer::start(FakeNode::uninitialised(), ClientLimits::default()).await;
    let (response, body) = get(&server, "/").await;
    assert_eq!((response.status, response.header("location")), (307, Some("/ui/")));
    assert!(body.contains("/ui/"), "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejections_are_rendered_as_html() {
    let server = TestServer::start(FakeNode::uninitialised(), ClientLimits::default()).await;
    for (path, status, text) in [
        ("/ui/", 503, "<code>kvctl init</code>"),
        ("/ui/live", 503, "<code>kvctl init</code>"),
        ("/ui/?colour=red", 400, "colour"),
        ("/ui/nothing", 404, "/ui/nothing"),
    ] {
        let (response, body) = get(&server, path).await;
        assert_eq!(response.status, status, "{path}: {body}");
        assert!(body.contains(text) && body.contains("id=\"page\""), "{path}: {body}");
        assert_eq!(response.header("content-type"), Some("text/html; charset=utf-8"), "{path}");
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    }
    let (response, _) = get(&server, "/ui").await;
    assert_eq!((response.status, response.header("location")), (308, Some("/ui/")));
    let posted = server.connect().await.request("POST /ui/", "", b"x").await;
    assert_eq!((posted.status, posted.header("allow")), (405, Some("GET, HEAD")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_asset_is_cacheable_only_if_its_version_matches() {
    let server = TestServer::bootstrapped().await;
    let (_, page) = get(&server, "/ui/").await;
    for file in ["style.css", "script.js"] {
        let at = page.find(&format!("{file}?v=")).unwrap();
        let link = page[at..].split('"').next().unwrap();
        let (response, text) = get(&server, &format!("/ui/{link}")).await;
        assert!(
            response.header("cache-control").unwrap().contains("immutable") && !text.is_empty()
        );
        let (response, _) = get(&server, &format!("/ui/{file}?v=1")).await;
        assert_eq!(response.header("cache-control"), Some("no-store"));
    }
}
