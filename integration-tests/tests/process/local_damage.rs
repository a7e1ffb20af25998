//! Damage in one partition, beside a second fault, a full disk or a backup.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::plain_http;
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::contents::CONTENTS_PATH;
use kvapi::cuts::CutRequest;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use crate::damaged_disks::{flip_in, start, stop, tables_of, wait_logged};
use crate::larger_than_memory::metric;
use crate::mistakes::operator::{eventually, expect};

const KEYS: u32 = 200;
const VALUE_BYTES: usize = 480;
const REBUILT: &str = "rebuilt a damaged replica";
const STUCK: &str = "no running replica can supply";

/// Returns a cluster of two partitions, and a tag of each.
async fn two_partitions() -> anyhow::Result<(Cluster, [String; 2])> {
    let cluster = start(&[], 2).await?;
    let mut tags = [None, None];
    for tag in ('a'..='z').map(String::from) {
        let partition = cluster.locate(0, tag.as_bytes()).await?.partition;
        tags[partition.get() as usize].get_or_insert(tag);
    }
    let [first, second] = tags;
    Ok((cluster, [first.context("no tag")?, second.context("no tag")?]))
}

fn path(tag: &str, number: u32) -> String {
    format!("/v1/kv/%7B{tag}%7D{number:03}")
}

/// Returns a value that does not compress.
fn value(age: &str, tag: &str, number: u32) -> String {
    let hash = |part| placement::key_hash(format!("{age} {tag} {number} {part}").as_bytes());
    (0..VALUE_BYTES / 16).map(|part| format!("{:016x}", hash(part))).collect()
}

/// Repeats a request until it succeeds, and returns the response's body.
async fn send(wire: &mut Wire, request: &Request) -> anyhow::Result<Vec<u8>> {
    wait_for("a request to succeed", READY_DEADLINE, async || {
        match wire.exchange(request, READY_DEADLINE).await {
            Exchange::Responded(reply) if reply.status < 300 => Ok(reply.body),
            other => Err(format!("{request:?}: {other:?}")),
        }
    })
    .await
}

async fn write(cluster: &Cluster, age: &str, tags: &[String]) -> anyhow::Result<()> {
    const WRITERS: u32 = 10;
    let write_share = async |writer: u32| {
        let mut wire = Wire::new(cluster.node(0).client_address());
        for tag in tags {
            for number in (writer..KEYS).step_by(WRITERS as usize) {
                send(&mut wire, &Request::put(path(tag, number), value(age, tag, number))).await?;
            }
        }
        anyhow::Ok(())
    };
    try_join_all((0..WRITERS).map(write_share)).await?;
    wait_check(cluster, PLAN_DEADLINE).await.map(drop)
}

/// Leaves old values in the last level, and the new ones in a level 0 file that spans both partitions.
async fn overwrite(cluster: &Cluster, tags: &[String]) -> anyhow::Result<()> {
    write(cluster, "old", tags).await?;
    expect(cluster, "compact", 0, "").await?;
    write(cluster, "new", tags).await?;
    // A start flushes.
    restart_with(cluster, &[0, 1, 2], |_| Ok(())).await?;
    cluster.wait_ready().await
}

async fn check_new(cluster: &Cluster, tag: &str) -> anyhow::Result<()> {
    let mut wire = Wire::new(cluster.node(0).client_address());
    for number in 0..KEYS {
        let found = send(&mut wire, &Request::get(path(tag, number))).await?;
        ensure!(found == value("new", tag, number).as_bytes(), "key {number} of {tag} is wrong");
    }
    Ok(())
}

async fn restart_with(
    cluster: &Cluster,
    nodes: &[usize],
    mut change: impl FnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for node in nodes {
        stop(cluster, *node).await?;
    }
    nodes.iter().try_for_each(|node| change(*node))?;
    nodes.iter().try_for_each(|node| cluster.node(*node).start())
}

/// Damages the block with a key's new value. Returns the file, and what it held before.
fn damage(
    cluster: &Cluster,
    node: usize,
    tag: &str,
    number: u32,
) -> anyhow::Result<(PathBuf, Vec<u8>)> {
    let part = &value("new", tag, number)[100..124];
    for table in tables_of(cluster, node, "data")?.into_iter().rev() {
        let intact = fs::read(&table)?;
        if flip_in(&table, part).is_ok() {
            return Ok((table, intact));
        }
    }
    anyhow::bail!("no table file has key {number} of {tag}")
}

/// Waits until a node fails to read a key from its own replica.
async fn find_damage(cluster: &Cluster, node: usize, tag: &str, number: u32) -> anyhow::Result<()> {
    let count = || cluster.node(node).log().matches("a read failed").count();
    let before = count();
    let mut wire = Wire::new(cluster.node(node).client_address());
    let request = Request::get(format!("{}?consistency=stale", path(tag, number)));
    wait_for("a failed read", READY_DEADLINE, async || {
        let response = wire.exchange(&request, Duration::from_secs(1)).await;
        if count() > before { Ok(()) } else { Err(format!("{response:?}")) }
    })
    .await
}

fn blob_bytes(cluster: &Cluster, node: usize) -> u64 {
    let entries = fs::read_dir(cluster.node(node).data_dir.join("db")).into_iter().flatten();
    let blobs = entries.flatten().filter(|it| it.path().extension().is_some_and(|it| it == "blob"));
    blobs.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_takes_no_older_value_from_a_node_that_has_repaired_another_partition()
-> anyhow::Result<()> {
    let (cluster, tags) = two_partitions().await?;
    let [tag, other] = &tags;
    overwrite(&cluster, &tags).await?;

    restart_with(&cluster, &[0], |node| damage(&cluster, node, other, 100).map(drop)).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    wait_logged(&cluster, 0, "removed the damaged file").await?;
    restart_with(&cluster, &[0], |_| Ok(())).await?;
    cluster.wait_ready().await?;

    stop(&cluster, 2).await?;
    restart_with(&cluster, &[0, 1], |node| damage(&cluster, node, tag, 100).map(drop)).await?;
    let mut wire = Wire::new(cluster.node(1).client_address());
    wait_for("both rebuilds to end", READY_DEADLINE, async || {
        let response = wire.exchange(&Request::get(path(tag, 100)), Duration::from_secs(1)).await;
        let logs = [0, 1].map(|node| cluster.node(node).log());
        let has_ended = logs.iter().all(|log| log.contains(STUCK))
            || logs.iter().any(|log| log.contains(REBUILT));
        if has_ended { Ok(()) } else { Err(format!("{response:?}")) }
    })
    .await?;
    for node in [0, 1] {
        ensure!(!cluster.node(node).log().contains(REBUILT), "only n3 has the current values");
    }

    cluster.node(2).start()?;
    check_new(&cluster, tag).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn space_is_reclaimed_while_a_block_is_unreadable_on_all_replicas() -> anyhow::Result<()> {
    const LARGE_KEYS: std::ops::Range<u32> = KEYS..KEYS + 60;

    let (cluster, tags) = two_partitions().await?;
    let [tag, other] = &tags;
    let mut wire = Wire::new(cluster.node(0).client_address());
    let mut rng = StdRng::seed_from_u64(1);
    for number in LARGE_KEYS {
        let mut large = vec![0; 256 << 10];
        rng.fill_bytes(&mut large);
        send(&mut wire, &Request::put(path(other, number), large)).await?;
    }
    overwrite(&cluster, &tags).await?;

    let mut intact = Vec::new();
    restart_with(&cluster, &[0, 1, 2], |node| {
        intact.push(damage(&cluster, node, tag, 100)?);
        Ok(())
    })
    .await?;
    cluster.wait_ready().await?;
    expect(&cluster, "scrub", 1, "").await?;
    eventually(&cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;
    ensure!(blob_bytes(&cluster, 0) > 14 << 20, "the values are not in blob files");

    // Atomic, because a compaction between two deletes could leave a rest that is too small to reclaim.
    let delete = |number| json!({"op": "delete", "key": format!("{{{other}}}{number:03}")});
    let deletes: Vec<_> = LARGE_KEYS.skip(1).map(delete).collect();
    let batch = json!({"atomic": true, "ops": deletes});
    send(&mut wire, &Request::post_json("/v1/batch", &batch)).await?;
    wait_for("the space to be reclaimed", READY_DEADLINE, async || {
        let bytes = [0, 1, 2].map(|node| blob_bytes(&cluster, node));
        if bytes.iter().all(|it| *it < 2 << 20) { Ok(()) } else { Err(format!("{bytes:?}")) }
    })
    .await?;
    check_new(&cluster, other).await?;
    expect(&cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;

    // The read error passes on one node.
    let (table, bytes) = &intact[0];
    let mut file = fs::File::options().write(true).open(table)?;
    std::io::Write::write_all(&mut file, bytes)?;
    check_new(&cluster, tag).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuilds_and_repairing_snapshots_use_half_of_the_disk_reserve() -> anyhow::Result<()> {
    let (mut cluster, tags) = two_partitions().await?;
    overwrite(&cluster, &tags).await?;

    let disk = rustix::fs::statvfs(cluster.directory())?;
    let reserve = format!("--disk-reserve-bytes={}", disk.f_bavail * disk.f_frsize / 3 * 4);
    for node in 0..3 {
        cluster.set_own_arguments(node, &[&reserve]);
    }
    let keys = [40, 100, 160];
    restart_with(&cluster, &[0, 1, 2], |it| damage(&cluster, it, &tags[0], keys[it]).map(drop))
        .await?;
    for node in 0..3 {
        wait_logged(&cluster, node, "disk is nearly full").await?;
    }

    eventually(&cluster, "scrub", 0, "identical").await?;
    check_new(&cluster, &tags[0]).await?;

    // The other replicas are intact now, so this takes a snapshot.
    expect(&cluster, "compact", 0, "").await?;
    restart_with(&cluster, &[0], |node| damage(&cluster, node, &tags[1], 100).map(drop)).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_finishes_although_its_cut_is_damaged_on_all_replicas() -> anyhow::Result<()> {
    let (cluster, tags) = two_partitions().await?;
    overwrite(&cluster, &tags).await?;
    let keys = [40, 100, 160];
    restart_with(&cluster, &[0, 1, 2], |it| damage(&cluster, it, &tags[0], keys[it]).map(drop))
        .await?;
    cluster.wait_ready().await?;

    let backups = cluster.directory().join("backups").display().to_string();
    expect(&cluster, &format!("backup create {backups} --instant"), 0, "records 400,").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_neither_condemns_a_repaired_replica_nor_keeps_its_damaged_file() -> anyhow::Result<()>
{
    let (cluster, tags) = two_partitions().await?;
    overwrite(&cluster, &tags).await?;
    restart_with(&cluster, &[0], |node| damage(&cluster, node, &tags[0], 100).map(drop)).await?;
    cluster.wait_ready().await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;

    let mut instant = CutRequest::default();
    instant.instant = true;
    let cut = cluster.client().take_cut(instant).await?.id.context("no cut was taken")?;
    let http = plain_http::client().build()?;
    let read = async |partition: u32| {
        let address = cluster.node(0).client_address();
        let url = format!("http://{address}{CONTENTS_PATH}?partition={partition}");
        let response = http.get(url).header("kv-cut", &cut).send().await?;
        let status = response.status().as_u16();
        response.bytes().await.map(|_| status)
    };
    ensure!(read(1).await? == 200, "n1 does not have the cut");

    find_damage(&cluster, 0, &tags[0], 100).await?;
    wait_for("the cut to lose the partition", READY_DEADLINE, async || match read(0).await {
        Ok(404) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    ensure!(read(1).await? == 200, "the cut has lost its readable partition too");

    wait_logged(&cluster, 0, "removed the damaged file").await?;
    let received = metric(&cluster, 0, "ringkv_snapshot_received_bytes_total").await?;
    let snapshots = received / f64::from(KEYS) / VALUE_BYTES as f64;
    ensure!(snapshots < 2.0, "the partition was copied {snapshots:.0} times");
    cluster.finish()
}
