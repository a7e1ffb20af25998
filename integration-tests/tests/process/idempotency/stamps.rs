//! An abandoned attempt of a write never takes effect after its stamp has expired.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::TryStreamExt;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Connection, Reply, Request};
use kvapi::batch::{BatchOp, BatchRequest, OpKind};
use kvapi::{
    Client, ClientError, ClientOptions, GetOptions, IdempotencyKey, IncrementOptions, ListedKey,
    Outcome, Precondition, PutOptions, Retry, Routing, Scan,
};
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use crate::redis::http;

/// The clients' deadline. Their idempotency window is twice as long.
const DEADLINE: Duration = Duration::from_secs(1);

async fn start(nodes: usize) -> anyhow::Result<Cluster> {
    let options = ClusterOptions { nodes, partitions: 8, is_secure: false, ..Default::default() };
    Cluster::start(options).await
}

async fn read(client: &Client, key: &str) -> anyhow::Result<Option<String>> {
    let value = client.get(key.as_bytes(), GetOptions::default()).await?.into_value();
    Ok(value.map(|value| String::from_utf8_lossy(&value.bytes).into_owned()))
}

fn incr(key: &str) -> BatchOp {
    BatchOp { key: Some(key.to_owned()), ..BatchOp::new(OpKind::Incr) }
}

/// Returns the timeline, and the time on it.
async fn timeline(cluster: &Cluster) -> anyhow::Result<(String, u64)> {
    let request = Request::get("/v1/ring").header("KV-Stamp", "unknown");
    let header = wait_for("a timeline", READY_DEADLINE, async || {
        let reply = http(cluster, &request).await.map_err(|it| it.to_string())?;
        reply.header("kv-timeline").map(str::to_owned).ok_or_else(|| reply.to_string())
    });
    let header = header.await?;
    let (timeline, time_ms) = header.split_once('.').context("no time")?;
    Ok((timeline.to_owned(), time_ms.parse()?))
}

async fn send_to(cluster: &Cluster, node: usize, bytes: &[u8]) -> anyhow::Result<Reply> {
    let mut connection = Connection::open(&cluster.node(node).client_address()).await?;
    connection.send(bytes).await?;
    connection.receive(false).await
}

/// A proxy that passes requests for the ring on, and holds back all others.
struct HungProxy {
    address: String,
    requests: tokio::sync::mpsc::UnboundedReceiver<Vec<u8>>,
}

impl HungProxy {
    async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let node = cluster.node(0).client_address();
        let (sender, requests) = tokio::sync::mpsc::unbounded_channel();

        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (node, sender) = (node.clone(), sender.clone());
                tokio::spawn(async move {
                    let held = Self::serve(client, &node).await.unwrap_or_default();
                    let _ = held.map(|request| sender.send(request));
                });
            }
        });
        Ok(Self { address, requests })
    }

    /// Returns the connection's write, once its client has given up.
    async fn serve(
        mut client: tokio::net::TcpStream,
        node: &str,
    ) -> std::io::Result<Option<Vec<u8>>> {
        let mut server = tokio::net::TcpStream::connect(node).await?;
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();

        let requests = async {
            let mut request = Vec::with_capacity(4096);
            while from_client.read_buf(&mut request).await? > 0 {
                if request.starts_with(b"GET ") {
                    tokio::io::AsyncWriteExt::write_all(&mut to_server, &request).await?;
                    request.clear();
                }
            }
            Ok((!request.is_empty()).then_some(request))
        };
        tokio::select! {
            held = requests => held,
            copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(|_| None),
        }
    }

    /// Returns a client that knows the cluster's time.
    async fn client(&self) -> anyhow::Result<Client> {
        let options = ClientOptions { routing: Routing::Any, ..ClientOptions::default() };
        let client = Client::connect(&[self.address.parse()?], options).await?;
        Ok(client.with_deadline(DEADLINE).with_multiplexing(false))
    }
}

async fn listed(client: &Client, prefix: &str) -> anyhow::Result<Vec<ListedKey>> {
    Ok(client.scan_range(Scan::prefix(prefix.to_owned())).try_collect().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_write_takes_effect_after_a_proxy_has_held_it_back() -> anyhow::Result<()> {
    let cluster = start(3).await?;
    let direct = cluster.routing_client(READY_DEADLINE).await?;
    let put = PutOptions::default();
    direct.put(b"kept", "v".into(), &put).await?;
    let kept = listed(&direct, "kept").await?;

    timeline(&cluster).await?;
    let mut proxy = HungProxy::start(&cluster).await?;
    let plain = proxy.client().await?;
    let keyed = plain.with_idempotency_key(IdempotencyKey::new("a")?.with_window(DEADLINE)?);
    let batch = |atomic| BatchRequest { ops: vec![incr("{b}1"), incr("{b}2")], atomic };
    let spread = (0..8).map(|number| incr(&format!("txn{number}"))).collect();

    let (independent, atomic, increment) = (batch(false), batch(true), IncrementOptions::default());
    let errors = tokio::join!(
        async { plain.put(b"put", "v".into(), &put).await.err() },
        async { plain.delete(b"kept", Precondition::None).await.err() },
        async { plain.delete_listed(&kept).await.err() },
        async { keyed.increment(b"incr", 1, &increment).await.err() },
        async { keyed.append(b"append", "v".into()).await.err() },
        async { keyed.batch(&independent).await.err() },
        async { keyed.batch(&atomic).await.err() },
        async { keyed.txn(spread).await.err() },
    );
    let errors: [_; 8] = errors.into();
    ensure!(errors.iter().all(|it| matches!(it, Some(ClientError::Unknown { .. }))), "{errors:?}");

    hold(DEADLINE + DEADLINE / 4).await;
    ensure!(proxy.requests.len() >= errors.len(), "{} were held", proxy.requests.len());
    while let Ok(request) = proxy.requests.try_recv() {
        // At least two of the nodes forward the write.
        for node in 0..3 {
            let reply = wait_for("the leader's response", READY_DEADLINE, async || {
                let reply = send_to(&cluster, node, &request).await.map_err(|it| it.to_string())?;
                let code = reply.problem().map(|problem| problem.code);
                let is_early = code == Some(kvapi::ProblemCode::NoLeader);
                if is_early { Err(reply.to_string()) } else { Ok(reply) }
            });
            let reply = reply.await?;
            let problem = reply.problem().filter(|problem| problem.is_stamp_rejected());
            let request = String::from_utf8_lossy(&request);
            let problem = problem.with_context(|| format!("{request}: {reply}"))?;
            let has_key = request.contains("idempotency-key");
            ensure!((problem.outcome == Outcome::Unknown) == has_key, "{request}: {reply}");
        }
    }

    let keys = listed(&direct, "").await?;
    ensure!(keys == kept, "{keys:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generated_key_replays_its_write_and_fails_after_its_window() -> anyhow::Result<()> {
    let cluster = start(1).await?;
    let direct = cluster.routing_client(READY_DEADLINE).await?;
    direct.put(b"warm", "v".into(), &PutOptions::default()).await?;
    let client = direct.with_deadline(DEADLINE);
    let key = client.generate_idempotency_key(2 * DEADLINE).await?;

    // Each repetition starts from the key's text, as another process would.
    let repeat = async || {
        let client = client.with_idempotency_key(IdempotencyKey::new(key.as_str())?);
        client.increment(b"n", 1, &IncrementOptions::default()).await
    };
    ensure!(!repeat().await?.1.is_repeat && repeat().await?.1.is_repeat);

    let late = wait_for("the end of the window", READY_DEADLINE, async || {
        repeat().await.map_or_else(Ok, |it| Err(format!("{it:?}")))
    });
    let ClientError::Unknown { reason } = late.await? else { bail!("the outcome is known") };
    ensure!(reason.contains("window has ended"), "{reason}");
    ensure!(read(&direct, "n").await?.as_deref() == Some("1"));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_keep_writing_after_a_restart_of_all_nodes() -> anyhow::Result<()> {
    let cluster = start(1).await?;
    let mut clients = Vec::new();
    for _ in 0..4 {
        let client = cluster.routing_client(READY_DEADLINE).await?;
        client.increment(b"n", 1, &IncrementOptions::default()).await?;
        clients.push(client);
    }
    let unused_key = clients[0].generate_idempotency_key(Duration::from_secs(600)).await?;
    let (before, _) = timeline(&cluster).await?;

    cluster.node(0).kill()?;
    cluster.restart(0).await?;

    clients[0].put(b"put", "v".into(), &PutOptions::default()).await?;
    let batch = BatchRequest { ops: vec![incr("n"), incr("other")], atomic: false };
    let results = clients[1].batch(&batch).await?.results;
    ensure!(results.iter().all(|result| result.outcome == Outcome::Applied), "{results:?}");
    clients[2].txn(vec![incr("n"), incr("other")]).await?;
    let retry = clients[3].with_idempotency_key(unused_key);
    let (count, _) = retry.increment(b"n", 1, &IncrementOptions::default()).await?;

    ensure!(count == 7, "{count}");
    ensure!(timeline(&cluster).await?.0 != before);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_explains_each_stamp_that_it_rejects() -> anyhow::Result<()> {
    let cluster = start(1).await?;
    let (timeline, now_ms) = timeline(&cluster).await?;
    let other = if timeline == "00000000" { "00000001" } else { "00000000" };
    let batch = json!({"ops": [{"op": "incr", "key": "k"}, {"op": "delete", "key": "k"}]});

    let cases = [
        ("unknown".to_owned(), 428, Retry::Safe),
        (format!("{timeline}.{}.60000", now_ms - 60_000), 409, Retry::ReadFirst),
        (format!("{timeline}.{}.60000", now_ms + 600_000), 409, Retry::ReadFirst),
        // The stamp must not outlast the default window of ten minutes.
        (format!("{timeline}.{}.900000", now_ms - 600_000), 409, Retry::ReadFirst),
        (format!("{other}.{now_ms}.60000"), 409, Retry::ReadFirst),
        (format!("{timeline}.{now_ms}"), 400, Retry::No),
    ];
    for (stamp, status, retry) in cases {
        for request in [Request::put("/v1/kv/k", "v"), Request::post_json("/v1/batch", &batch)] {
            let request = request.header("Idempotency-Key", "a").header("KV-Stamp", &stamp);
            let reply = http(&cluster, &request).await?;
            let problem = reply.problem().with_context(|| format!("{stamp}: {reply}"))?;
            ensure!((reply.status, problem.retry) == (status, retry), "{stamp}: {reply}");
            ensure!(reply.header("kv-timeline").is_some(), "{stamp}: {reply}");
        }
    }
    ensure!(read(cluster.client(), "k").await?.is_none());

    let valid = format!("{timeline}.{now_ms}.60000");
    let reply = http(&cluster, &Request::put("/v1/kv/k", "v").header("KV-Stamp", valid)).await?;
    ensure!(reply.status == 204, "{reply}");
    cluster.finish()
}
