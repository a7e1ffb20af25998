//! Tests of the responses under `/ui/`. Rendering in a browser is tested separately.

use kvapi::plans::{PLAN_PATH, PLAN_STAGE_PATH};
use serde_json::json;

use super::TestServer;
use super::fake::Fake;
use super::plans::Operator;
use super::raw::RawAnswer;
use crate::frontend::limits::ClientLimits;

async fn get(server: &TestServer, path: &str) -> (RawAnswer, String) {
    let answer = server.connect().await.ask(&format!("GET {path}"), "", b"").await;
    let body = String::from_utf8(answer.body.clone()).unwrap();
    (answer, body)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_says_what_the_calls_say() {
    let operator = Operator::new().await;
    let page = async |path: &str| {
        let (answer, body) = get(&operator.server, path).await;
        assert_eq!(answer.status, 200, "{body}");
        body
    };
    let first = page("/ui/?key=%7Bcart%7D%2F7&node=n2").await;
    assert!(first.contains("all 16 partitions</h1>"), "{first}");
    assert!(first.contains("n4 holds no data yet: <code>kvctl join n4 --now</code>"), "{first}");
    let place = operator.get("/v1/locate/%7Bcart%7D%2F7").await["partition"].to_string();
    assert!(first.contains(&format!("is in partition <strong>{place}</strong>")), "{first}");
    assert!(first.contains("kvctl node show n2"), "{first}");

    let changes = json!({ "changes": [{ "change": "join", "node": "n4" }] });
    operator.post(PLAN_STAGE_PATH, changes).await;
    let draft = operator.get(PLAN_PATH).await;
    let copies = draft["preview"]["copies_moved"].to_string();
    // The page is cached briefly, so wait for the cache to expire.
    super::raw::wait_for("the cached page to expire", || operator.server.app.last_look.is_old())
        .await;
    let staged = page("/ui/live").await;
    assert!(staged.contains("join n4 in zone z1"), "{staged}");
    assert!(staged.contains(&format!("{copies} replicas to transfer")), "{staged}");
    assert!(!staged.contains("<html"), "{staged}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_redirects_to_the_web_ui() {
    let server = TestServer::start(Fake::uninitialised(), ClientLimits::default()).await;
    let (answer, body) = get(&server, "/").await;
    assert_eq!((answer.status, answer.header("location")), (307, Some("/ui/")));
    assert!(body.contains("/ui/"), "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_is_refused_is_told_as_a_page() {
    let server = TestServer::start(Fake::uninitialised(), ClientLimits::default()).await;
    for (path, status, text) in [
        ("/ui/", 503, "<code>kvctl init</code>"),
        ("/ui/live", 503, "<code>kvctl init</code>"),
        ("/ui/?colour=red", 400, "colour"),
        ("/ui/nothing", 404, "/ui/nothing"),
    ] {
        let (answer, body) = get(&server, path).await;
        assert_eq!(answer.status, status, "{path}: {body}");
        assert!(body.contains(text) && body.contains("id=\"page\""), "{path}: {body}");
        assert_eq!(answer.header("content-type"), Some("text/html; charset=utf-8"), "{path}");
        let policy = answer.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    }
    let (answer, _) = get(&server, "/ui").await;
    assert_eq!((answer.status, answer.header("location")), (308, Some("/ui/")));
    let posted = server.connect().await.ask("POST /ui/", "", b"x").await;
    assert_eq!((posted.status, posted.header("allow")), (405, Some("GET, HEAD")));
}

#[tokio::test(flavor = "multi_thread")]
async fn browsers_keep_a_file_only_if_it_is_the_one_that_the_page_means() {
    let server = TestServer::founded().await;
    let (_, page) = get(&server, "/ui/").await;
    for file in ["style.css", "script.js"] {
        let at = page.find(&format!("{file}?v=")).unwrap();
        let link = page[at..].split('"').next().unwrap();
        let (answer, text) = get(&server, &format!("/ui/{link}")).await;
        assert!(answer.header("cache-control").unwrap().contains("immutable") && !text.is_empty());
        let (answer, _) = get(&server, &format!("/ui/{file}?v=1")).await;
        assert_eq!(answer.header("cache-control"), Some("no-store"));
    }
}
