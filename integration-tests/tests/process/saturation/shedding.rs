//! More small puts than the disks can write. `bench resilience --case overload` measures nodes that
//! run out of CPU time instead.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::Cluster;
use integration_tests::wire::{Reply, Request};
use kvapi::ProblemCode;
use loadgen::{Distribution, Plan, PlanOptions, flood};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::client::{Client, Protocol};
use super::{REQUEST_DEADLINE, slow_disks};

const VALUE_BYTES: usize = 1 << 10;
/// How long a load lasts.
const SECONDS: u32 = 8;
/// The rate of an open loop, as a multiple of the capacity.
const OVERLOAD_FACTOR: u32 = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_that_would_be_late_are_rejected_over_http1() -> anyhow::Result<()> {
    check_late_puts(Protocol::Http1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_that_would_be_late_are_rejected_over_http2() -> anyhow::Result<()> {
    check_late_puts(Protocol::Http2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_that_would_be_late_are_rejected_over_multiplexed_streams() -> anyhow::Result<()> {
    const CAPACITY: u32 = 600;
    const TIMEOUT: Duration = Duration::from_millis(500);

    let cluster = start(CAPACITY).await?;
    let routes = cluster.client().refresh().await?;
    let plan = Plan::new(PlanOptions {
        seed: 0,
        keys: 1,
        read_share: 0.0,
        distribution: Distribution::Uniform,
        value_bytes: VALUE_BYTES,
        key_prefix: "flood-".to_owned(),
    });

    let rate = OVERLOAD_FACTOR * CAPACITY;
    let length = Duration::from_secs(SECONDS.into());
    let report = flood(&routes, &plan, rate.into(), length, TIMEOUT).await?;

    let unknown = report.errors.values().sum::<u64>() - report.retryable;
    let outcomes = Outcomes {
        written: report.operations,
        rejected: report.retryable,
        unknown: BTreeMap::from([("timed out".to_owned(), unknown)]),
    };
    outcomes.check_few_are_late()?;

    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn immediate_retries_get_a_bounded_number_of_rejections_over_http1() -> anyhow::Result<()> {
    check_immediate_retries(Protocol::Http1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn immediate_retries_get_a_bounded_number_of_rejections_over_http2() -> anyhow::Result<()> {
    check_immediate_retries(Protocol::Http2).await
}

/// Sends puts at a fixed rate, however many are in flight.
async fn check_late_puts(protocol: Protocol) -> anyhow::Result<()> {
    // An HTTP request costs several times the CPU time of a multiplexed request, so the rate is
    // lower. The timeout must cover the few hundred puts that a node admits before it has measured
    // its capacity.
    const CAPACITY: u32 = 300;
    const TIMEOUT: Duration = Duration::from_secs(2);

    let cluster = start(CAPACITY).await?;
    let client = leader_client(&cluster, protocol).await?;

    let rate = OVERLOAD_FACTOR * CAPACITY;
    let began = Instant::now();
    let mut puts = JoinSet::new();
    for number in 0..rate * SECONDS {
        sleep_until(began + Duration::from_secs(number.into()) / rate).await;

        let client = client.clone();
        puts.spawn(async move { client.send(&put(number, TIMEOUT), TIMEOUT).await });
    }

    let responses = puts.join_all().await;
    Outcomes::count(&responses).check_few_are_late()?;

    cluster.finish()
}

async fn check_immediate_retries(protocol: Protocol) -> anyhow::Result<()> {
    const CLIENTS: u32 = 400;
    const CAPACITY: u32 = 300;
    const TIMEOUT: Duration = Duration::from_secs(1);

    let cluster = start(CAPACITY).await?;
    let client = leader_client(&cluster, protocol).await?;

    let end = Instant::now() + Duration::from_secs(SECONDS.into());
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        clients.spawn(repeat_until(client.clone(), put(number, TIMEOUT), end));
    }

    let attempts: Vec<Attempt> = clients.join_all().await.into_iter().flatten().collect();
    let outcomes = Outcomes::count(attempts.iter().map(|attempt| &attempt.response));
    let fast = attempts.iter().filter(|attempt| attempt.latency < TIMEOUT / 2);
    let immediate = Outcomes::count(fast.map(|attempt| &attempt.response)).rejected;
    println!("{outcomes:?}, with {immediate} immediate rejections");

    // Beyond a hundred a second, a rejection takes at least half of its timeout.
    let immediate_max = 100 * (SECONDS + 2);
    let delayed_max = CLIENTS * (2000 * SECONDS / TIMEOUT.as_millis() as u32 + 1);
    ensure!(outcomes.rejected > u64::from(CLIENTS), "there was no overload");
    ensure!(immediate < u64::from(immediate_max), "too many immediate rejections");
    ensure!(outcomes.rejected < u64::from(immediate_max + delayed_max), "too many rejections");
    ensure!(outcomes.written > 0, "nothing was written");

    cluster.finish()
}

struct Attempt {
    response: anyhow::Result<Reply>,
    latency: Duration,
}

async fn repeat_until(client: Client, put: Request, end: Instant) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        let response = client.send(&put, REQUEST_DEADLINE).await;
        attempts.push(Attempt { response, latency: began.elapsed() });
    }

    attempts
}

/// Starts a cluster that can write about `capacity` puts per second. It has one partition, so that
/// one leader admits them all.
async fn start(capacity: u32) -> anyhow::Result<Cluster> {
    // The WAL has each value twice: in the Raft log and in the data.
    slow_disks::start(1, 2 * VALUE_BYTES * capacity as usize).await
}

async fn leader_client(cluster: &Cluster, protocol: Protocol) -> anyhow::Result<Client> {
    let leader = cluster.leader_of(0, b"any").await?;

    Client::new(protocol, cluster.node(leader).client_address())
}

fn put(number: u32, timeout: Duration) -> Request {
    let put = Request::put(format!("/v1/kv/flood-{number}"), vec![1; VALUE_BYTES]);

    put.header("KV-Timeout-Ms", timeout.as_millis().to_string())
}

#[derive(Debug, Default)]
struct Outcomes {
    written: u64,
    /// The puts that were rejected as `overloaded`.
    rejected: u64,
    /// All other puts, by status or error.
    unknown: BTreeMap<String, u64>,
}

impl Outcomes {
    fn count<'a>(responses: impl IntoIterator<Item = &'a anyhow::Result<Reply>>) -> Self {
        let mut outcomes = Self::default();
        for response in responses {
            let counter = match response {
                Ok(reply) if reply.status == 204 => &mut outcomes.written,
                Ok(reply) if is_overloaded(reply) => &mut outcomes.rejected,
                Ok(reply) => outcomes.unknown.entry(reply.status.to_string()).or_default(),
                Err(error) => outcomes.unknown.entry(error.root_cause().to_string()).or_default(),
            };
            *counter += 1;
        }

        outcomes
    }

    fn check_few_are_late(&self) -> anyhow::Result<()> {
        println!("{self:?}");

        let unknown: u64 = self.unknown.values().sum();
        ensure!(self.rejected + unknown > self.written / 2, "there was no overload");
        ensure!(unknown < self.rejected.min(self.written), "too many puts were late");

        Ok(())
    }
}

fn is_overloaded(reply: &Reply) -> bool {
    let code = reply.problem().map(|problem| problem.code);

    reply.status == 503 && code == Some(ProblemCode::Overloaded)
}
