//! Watches keep working despite partitions without a majority, and despite watchers that read
//! nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plain_http;
use integration_tests::wait::wait_for;
use kvapi::PutOptions;
use kvapi::watch::Freshness;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const DEADLINE: Duration = Duration::from_secs(20);

/// A watch of the prefix `w/` on one node. It reads only on request, and never reconnects.
struct Watch {
    socket: TcpStream,
    received: String,
}

impl Watch {
    /// Opens the watch, and waits for its first token.
    async fn open(cluster: &Cluster, node: usize, query: &str) -> anyhow::Result<Self> {
        let address = cluster.node(node).client_address();
        let mut socket = TcpStream::connect(&address).await?;
        // HTTP/1.0 has no chunk headers.
        let request = format!(
            "GET /v1/watch?prefix=w/{query} HTTP/1.0\r\nHost: {address}\r\nKV-Progress-Interval-Ms: 1000\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).await?;
        let mut watch = Self { socket, received: String::new() };
        let token = watch.read_until("event: progress", 0).await?;
        watch.read_until("\n\n", token).await?;
        Ok(watch)
    }

    /// Returns the position of the first `text` at or after `from`.
    async fn read_until(&mut self, text: &str, mut from: usize) -> anyhow::Result<usize> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            if let Some(position) = self.received[from..].find(text) {
                return Ok(from + position);
            }
            from = from.max(self.received.len().saturating_sub(text.len()));
            let read = timeout(DEADLINE, self.socket.read(&mut buffer)).await;
            let count = read.with_context(|| format!("no {text:?}"))??;
            ensure!(count > 0, "the stream ended before {text:?}: {:.2000}", self.received);
            self.received.push_str(std::str::from_utf8(&buffer[..count])?);
        }
    }

    /// Reads `progress` events starting at position `from`, until one satisfies `is_wanted`.
    async fn read_freshness(
        &mut self,
        mut from: usize,
        is_wanted: impl Fn(&Freshness) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let event = self.read_until("event: progress", from).await?;
            let data = self.read_until("data: ", event).await? + "data: ".len();
            from = self.read_until("\n", data).await?;
            let freshness = serde_json::from_str(&self.received[data..from])?;
            if is_wanted(&freshness) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{freshness:?}");
        }
    }

    fn first_token(&self) -> anyhow::Result<&str> {
        self.received.lines().find_map(|line| line.strip_prefix("id: ")).context("no token")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_new_and_resumed_watches_continue_while_partitions_have_no_majority()
-> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 5, zones: 5, is_secure: false, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let client = cluster.routing_client(DEADLINE).await?;
    let mut partitions = BTreeMap::new();
    for number in 0..256 {
        let key = format!("w/{number}");
        let located = cluster.locate(0, key.as_bytes()).await?;
        let owners = located.owners.iter().map(|owner| cluster.index_of(&owner.name.to_string()));
        partitions.insert(located.partition, (key, owners.collect::<anyhow::Result<Vec<_>>>()?));
    }
    let dead = partitions.values().next().context("no partition")?.1[..2].to_vec();
    let alive: Vec<usize> = (0..5).filter(|node| !dead.contains(node)).collect();
    let is_lost = |owners: &[usize]| dead.iter().all(|it| owners.contains(it));
    let lost_partitions: Vec<u32> =
        partitions.iter().filter(|(_, (_, owners))| is_lost(owners)).map(|it| it.0.get()).collect();
    let (unhealthy, healthy): (Vec<_>, Vec<_>) =
        partitions.into_values().partition(|(_, owners)| is_lost(owners));
    ensure!(!healthy.is_empty());

    let early = Watch::open(&cluster, alive[0], "&values=true").await?;
    let from = format!("&values=true&from={}", early.first_token()?);
    dead.iter().try_for_each(|node| cluster.node(*node).kill())?;
    let open = async |node: usize, query: &str| {
        let attempt =
            async || Watch::open(&cluster, node, query).await.map_err(|it| it.to_string());
        wait_for("a watch to open", DEADLINE, attempt).await
    };
    let (new, resumed) = tokio::try_join!(open(alive[1], "&values=true"), open(alive[2], &from))?;
    let mut watches = [early, new, resumed];

    // Clients of 0.2.0 check for a rollback with this request.
    let url = format!("http://{}/v1/watch?prefix=w/", cluster.node(alive[2]).client_address());
    let (http, token) = (plain_http::client().build()?, watches[0].first_token()?.to_owned());
    let check = || http.post(&url).header("KV-Timeout-Ms", "1000").body(token.clone());
    let status = check().send().await?.status();
    ensure!(status == 503, "a client that needs every partition got {status}");
    let status = check().header("KV-Partial-Resume", "yes").send().await?.status();
    ensure!(status == 400, "an invalid header got {status}");
    let status = check().header("KV-Partial-Resume", "true").send().await?.status();
    ensure!(status == 200, "a client that accepts a partial resume got {status}");

    let idempotent = PutOptions { once: true, ..PutOptions::default() };
    let event = |key: &str| format!("\"value\":\"{key}\"");
    for (keys, is_unhealthy) in [(&healthy, false), (&unhealthy, true)] {
        if is_unhealthy {
            dead.iter().try_for_each(|node| cluster.node(*node).start())?;
            cluster.wait_ready().await?;
        }
        for (key, _) in keys {
            client.put(key.as_bytes(), key.clone().into(), &idempotent).await?;
            for watch in &mut watches {
                watch.read_until(&event(key), 0).await?;
            }
        }
        // Progress continues too, and names the partitions without a majority.
        let unavailable = if is_unhealthy { &[][..] } else { &lost_partitions };
        for watch in &mut watches {
            let last = watch.received.rfind("event: put").context("no event")?;
            watch
                .read_freshness(last, |it| {
                    it.unavailable == unavailable && it.behind == unavailable
                })
                .await?;
        }
    }
    wait_for("a full resume", DEADLINE, async || match check().send().await {
        Ok(response) if response.status() == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    for Watch { received, .. } in &watches {
        ensure!(
            received.matches("event: put").count() == healthy.len() + unhealthy.len(),
            "{received}"
        );
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_watch_reports_its_freshness_without_repeating_the_token() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 1, is_secure: false, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let mut watch = Watch::open(&cluster, 0, "").await?;
    watch.read_freshness(0, |it| it.elapsed_ms > 2500 && it.age_ms.is_some()).await?;
    let count = |text| watch.received.matches(text).count();
    ensure!(count("\"token\"") < count("event: progress"), "{}", watch.received);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_that_read_nothing_share_one_value_and_do_not_stop_another_watcher()
-> anyhow::Result<()> {
    const WATCHERS: usize = 48;
    /// More than a socket buffers.
    const VALUE_BYTES: usize = 12 << 20;
    let arguments = vec!["--value-bytes-max".to_owned(), "16MiB".to_owned()];
    let options = ClusterOptions { nodes: 1, arguments, is_secure: false, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let client = cluster.routing_client(DEADLINE).await?;
    let (value, put) = ("v".repeat(VALUE_BYTES), PutOptions::default());
    let mut stalled = Vec::new();
    for _ in 0..WATCHERS {
        stalled.push(Watch::open(&cluster, 0, "&values=true").await?);
    }
    let before = cluster.node(0).resident_bytes()?;
    client.put(b"w/first", value.clone().into(), &put).await?;
    for watch in &mut stalled {
        watch.read_until("\"value\":\"v", 0).await?;
    }
    let grown = cluster.node(0).resident_bytes()?.saturating_sub(before);
    ensure!(grown < (WATCHERS * VALUE_BYTES / 2) as u64, "memory grew by {} MiB", grown >> 20);

    // The second value needs the memory that the first one holds.
    let mut reading = Watch::open(&cluster, 0, "&values=true").await?;
    client.put(b"w/second", value.clone().into(), &put).await?;
    let start = reading.read_until("\"key\":\"w/second\"", 0).await?;
    let end = reading.read_until("\n\n", start).await?;
    ensure!(reading.received[start..end].split('"').any(|field| field == value));
    cluster.finish()
}
