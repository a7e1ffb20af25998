//! The failure isolation matrix: under one fault, every feature keeps working on the healthy
//! partitions, through every healthy node.
//!
//! Each test injects one fault. [`features`] defines the features, and [`matrix`] runs them.

mod clients;
mod features;
mod fixture;
mod isolated_node;
mod matrix;
mod watch;

use std::time::Duration;

use anyhow::Context;
use integration_tests::cluster::ClusterOptions;
use integration_tests::network::LinkFault;
use integration_tests::shim::Shim;
use integration_tests::wire::Request;

use clients::{Traffic, Unread};
use fixture::{Fixture, Healthy, large_value, options};

/// With four nodes, each node forwards some partitions, because it has no replica of them.
const NODES: usize = 4;
const PARTITIONS: u32 = 8;

/// More than twice the time after which a node transfers its leaderships.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// Large writes in flight at the leader that loses its majority. They fill its write budget.
const LARGE_WRITERS_AT_LEADER: usize = 12;
/// Number of large writes, and of scans, that each surviving node keeps routing to the partition
/// without a majority.
const CLIENTS_PER_NODE: usize = 2;
/// Number of scripts that each surviving node keeps routing to that partition. A node runs four
/// scripts at a time.
const SCRIPTS_PER_NODE: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_harms_nothing_else() -> anyhow::Result<()> {
    let fixture = Fixture::start(options(NODES, PARTITIONS)).await?;
    let faulty = fixture.cluster.cluster_leader(0).await?;
    fixture.cluster.node(faulty).kill()?;
    matrix::check(&fixture, "a dead node", &fixture.healthy_without(&[faulty])).await?;
    fixture.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_node_harms_nothing_else() -> anyhow::Result<()> {
    let fixture = Fixture::start(options(NODES, PARTITIONS)).await?;
    let faulty = fixture.cluster.cluster_leader(0).await?;
    fixture.cluster.node(faulty).pause()?;
    let healthy = fixture.healthy_without(&[faulty]);
    fixture.wait_suspected(faulty, &healthy).await?;
    matrix::check(&fixture, "a paused node", &healthy).await?;
    fixture.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_harms_nothing_else() -> anyhow::Result<()> {
    let (fixture, links) = Fixture::start_with_links(options(NODES, PARTITIONS)).await?;
    let faulty = fixture.cluster.cluster_leader(0).await?;
    links.impair(&fixture.cluster, faulty, LinkFault::Cut).await?;
    let healthy = fixture.healthy_without(&[faulty]);
    fixture.wait_suspected(faulty, &healthy).await?;
    matrix::check(&fixture, "a node that is cut off", &healthy).await?;
    fixture.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_slow_link_harms_nothing_else() -> anyhow::Result<()> {
    let (fixture, links) = Fixture::start_with_links(options(NODES, PARTITIONS)).await?;
    let faulty = fixture.cluster.cluster_leader(0).await?;
    links.impair(&fixture.cluster, faulty, LinkFault::Slow).await?;
    // A slow link causes no leadership transfer, so the partitions that the node leads are slow
    // too.
    let mut healthy = fixture.healthy_without(&[faulty]);
    healthy.partitions.retain(|partition| fixture.primary(*partition) != faulty);
    matrix::check(&fixture, "a node with a slow link", &healthy).await?;
    fixture.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_slow_disk_harms_nothing_else() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let preload = Some(shim.clone());
    let fixture = Fixture::start(ClusterOptions { preload, ..options(NODES, PARTITIONS) }).await?;
    let faulty = fixture.cluster.cluster_leader(0).await?;
    shim.delay(&fixture.cluster.node(faulty).name, SLOW_SYNC)?;
    let healthy = fixture.healthy_without(&[faulty]);
    // A node notices a slow disk only while it writes.
    let mut traffic = Traffic::every(SLOW_SYNC / 4);
    for &partition in &healthy.partitions {
        let put = Request::put(format!("/v1/kv/{}", fixture.key(partition, "traffic")), "v");
        traffic.repeat_http(fixture.http_address(healthy.nodes[0]), put);
    }
    matrix::check(&fixture, "a node with a slow disk", &healthy).await?;
    drop(traffic);
    fixture.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_without_a_majority_harms_nothing_else() -> anyhow::Result<()> {
    let fixture = Fixture::start(options(5, 16)).await?;
    let followers = |partition: u32| fixture.owners(partition)[1..].to_vec();
    // The more healthy partitions the surviving leader has, the more its budgets matter.
    let healthy_at_leader = |lost: &u32| {
        let healthy = fixture.healthy_without(&followers(*lost)).partitions;
        healthy.iter().filter(|it| fixture.primary(**it) == fixture.primary(*lost)).count()
    };
    let lost = fixture.partitions().max_by_key(healthy_at_leader).context("no partitions")?;
    let healthy = fixture.healthy_without(&followers(lost));

    // The write wakes the partition. Its leader then accepts writes for an election timeout after
    // the kills.
    fixture.seed(&fixture.key(lost, "wake"), "v").await?;
    for node in followers(lost) {
        fixture.cluster.node(node).kill()?;
    }
    let traffic = keep_using(&fixture, lost, &healthy);
    traffic.wait_first_responses().await?;
    matrix::check(&fixture, "a partition without a majority", &healthy).await?;
    drop(traffic);
    fixture.finish()
}

/// Keeps sending large writes, scripts and scans to a partition. The fixture's watches over all
/// keys stay open too.
fn keep_using(fixture: &Fixture, partition: u32, healthy: &Healthy) -> Traffic {
    let key = fixture.key(partition, "traffic");
    let put = Request::put(format!("/v1/kv/{key}"), large_value());
    let tag_scan = Request::get(format!("/v1/kv?prefix={key}"));
    let full_scan = Request::get("/v1/kv?keys_only=true");
    let script = ["EVAL", "return redis.call('incr', KEYS[1])", "1", key.as_str()];

    let mut traffic = Traffic::every(Duration::from_secs(1));
    for _ in 0..LARGE_WRITERS_AT_LEADER {
        traffic.repeat_http(fixture.http_address(fixture.primary(partition)), put.clone());
    }
    for &node in &healthy.nodes {
        for request in [&put, &tag_scan, &full_scan] {
            for _ in 0..CLIENTS_PER_NODE {
                traffic.repeat_http(fixture.http_address(node), request.clone());
            }
        }
        for _ in 0..SCRIPTS_PER_NODE {
            traffic.repeat_redis(fixture.redis_address(node), &script);
        }
    }
    traffic
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_read_nothing_harm_nothing_else() -> anyhow::Result<()> {
    // The matrix runs four times, so it has fewer partitions.
    let fixture = Fixture::start(options(NODES, 4)).await?;
    let healthy = fixture.healthy_without(&[]);
    let mut failures = Vec::new();
    for unread in Unread::ALL {
        let fault = format!("clients that do not read their {unread:?}");
        let connections = unread.stall(&fixture, 0).await.context(fault.clone())?;
        failures.extend(matrix::failures(&fixture, &fault, &healthy).await);
        drop(connections);
    }
    matrix::report(&failures)?;
    fixture.finish()
}
