//! Tests of backup and restore requests: one node can restore what a client has read from another.

use backup_format::{ContentDigest, StreamElement};
use bytes::{Bytes, BytesMut};
use kvapi::contents::ContentsParams;
use kvapi::{Client, ClientOptions, ProblemCode};
use kvcore::Version;
use placement::PartitionId;

use super::TestServer;

fn client(server: &TestServer) -> (Client, String) {
    let address = server.address.to_string();
    (Client::new(&[address.parse().unwrap()], ClientOptions::default()), address)
}

fn params(partition: u32, digest: bool) -> ContentsParams {
    ContentsParams {
        partition: PartitionId::new(partition),
        stale: false,
        digest,
        alive_at_ms: 0,
        bytes_per_second: Some(1 << 20),
    }
}

async fn read(server: &TestServer, digest: bool) -> Bytes {
    let (client, address) = client(server);
    let mut contents = client.contents(&address, &params(3, digest), None, b"").await.unwrap();
    assert_eq!((contents.head.index, &contents.head.node[..]), (7, "n1"));
    let mut bytes = BytesMut::new();
    while let Some(piece) = contents.next().await.unwrap() {
        bytes.extend_from_slice(&piece);
    }
    bytes.freeze()
}

#[tokio::test]
async fn contents_of_one_node_are_restored_on_another_with_higher_versions() {
    let (server, other) = (TestServer::bootstrapped().await, TestServer::bootstrapped().await);
    let mut connection = server.connect().await;
    let text = "Content-Type: text/plain\r\n";
    connection.request("PUT /v1/kv/a?ttl=3600", text, b"first").await;
    connection.request("PUT /v1/kv/%FF", "", b"").await;
    let exported = read(&server, false).await;
    client(&other).0.restore(1 << 40, exported.clone()).await.unwrap();
    assert_eq!(read(&other, false).await, exported);
    assert_eq!(other.backend().record(b"a").unwrap().version, Version((1 << 40) + 1));

    let mut digest = ContentDigest::default();
    let mut rest = exported.clone();
    while let Some(StreamElement::Item(item)) = StreamElement::take(&mut rest).unwrap() {
        digest.add(item.as_bytes());
    }
    let end = StreamElement::take(&mut read(&other, true).await).unwrap();
    assert_eq!(end, Some(StreamElement::End(digest)));
    assert_eq!(digest.records, 2);
}

#[tokio::test]
async fn truncated_or_corrupt_contents_are_not_restored() {
    let server = TestServer::bootstrapped().await;
    server.connect().await.request("PUT /v1/kv/a", "", b"first").await;
    let exported = read(&server, false).await;
    let (client, address) = client(&server);
    let mut changed = exported.to_vec();
    changed[5] ^= 1;
    for wrong in
        [exported.slice(..exported.len() - 1), exported.slice(..8), changed.into(), Bytes::new()]
    {
        let error = client.restore(0, wrong).await.unwrap_err();
        assert_eq!(error.problem().unwrap().code, ProblemCode::MalformedRequest);
    }
    let error = client.contents(&address, &params(4096, false), None, b"").await.unwrap_err();
    assert_eq!(error.problem().unwrap().code, ProblemCode::NoSuchPartition);
}

#[tokio::test]
async fn versions_are_not_raised_to_the_end_of_their_range() {
    let server = TestServer::bootstrapped().await;
    let highest = Version::RAISED_MAX.get();
    for (above, status) in [(highest, 204), (highest + 1, 400), (u64::MAX, 400)] {
        let line = format!("PUT /v1/admin/contents?above={above}");
        let response =
            server.connect().await.request(&line, "", &[0; backup_format::END_BYTES]).await;
        assert_eq!(response.status, status, "{above}");
    }
}
