//! Tests of the requests that a scan sends.

use futures_util::TryStreamExt;

use super::mock::{MockNode, Reply, options};
use super::*;

#[tokio::test]
async fn a_scan_requests_only_the_remaining_keys_and_keeps_the_other_bound() {
    let node = MockNode::start("n1").await;
    node.reply(|_, before| {
        let page = match before {
            0 => r#"{"items":[{"key":"y","version":1},{"key":"x","version":1}],"next":"x"}"#,
            _ => r#"{"items":[{"key":"w","version":1}],"next":"w"}"#,
        };
        Reply::Respond(Response::new(page.into()))
    });
    let client = Client::new(&[node.address.parse().unwrap()], options());
    let scan = Scan::default().after("a").before("z").reverse(true).page_keys(2).limit(3);
    let keys: Vec<ListedKey> = client.scan_range(scan).try_collect().await.unwrap();
    assert!(keys.iter().map(|it| &it.key).eq(["y", "x", "w"]));
    let paths: Vec<String> = node.requests().into_iter().map(|seen| seen.path).collect();
    let first = "/v1/kv?limit=2&after_b64=YQ&before_b64=eg&reverse=true";
    assert_eq!(paths, [first, "/v1/kv?limit=1&after_b64=YQ&before_b64=eA&reverse=true"]);
}
