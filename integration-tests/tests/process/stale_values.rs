//! A disk that returns an older large value, whose own checksums are right.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::ensure;
use bytes::Bytes;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::damaged_disks::{newest, start};
use crate::mistakes::operator::{eventually, expect};

const KEY: &[u8] = b"large";

/// Writes a value that does not compress, and moves it to a blob file on every node.
async fn put_in_blob(cluster: &Cluster, seed: u64) -> anyhow::Result<Bytes> {
    let mut value = vec![0; 64 << 10];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut value);
    let value = Bytes::from(value);

    cluster.client().put(KEY, value.clone(), &Default::default()).await?;
    expect(cluster, "compact", 0, "").await?;
    Ok(value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_large_value_is_never_served_and_its_replica_is_repaired() -> anyhow::Result<()> {
    let cluster = start(&[], 1).await?;
    put_in_blob(&cluster, 1).await?;
    let leader = cluster.leader_of(0, KEY).await?;
    let stale = fs::read(newest(&cluster, leader, ".blob")?)?;
    let current = put_in_blob(&cluster, 2).await?;

    // The restart empties the cache.
    cluster.node(leader).kill()?;
    let blob = newest(&cluster, leader, ".blob")?;
    ensure!(blob.metadata()?.len() == stale.len() as u64, "the size gives the stale value away");
    File::options().write(true).open(&blob)?.write_all_at(&stale, 0)?;
    cluster.restart(leader).await?;

    let found = wait_for("a read from the damaged node", READY_DEADLINE, async || {
        let read = cluster.http_get(leader, "/v1/kv/large?consistency=stale").await;
        match read.map_err(|error| error.to_string())? {
            found if found == current && blob.exists() => Err("the file is in use".to_owned()),
            found => Ok(found),
        }
    });
    ensure!(found.await? == current, "the node has served the stale value");

    wait_check(&cluster, PLAN_DEADLINE).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    cluster.finish()
}
