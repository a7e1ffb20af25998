//! The log that is kept for an absent node must not fill the other nodes' disks, and its snapshots
//! must fit on its own.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::outage::Commits;
use integration_tests::outage::bulk::Bulk;
use integration_tests::outage::volume::{Volume, start_on};
use integration_tests::plans::{finish, kvctl_ok, serve};
use integration_tests::wait::hold;

use super::{ABSENT, CATCH_UP_DEADLINE, MIB, OTHERS, VALUE_BYTES, return_with_all_data};

/// `docs/sizing.md` requires 140 MiB: 12 for the data, 64 for the WAL and 64 for the reserve.
const DISK_BYTES: u64 = 256 * MIB;
pub(super) const RESERVE_BYTES: u64 = 64 * MIB;
const ARGUMENTS: [&str; 4] = ["--memory-bytes", "128MiB", "--disk-reserve-bytes", "64MiB"];
/// Enough that `log_retain_bytes_max`, the limit for each partition, does not protect the disk.
const PARTITIONS: u32 = 32;
/// 8 MiB of data.
const KEYS: usize = 128;
/// All rounds together write as much as a disk holds.
const ROUNDS: usize = 32;
/// During the join, the transfers take about four seconds, and up to 32 MiB are written per second.
const JOIN_THROTTLE: &str = "1MiB";
const JOIN_ROUND_PAUSE: Duration = Duration::from_millis(250);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_for_a_dead_node_does_not_fill_the_other_disks() -> anyhow::Result<()> {
    let (_volumes, cluster) = Box::pin(start_on_small_disks()).await?;
    let bulk = Box::pin(overwrite_during_outage(&cluster)).await?;
    Box::pin(return_with_all_data(&cluster, &bulk)).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_for_a_node_in_maintenance_does_not_fill_the_other_disks() -> anyhow::Result<()> {
    let (_volumes, cluster) = Box::pin(start_on_small_disks()).await?;
    kvctl_ok(&cluster, &["node", "maintenance", "on", "n3"]).await?;
    let bulk = Box::pin(overwrite_during_outage(&cluster)).await?;
    Box::pin(return_with_all_data(&cluster, &bulk)).await?;
    cluster.finish()
}

/// The new node joins the absent node's zone, because a move waits for every owner that stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_finishes_under_steady_writes_while_an_absent_node_needs_the_log_too()
-> anyhow::Result<()> {
    let (_volumes, mut cluster) = Box::pin(start_on_small_disks()).await?;
    cluster.add_spare("z3").await?;
    kvctl_ok(&cluster, &["migrate", "throttle", "--bytes-per-second", JOIN_THROTTLE]).await?;
    let bulk = Box::pin(overwrite_during_outage(&cluster)).await?;

    let is_serving = Cell::new(false);
    let join = async {
        kvctl_ok(&cluster, &["join", "n4"]).await?;
        serve(&cluster, 0).await?;
        is_serving.set(true);
        anyhow::Ok(())
    };
    let writes = async {
        while !is_serving.get() {
            write_round(&cluster, &bulk).await?;
            hold(JOIN_ROUND_PAUSE).await;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(Box::pin(join), Box::pin(writes))?;

    // The end of the plan needs the old owner, and compares the new replicas with the others.
    cluster.node(ABSENT).start()?;
    cluster.wait_status(ABSENT, "/livez", 200).await?;
    Box::pin(finish(&cluster, 0)).await?;
    Commits::read(&cluster).await?.wait_applied(&cluster, OTHERS[0], 0, CATCH_UP_DEADLINE).await?;
    bulk.verify(&cluster, OTHERS[0], 1).await?;
    cluster.finish()
}

/// The old and the new data do not fit above the reserve together, so the last snapshots need the
/// space that the first ones free.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_replaces_all_its_data_by_snapshots_on_a_disk_of_the_recommended_size()
-> anyhow::Result<()> {
    const DATA_BYTES: u64 = 96 * MIB;
    let mut disks = [2 * DISK_BYTES; 3];
    // As in `docs/sizing.md`: 1.5 times the data, the WAL and the reserve.
    disks[ABSENT] = DATA_BYTES / 2 * 3 + 24 * MIB + RESERVE_BYTES;
    let arguments = ["--wal-bytes-max=24MiB", "--log-retain-bytes-max=256KiB"];
    let (_volumes, cluster) = Box::pin(start_on_disks(disks, &arguments)).await?;
    let bulk = Bulk::uniform(usize::try_from(DATA_BYTES)? / VALUE_BYTES, VALUE_BYTES);
    write_round(&cluster, &bulk).await?;
    Commits::read(&cluster).await?.wait_applied(&cluster, ABSENT, 0, CATCH_UP_DEADLINE).await?;
    cluster.node(ABSENT).kill()?;
    write_round(&cluster, &bulk).await?;
    Box::pin(return_with_all_data(&cluster, &bulk)).await?;

    let metrics = String::from_utf8(cluster.http_get(ABSENT, "/metrics").await?)?;
    let received =
        metrics.lines().find_map(|it| it.strip_prefix("ringkv_snapshot_received_bytes_total "));
    let received: u64 = received.context("no snapshot was received")?.parse()?;
    ensure!(received >= DATA_BYTES, "only {} MiB arrived in snapshots", received / MIB);
    ensure!(!cluster.node(ABSENT).log().contains("no free space at all"), "the disk filled up");
    cluster.finish()
}

/// The returning node lags in every partition, and the data leaves little space for its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_continue_while_a_node_returns_to_disks_of_the_recommended_size()
-> anyhow::Result<()> {
    const DATA_BYTES: u64 = 100 * MIB;
    const ROUNDS_DURING_RETURN: usize = 3;
    let disks = [DATA_BYTES / 2 * 3 + 64 * MIB + RESERVE_BYTES; 3];
    let (_volumes, cluster) = Box::pin(start_on_disks(disks, &[])).await?;
    let bulk = Bulk::uniform(usize::try_from(DATA_BYTES)? / VALUE_BYTES, VALUE_BYTES);
    write_round(&cluster, &bulk).await?;
    Commits::read(&cluster).await?.wait_applied(&cluster, ABSENT, 0, CATCH_UP_DEADLINE).await?;
    cluster.node(ABSENT).kill()?;
    write_round(&cluster, &bulk).await?;

    cluster.node(ABSENT).start()?;
    for _ in 0..ROUNDS_DURING_RETURN {
        write_round(&cluster, &bulk).await?;
    }
    Commits::read(&cluster).await?.wait_applied(&cluster, ABSENT, 0, CATCH_UP_DEADLINE).await?;
    cluster.wait_node_ready(ABSENT).await?;
    bulk.verify(&cluster, ABSENT, 1).await?;
    cluster.finish()
}

/// Starts three nodes with a small disk each.
pub(super) async fn start_on_small_disks() -> anyhow::Result<(Vec<Volume>, Cluster)> {
    Box::pin(start_on_disks([DISK_BYTES; 3], &[])).await
}

/// Starts three nodes with disks of these sizes.
async fn start_on_disks(
    disks: [u64; 3],
    more_arguments: &[&str],
) -> anyhow::Result<(Vec<Volume>, Cluster)> {
    let volumes = disks.into_iter().map(Volume::tmpfs).collect::<anyhow::Result<Vec<_>>>()?;
    let arguments = ARGUMENTS.iter().chain(more_arguments).map(|it| (*it).to_owned()).collect();
    let options = ClusterOptions { partitions: PARTITIONS, arguments, ..ClusterOptions::default() };
    let cluster = Box::pin(start_on(&volumes, options)).await?;
    Ok((volumes, cluster))
}

/// Loads the data, kills a node, and overwrites the data many times.
async fn overwrite_during_outage(cluster: &Cluster) -> anyhow::Result<Bulk> {
    let bulk = Bulk::uniform(KEYS, VALUE_BYTES);
    write_round(cluster, &bulk).await?;
    cluster.node(ABSENT).kill()?;
    for _ in 0..ROUNDS {
        write_round(cluster, &bulk).await?;
    }
    Ok(bulk)
}

/// Fails on any 507, even if a retry succeeded. Other errors can come from a busy machine.
async fn write_round(cluster: &Cluster, bulk: &Bulk) -> anyhow::Result<()> {
    bulk.write_round(cluster, &OTHERS).await?;
    let (errors, written) = (bulk.take_errors(), bulk.transferred_bytes() / MIB);
    ensure!(!errors.has_disk_full(), "the disks were full after {written} MiB: {errors:?}");
    Ok(())
}
