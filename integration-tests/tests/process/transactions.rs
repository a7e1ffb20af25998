//! `POST /v1/txn` on real nodes. The scenarios of a test share its cluster, each with its own keys.
//!
//! A transaction's highest partition is its home, and the others are its participants.

mod access;
mod bounds;
mod clients;
mod contention;
pub mod idempotency;
mod limits;
mod lost_home;
mod operations;
pub mod session;
mod visibility;
mod watch;

use anyhow::Context;
use integration_tests::cluster::{Cluster, ClusterOptions, ports};

use self::session::PARTITIONS;

fn options() -> ClusterOptions {
    ClusterOptions { partitions: PARTITIONS, ..ClusterOptions::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_has_the_results_errors_and_replays_of_an_atomic_batch() -> anyhow::Result<()>
{
    let cluster = Cluster::start(options()).await?;
    operations::check_equal_to_batches(&cluster).await.context("operations")?;
    operations::check_expiry(&cluster).await.context("expiry")?;
    operations::check_batches_need_one_tag(&cluster).await.context("an atomic batch")?;
    idempotency::check_replay(&cluster).await.context("a replay")?;
    idempotency::check_replayed_reads(&cluster).await.context("the reads of a replay")?;
    idempotency::check_failed_replay(&cluster).await.context("the replay of a failure")?;
    idempotency::check_concurrent_duplicates(&cluster).await.context("concurrent duplicates")?;
    idempotency::check_tenants(&cluster, &["a", "b"], &[]).await.context("two tenants")?;
    idempotency::check_tenants(&cluster, &[], &["a", "b"]).await.context("their retries")?;
    limits::check_operation_limit(&cluster).await.context("the number of operations")?;
    limits::check_write_limit(&cluster).await.context("the bytes written")?;
    limits::check_read_limit(&cluster).await.context("the bytes read")?;
    limits::check_short_timeout(&cluster).await.context("a short timeout")?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_read_or_watch_misses_a_part_of_a_transaction() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { is_secure: false, ..options() }).await?;
    let redis = ports::reserve()?;
    cluster.add_spare_with("z1", &["--redis-addr", &redis.address()]).await?;
    visibility::check_reads(&cluster, &redis.address()).await.context("reads")?;
    watch::check_events(&cluster).await.context("a watch")?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_released_under_contention_and_when_clients_or_coordinators_die()
-> anyhow::Result<()> {
    let cluster = Cluster::start(options()).await?;
    contention::check_hot_keys(&cluster).await.context("hot keys")?;
    contention::check_readers(&cluster).await.context("readers of hot keys")?;
    contention::check_disconnects(&cluster).await.context("clients that disconnect")?;
    contention::check_stalled_clients(&cluster).await.context("clients that stall")?;
    contention::check_read_only_mode(&cluster).await.context("read-only mode")?;
    contention::check_killed_coordinator(&cluster).await.context("a killed coordinator")?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_counter_crosses_its_bounds_even_while_nodes_are_killed() -> anyhow::Result<()> {
    let cluster = Cluster::start(options()).await?;
    bounds::check_requests(&cluster).await.context("requests")?;
    bounds::check_transfers(&cluster).await.context("transfers")?;
    cluster.finish()
}
