//! Watches while nodes die and partitions move.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::{Stream, StreamExt};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::{PLAN_DEADLINE, finish, kvctl_ok, serve, wait_plan};
use integration_tests::wait::{hold, holds_within, wait_for};
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::headers::Precondition;
use kvapi::plans::PlanRecord;
use kvapi::{Client, ClientError, ClientOptions, PutOptions, WatchOptions, Watched};
use kvcore::partition::EVENTS_MAX;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

const WRITERS: usize = 4;
const KEYS_PER_WRITER: usize = 8;
const CALL_DEADLINE: Duration = Duration::from_secs(15);
/// Time for a watcher to receive all events after the last write.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(30);

/// Each key's changes in order: the version of each put, or `None` for a delete.
type Histories = BTreeMap<String, Vec<Option<u64>>>;

/// Puts and deletes this writer's own keys in turn, one write at a time.
async fn write(
    client: Client,
    number: usize,
    is_over: Arc<AtomicBool>,
) -> anyhow::Result<Histories> {
    let mut written = Histories::new();
    let options = PutOptions { once: true, ..PutOptions::default() };
    for round in 0.. {
        if is_over.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("w/{number}/{}", round % KEYS_PER_WRITER);
        let is_put = round / KEYS_PER_WRITER % 3 < 2;
        let history = written.entry(key.clone()).or_default();
        if is_put {
            let response = client.put(key.as_bytes(), round.to_string().into(), &options).await?;
            history.push(Some(response.version.context("the put returned no version")?));
        } else {
            let last =
                history.last().copied().flatten().context("the key was not written before")?;
            client.delete(key.as_bytes(), Precondition::Version(last)).await?;
            history.push(None);
        }
        hold(Duration::from_millis(2)).await;
    }
    Ok(written)
}

/// Records a watch's events until they equal `expected`.
async fn collect_events(
    watch: impl Stream<Item = Result<Watched, ClientError>>,
    expected: &Mutex<Option<Histories>>,
) -> anyhow::Result<Histories> {
    let (mut observed, mut versions) = (Histories::new(), BTreeMap::new());
    let mut watch = std::pin::pin!(watch);
    while let Some(watched) = watch.next().await {
        let (key, version, is_put) = match watched? {
            Watched::Put { key, version, .. } => (key, version, true),
            Watched::Removed { key, version, .. } => (key, version, false),
            // A token follows each burst of events.
            Watched::Token(_) => {
                if expected.lock().expect("no panic").as_ref() == Some(&observed) {
                    return Ok(observed);
                }
                continue;
            }
            other => bail!("{other:?}: nothing should have been lost"),
        };
        let last = versions.insert(key.clone(), version);
        ensure!(last < Some(version), "{version} came after {last:?}");
        let key = String::from_utf8(key.to_vec())?;
        observed.entry(key).or_default().push(is_put.then_some(version));
    }
    bail!("the watch ended")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_delivers_every_change_once_through_kills_a_join_a_drain_and_a_rollback()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.add_spare("z1").await?;
    let client = cluster.routing_client(CALL_DEADLINE).await?;
    let options = WatchOptions { prefix: "w/".into(), ..WatchOptions::default() };
    let mut watch = Box::pin(client.watch(options.clone()));
    let Some(Ok(Watched::Token(first))) = watch.next().await else { bail!("no token") };

    let expected = Arc::new(Mutex::new(None));
    let observed = tokio::spawn({
        let expected = Arc::clone(&expected);
        async move { collect_events(watch, &expected).await }
    });
    let is_over = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        writers.spawn(write(client.clone(), number, Arc::clone(&is_over)));
    }

    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let joined = serve(&cluster, 0).await?;
    for node in 0..3 {
        // One of these nodes serves the watch.
        cluster.node(node).kill()?;
        hold(Duration::from_millis(500)).await;
        cluster.restart(node).await?;
        cluster.wait_ready().await?;
    }
    finish(&cluster, joined.id - 1).await?;
    kvctl_ok(&cluster, &["drain", "n1"]).await?;
    let drained = serve(&cluster, joined.id).await?;
    kvctl_ok(&cluster, &["migrate", "rollback", "--yes"]).await?;
    let is_serving = PlanRecord::is_serving;
    wait_plan(&cluster, "the rollback", drained.id, PLAN_DEADLINE, is_serving).await?;

    is_over.store(true, Ordering::Relaxed);
    let mut written = Histories::new();
    while let Some(writer) = writers.join_next().await {
        written.extend(writer??);
    }
    let writes: usize = written.values().map(Vec::len).sum();
    println!("{writes} changes of {} keys", written.len());
    *expected.lock().expect("no panic") = Some(written.clone());
    let found = tokio::time::timeout(CATCH_UP_DEADLINE, observed).await;
    found.context("the watch did not deliver all writes")???;

    // The first token is still valid, even on a node that joined after it was issued.
    let again = WatchOptions { from: Some(first), ..options };
    let other = Client::new(&[cluster.node(3).client_address().parse()?], ClientOptions::default());
    let observed = collect_events(other.watch(again), &expected);
    tokio::time::timeout(CATCH_UP_DEADLINE, observed)
        .await
        .context("the resumed watch did not deliver all writes")??;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_whose_token_is_too_old_receives_a_full_listing() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    kvctl_ok(&cluster, &["put", "{t}/kept", "1"]).await?;
    let client = cluster.routing_client(CALL_DEADLINE).await?;
    let options = WatchOptions { prefix: "{t}/".into(), values: true, ..WatchOptions::default() };
    let mut watch = Box::pin(client.watch(options.clone()));
    let Some(Ok(Watched::Token(token))) = watch.next().await else { bail!("no token") };
    drop(watch);
    // Write more events than a partition retains.
    let mut wire = Wire::new(cluster.node(0).client_address());
    let ops = vec![json!({"op": "put", "key": "{t}/busy", "value": "2"}); 1000];
    let body = serde_json::to_vec(&json!({"ops": ops, "atomic": true}))?;
    let batch = Request { body: body.into(), ..Request::new("POST", "/v1/batch") }
        .header("Content-Type", "application/json");
    for _ in 0..=EVENTS_MAX / 1000 {
        let exchange = wire.exchange(&batch, CALL_DEADLINE).await;
        ensure!(matches!(&exchange, Exchange::Responded(it) if it.status == 200), "{exchange:?}");
    }

    let options = WatchOptions { from: Some(token), ..options };
    // Retry, because a lagging replica may still have all events since the token.
    let mut watch = wait_for("the token to be too old", CALL_DEADLINE, async || {
        let mut watch = Box::pin(client.watch(options.clone()));
        match watch.next().await {
            Some(Ok(Watched::Restarted)) => Ok(watch),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    let mut listed = Vec::new();
    while let Some(Ok(Watched::Listed(found))) = watch.next().await {
        listed.push((found.key, found.value));
    }
    let expected = [("{t}/busy".into(), Some("2".into())), ("{t}/kept".into(), Some("1".into()))];
    ensure!(listed == expected, "{listed:?}");
    let mut received = Vec::new();
    // An event has no value once the key has expired, so the TTL is set only after the first event
    // has arrived.
    for (flags, events) in [(&[][..], 1), (&["--ttl", "1s"], 3)] {
        kvctl_ok(&cluster, &[&["put", "{t}/next", "3"], flags].concat()).await?;
        while received.len() < events {
            match watch.next().await {
                Some(Ok(Watched::Token(_))) => {}
                // Changes made during the listing may be delivered again.
                Some(Ok(Watched::Put { key, .. })) if key == "{t}/busy" => {}
                Some(Ok(watched)) => received.push(watched),
                other => bail!("{other:?}"),
            }
        }
    }
    let is_put = matches!(&received[0], Watched::Put { value: Some(value), .. } if value == "3");
    let has_expired = matches!(received[2], Watched::Removed { has_expired: true, .. });
    ensure!(is_put && has_expired, "{received:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_immediately_on_any_other_node() -> anyhow::Result<()> {
    /// Less than the timeout after which a client abandons a node.
    const RESUME_DEADLINE: Duration = Duration::from_secs(5);
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let mut options = WatchOptions { prefix: "{t}/".into(), ..WatchOptions::default() };
    for round in 0..3 {
        for node in cluster.nodes() {
            let client = Client::new(&[node.client_address().parse()?], ClientOptions::default());
            let mut watch = Box::pin(client.watch(options.clone()));
            let received = timeout(RESUME_DEADLINE, watch.next()).await?;
            let Some(Ok(Watched::Token(token))) = received else { bail!("{round}: {received:?}") };
            options.from = Some(token);
        }
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stays_live_while_watchers_resume_and_no_replica_is_reachable() -> anyhow::Result<()>
{
    let mut cluster =
        Cluster::start(ClusterOptions { partitions: 1, ..Default::default() }).await?;
    let spare = cluster.add_spare("z1").await?;
    let address = cluster.node(spare).client_address();
    // This watch keeps the spare following the partition.
    let client = Client::new(&[address.parse()?], ClientOptions::default());
    let mut first =
        Box::pin(client.watch(WatchOptions { prefix: "{t}/".into(), ..Default::default() }));
    let Some(Ok(Watched::Token(token))) = first.next().await else { bail!("no token") };
    let from = format!("&from={token}");
    kvctl_ok(&cluster, &["put", "{t}/1", "value"]).await?;
    watch_until(&address, &from, "", "{t}/1").await?;

    cluster.nodes()[..spare].iter().try_for_each(|node| node.kill())?;
    let mut watchers = JoinSet::new();
    for _ in 0..4 * std::thread::available_parallelism()?.get() {
        let (address, from) = (address.clone(), from.clone());
        watchers.spawn(async move {
            // If the outage lasts, the node ends the stream, and then rejects new watches.
            let is_cut_off = |received: String| {
                received.starts_with("HTTP/1.1 200") || received.starts_with("HTTP/1.1 503")
            };
            loop {
                match watch_until(&address, &from, "Connection: close\r\n", "{t}/1").await {
                    Err(error) if is_cut_off(error.to_string()) => {
                        hold(Duration::from_millis(100)).await;
                    }
                    received => return received,
                }
            }
        });
    }
    hold(Duration::from_secs(1)).await;
    cluster.http_get(spare, "/livez").await?;
    cluster.nodes()[..spare].iter().try_for_each(|node| node.start())?;
    for received in timeout(CATCH_UP_DEADLINE, watchers.join_all()).await? {
        received?;
    }
    cluster.finish()
}

/// Watches until a token follows `text`, then disconnects. Returns the received text and the token.
async fn watch_until(
    address: &str,
    from: &str,
    header: &str,
    text: &str,
) -> anyhow::Result<(String, String)> {
    let mut stream = TcpStream::connect(address).await?;
    let path = format!("/v1/watch?prefix=%7Bt%7D/{from}");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n{header}\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut bytes = Vec::new();
    loop {
        let count = timeout(CALL_DEADLINE, stream.read_buf(&mut bytes)).await??;
        let received = String::from_utf8_lossy(&bytes);
        ensure!(count > 0, "{received}");
        let after = received.split_once(text).map(|(_, after)| after);
        let token = after.and_then(|after| after.split_once("\"token\":\"")?.1.split_once('"'));
        if let Some((token, _)) = token {
            return Ok((received.to_string(), token.to_owned()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn browsers_resume_from_the_last_event_id_and_closed_watches_free_their_connections()
-> anyhow::Result<()> {
    const WATCHERS: usize = 300;
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let address = &cluster.node(0).client_address();
    let (_, first) = watch_until(address, "", "", "").await?;
    let from = format!("&from={first}");
    kvctl_ok(&cluster, &["put", "{t}/1", "value"]).await?;
    let (_, second) = watch_until(address, &from, "", "{t}/1").await?;
    kvctl_ok(&cluster, &["put", "{t}/2", "value"]).await?;
    // A reconnecting browser repeats the URL with the first token, and sends the latest token in
    // `Last-Event-ID`.
    let header = format!("Last-Event-ID: {second}\r\n");
    let (received, _) = watch_until(address, &from, &header, "{t}/2").await?;
    ensure!(!received.contains("{t}/1"), "{received}");

    for _ in 0..WATCHERS {
        watch_until(address, "", "", "").await?;
    }
    holds_within("the connections to be free", Duration::from_secs(2), async || {
        let metrics = cluster.http_get(0, "/metrics").await.map_err(|error| error.to_string())?;
        let metrics = String::from_utf8_lossy(&metrics);
        let line = metrics.lines().find(|line| line.starts_with("ringkv_http_connections "));
        let open = line.and_then(|line| line.rsplit(' ').next()?.parse::<usize>().ok());
        open.filter(|open| *open < WATCHERS / 10).map(drop).ok_or_else(|| format!("{open:?}"))
    })
    .await?;
    cluster.finish()
}
