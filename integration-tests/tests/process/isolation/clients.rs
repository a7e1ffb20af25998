//! Clients that are part of a fault: some keep sending requests, and some never read a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::metrics;
use integration_tests::redis::Redis;
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Request, Wire};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

use super::fixture::{Fixture, LARGE, RESPONSE_TIMEOUT, large_value};

/// Number of connections that read nothing. One large value per connection exceeds the 32 MiB of
/// `response_buffer_bytes`.
const UNREAD_CONNECTIONS: usize = 40;
/// Large values requested per connection. The kernel buffers at most four.
const UNREAD_VALUES: usize = 6;
const RECEIVE_BUFFER_BYTES: u32 = 4096;
/// The minimum time between the requests and the matrix. It is below `body_idle_timeout`, and longer
/// than the second between updates of a gauge.
const UNREAD_FOR: Duration = Duration::from_millis(1500);

/// Clients that each repeat one request and ignore its outcome, until this is dropped.
pub struct Traffic {
    period: Duration,
    /// For each client, whether its first request has ended.
    has_response: Vec<Arc<AtomicBool>>,
    clients: JoinSet<()>,
}

impl Traffic {
    /// Creates an empty set of clients. Each client added later starts at most one request per
    /// `period`.
    pub fn every(period: Duration) -> Self {
        Self { period, has_response: Vec::new(), clients: JoinSet::new() }
    }

    pub fn repeat_http(&mut self, address: String, request: Request) {
        let (mut ticks, has_response) = self.add_client();
        self.clients.spawn(async move {
            let mut wire = Wire::new(address);
            loop {
                ticks.tick().await;
                wire.exchange(&request, RESPONSE_TIMEOUT).await;
                has_response.store(true, Ordering::Relaxed);
            }
        });
    }

    pub fn repeat_redis(&mut self, address: String, command: &[&str]) {
        let (mut ticks, has_response) = self.add_client();
        let command: Vec<String> = command.iter().map(ToString::to_string).collect();
        self.clients.spawn(async move {
            let words: Vec<&[u8]> = command.iter().map(String::as_bytes).collect();
            loop {
                ticks.tick().await;
                if let Ok(mut redis) = Redis::connect(&address).await
                    && redis.send(&words).await.is_ok()
                {
                    let _ = redis.reply().await;
                }
                has_response.store(true, Ordering::Relaxed);
            }
        });
    }

    /// Waits until the first request of every client has succeeded, failed or timed out.
    pub async fn wait_first_responses(&self) -> anyhow::Result<()> {
        wait_for("the first responses", READY_DEADLINE, async || {
            match self.has_response.iter().filter(|it| !it.load(Ordering::Relaxed)).count() {
                0 => Ok(()),
                waiting => Err(format!("{waiting} clients are waiting")),
            }
        })
        .await
    }

    fn add_client(&mut self) -> (Interval, Arc<AtomicBool>) {
        let mut ticks = interval(self.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let has_response = Arc::new(AtomicBool::new(false));
        self.has_response.push(Arc::clone(&has_response));
        (ticks, has_response)
    }
}

/// The responses that clients request and do not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unread {
    LargeGets,
    Scans,
    Watches,
    RedisPipelines,
}

impl Unread {
    pub const ALL: [Self; 4] = [Self::LargeGets, Self::Scans, Self::Watches, Self::RedisPipelines];

    /// Opens connections to a node and makes the node fill their buffers. They stay stalled until
    /// they are dropped.
    pub async fn stall(self, fixture: &Fixture, node: usize) -> anyhow::Result<Vec<TcpStream>> {
        let address = match self {
            Self::LargeGets | Self::Scans | Self::Watches => fixture.http_address(node),
            Self::RedisPipelines => fixture.redis_address(node),
        };
        let mut connections: Vec<TcpStream> = Vec::new();
        for partition in fixture.partitions().cycle().take(UNREAD_CONNECTIONS) {
            let socket = TcpSocket::new_v4()?;
            socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
            let mut connection = socket.connect(address.parse()?).await?;
            connection.write_all(&self.requests(fixture, partition, &address)).await?;
            // The first response shows that the requests are valid. All watches must be open before
            // the writes.
            if connections.is_empty() || self == Self::Watches {
                self.expect_success(&connection).await?;
            }
            connections.push(connection);
        }
        if self == Self::Watches {
            for number in 0..UNREAD_VALUES {
                fixture
                    .seed(&format!("{}{number}", watched_prefix(fixture)), large_value())
                    .await?;
            }
        }

        hold(UNREAD_FOR).await;
        wait_until_stalled(fixture).await?;
        Ok(connections)
    }

    /// Checks the start of the first response. Peeking frees no buffer space.
    async fn expect_success(self, connection: &TcpStream) -> anyhow::Result<()> {
        let expected = match self {
            Self::LargeGets | Self::Scans | Self::Watches => "HTTP/1.1 200",
            Self::RedisPipelines => "$1048576",
        };
        let mut start = [0_u8; 256];
        let peeked = timeout(RESPONSE_TIMEOUT, connection.peek(&mut start)).await;
        let length = peeked.context("the node did not begin a response")??;
        let start = String::from_utf8_lossy(&start[..length]);
        ensure!(start.starts_with(expected), "the response begins with {start:?}");
        Ok(())
    }

    /// Returns the bytes that one connection sends.
    fn requests(self, fixture: &Fixture, partition: u32, address: &str) -> Vec<u8> {
        let key = fixture.key(partition, LARGE);
        let get = |path: String| Request::get(path).bytes(address);
        match self {
            Self::LargeGets => get(format!("/v1/kv/{key}")).repeat(UNREAD_VALUES),
            Self::Scans => get(format!("/v1/kv?prefix={key}")).repeat(UNREAD_VALUES),
            Self::Watches => {
                get(format!("/v1/watch?prefix={}&values=true", watched_prefix(fixture)))
            }
            Self::RedisPipelines => format!("GET {key}\r\n").repeat(UNREAD_VALUES).into_bytes(),
        }
    }
}

/// Waits until the nodes have filled the buffers. Until then, the clients are an ordinary burst of
/// requests, which can overload a slow machine.
async fn wait_until_stalled(fixture: &Fixture) -> anyhow::Result<()> {
    wait_for("empty admission queues", RESPONSE_TIMEOUT, async || {
        match metrics::total(&fixture.cluster, "ringkv_admission_waiting").await {
            Ok(0.0) => Ok(()),
            waiting => Err(format!("{waiting:?}")),
        }
    })
    .await
}

fn watched_prefix(fixture: &Fixture) -> String {
    fixture.key(0, "unread/")
}
