use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;
use crate::error::TargetFault;

/// Serves one request for each delay in seconds, status and error code.
async fn scripted(script: &'static [(u64, u16, &'static str)]) -> Bucket {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for &(seconds, status, code) in script {
            let (mut stream, mut head) =
                (BufReader::new(listener.accept().await.unwrap().0), String::new());
            tokio::spawn(async move {
                while stream.read_line(&mut head).await.unwrap() > 2 {}
                let length =
                    head.lines().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
                stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await.unwrap();
                sleep(Duration::from_secs(seconds)).await;
                let body =
                    format!("<Error><Code>{code}</Code><Message>as scripted</Message></Error>");
                let headers =
                    format!("connection: close\r\netag: \"1\"\r\ncontent-length: {}", body.len());
                stream
                    .write_all(format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}").as_bytes())
                    .await
                    .unwrap();
            });
        }
    });
    // An explicit proxy that is never used overrides the environment's.
    let settings = AmazonS3Builder::new()
        .with_proxy_url(&endpoint)
        .with_proxy_excludes("127.0.0.1")
        .with_endpoint(endpoint);
    Bucket::with_settings(
        "bucket",
        settings.with_access_key_id("id").with_secret_access_key("secret"),
    )
    .unwrap()
}

#[tokio::test]
async fn timeouts_and_conflicts_are_retried() {
    let bucket =
        scripted(&[(0, 400, "RequestTimeout"), (0, 409, "OperationAborted"), (0, 200, "")]).await;
    bucket.write("file", "contents".into()).await.unwrap();
    let bucket = scripted(&[
        (0, 404, ""),
        (0, 409, "ConditionalRequestConflict"),
        (0, 404, ""),
        (0, 200, ""),
    ])
    .await;
    assert!(bucket.create("file", "contents".into(), Atomicity::BestEffort).await.unwrap());
    let bucket = scripted(&[(0, 404, ""), (0, 412, "PreconditionFailed"), (0, 200, "")]).await;
    assert!(!bucket.create("file", "contents".into(), Atomicity::BestEffort).await.unwrap());
}

#[tokio::test]
async fn lasting_errors_name_their_cause() {
    let bucket = scripted(&[
        (0, 403, "InvalidObjectState"),
        (0, 403, "RequestTimeTooSkewed"),
        (0, 403, "AccessDenied"),
    ])
    .await;
    for (fault, hint) in [
        (Some(TargetFault::File), "cold storage"),
        (None, "clock"),
        (Some(TargetFault::Denied), "permissions"),
    ] {
        let error = bucket.read("file").await.unwrap_err();
        assert!(
            error.target_fault == fault && error.hint.as_ref().unwrap().contains(hint),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn a_slow_upload_completes_and_a_hung_upload_is_overtaken() {
    let upload =
        async |script| scripted(script).await.write("file", vec![0; 4 << 20].into()).await.unwrap();
    let create = async |script| {
        let bucket = scripted(script).await;
        bucket.create("file", vec![0; 4 << 20].into(), Atomicity::Required).await.unwrap()
    };

    tokio::join!(
        upload(&[(32, 200, ""), (0, 403, "")]),
        upload(&[(40, 403, ""), (0, 200, "")]),
        async { assert!(create(&[(0, 404, ""), (40, 403, ""), (0, 200, "")]).await) },
        async {
            assert!(!create(&[(0, 404, ""), (40, 403, ""), (0, 412, ""), (0, 200, "")]).await)
        },
    );
}

#[tokio::test]
async fn a_service_that_ignores_conditions_is_detected() {
    let probe =
        async |script| scripted(script).await.has_conditional_writes("probe").await.unwrap();

    assert!(probe(&[(0, 200, ""), (0, 412, "PreconditionFailed"), (0, 403, "")]).await);
    assert!(!probe(&[(0, 200, ""), (0, 200, ""), (0, 403, "")]).await);
}

#[test]
fn unusable_settings_are_rejected() {
    let at = |endpoint: &str| AmazonS3Builder::new().with_endpoint(endpoint);
    assert_eq!(check(&at("http://localhost:9000")), Ok(()));
    for endpoint in ["localhost:9000", "127.0.0.1:9000", "http://host ", "http://host:99900"] {
        assert!(check(&at(endpoint)).is_err(), "{endpoint}");
    }
    assert!(check(&at("https://host").with_access_key_id("id\r")).is_err());
}

#[tokio::test]
async fn a_chunk_that_this_user_may_not_read_is_not_marked_as_damaged() {
    // The body of an error also passes for an empty listing.
    let target = crate::Target {
        cipher: None,
        key: None,
        store: crate::target::Store::Bucket(
            scripted(&[
                (0, 403, "AccessDenied"),
                (0, 200, ""),
                (0, 403, "AccessDenied"),
                (0, 200, ""),
            ])
            .await,
        ),
    };
    let layer = backup_format::Layer::of(&backup_format::ChunkFile::pack(&[], target.naming()));
    assert!(!crate::ranges::chunks(&target, &[layer]).await.unwrap().unwrap_err().needs_mark());
}
