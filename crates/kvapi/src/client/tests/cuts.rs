//! Tests of the `KV-Cut` header in reads of whole partitions.

use http::Response;
use placement::PartitionId;

use super::mock::{MockNode, Reply, options};
use crate::client::{Client, ClientError, Contents};
use crate::contents::ContentsParams;
use crate::cuts::KV_CUT;

const ID: &str = "00000000000000a7";

/// Reads `cut` from a node that responds with `header`. Also returns the header that was sent.
async fn read(
    cut: Option<&str>,
    header: Option<&'static str>,
) -> (String, Result<Contents, ClientError>) {
    let node = MockNode::start("n1").await;
    node.reply(move |_, _| {
        let head = r#"{"cluster":"c","node":"n1","index":1,"version":1,"clock_ms":1}"#;
        let mut response = Response::new(format!("{head}\n").into());
        response
            .headers_mut()
            .extend(header.map(|it| (KV_CUT, http::HeaderValue::from_static(it))));
        Reply::Respond(response)
    });
    let params = ContentsParams {
        partition: PartitionId::new(0),
        stale: false,
        digest: false,
        alive_at_ms: 0,
        bytes_per_second: None,
    };
    let client = Client::new(&[node.address.parse().unwrap()], options());
    let contents = client.contents(&node.address, &params, cut, b"").await;
    let requests = node.requests();
    (requests[0].headers[KV_CUT].to_str().unwrap().to_owned(), contents)
}

#[tokio::test]
async fn a_read_of_a_cut_fails_unless_the_response_confirms_the_cut() {
    let (sent, contents) = read(Some(ID), Some(ID)).await;
    assert_eq!((sent.as_str(), contents.unwrap().cut()), (ID, Some(ID)));
    for header in [None, Some("needed"), Some("00000000000000a8")] {
        let (_, contents) = read(Some(ID), header).await;
        assert!(matches!(contents, Err(ClientError::Unexpected { .. })), "{header:?}");
    }
}

#[tokio::test]
async fn a_read_without_a_cut_says_so_and_learns_whether_a_cut_is_needed() {
    for header in [None, Some("needed")] {
        let (sent, contents) = read(None, header).await;
        let contents = contents.unwrap();
        assert_eq!(sent, "none");
        assert_eq!((contents.cut(), contents.needs_cut()), (None, header.is_some()));
    }
}
