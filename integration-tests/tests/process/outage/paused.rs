//! A paused node accepts connections and never responds, so a write that is forwarded there can
//! only time out.

use std::cell::Cell;
use std::fs::{self, File};

use anyhow::ensure;
use integration_tests::cluster::Cluster;
use integration_tests::outage::bulk::Bulk;
use integration_tests::outage::volume::Volume;
use integration_tests::wait::wait_for;
use kvapi::Health;
use rustix::fs::{FallocateFlags, fallocate};

use super::disk::{RESERVE_BYTES, start_on_small_disks};
use super::{ABSENT, CATCH_UP_DEADLINE, MIB, OTHERS};

const KEYS: usize = 512;
const HANDOVERS: usize = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_goes_to_a_paused_node_while_leaderships_move_between_the_others()
-> anyhow::Result<()> {
    let (volumes, cluster) = Box::pin(start_on_small_disks()).await?;
    let bulk = Bulk::uniform(KEYS, 100);
    cluster.node(ABSENT).pause()?;
    // Writes can fail until the paused node has lost its leaderships.
    bulk.write_round(&cluster, &OTHERS).await?;
    bulk.take_errors();
    // If the node led nothing, no write has timed out, and the others may still consider it up.
    for index in OTHERS {
        wait_for("the paused node to be suspected", CATCH_UP_DEADLINE, async || {
            let status = cluster.status(index).await.map_err(|it| it.to_string())?;
            match status.nodes.iter().all(|node| node.health == Health::Up) {
                true => Err("all nodes are up".to_owned()),
                false => Ok(()),
            }
        })
        .await?;
    }

    let is_done = Cell::new(false);
    let handovers = async {
        for _ in 0..HANDOVERS {
            hand_over(&cluster, &volumes).await?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    let writes = async {
        while !is_done.get() {
            bulk.write_round(&cluster, &OTHERS).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(Box::pin(handovers), Box::pin(writes))?;
    let errors = bulk.take_errors();
    // Rejections are possible: between two handovers, both disks can briefly count as full.
    ensure!(!errors.failed.keys().any(|kind| kind.starts_with("504")), "{errors:?}");
    cluster.node(ABSENT).resume()?;
    cluster.finish()
}

/// Fills a leader's disk beyond the reserve until it has handed over. `kvctl` would reject
/// maintenance mode, because a node is missing.
async fn hand_over(cluster: &Cluster, volumes: &[Volume]) -> anyhow::Result<()> {
    let leader = async || cluster.leader_of(OTHERS[0], b"key").await.map_err(|it| it.to_string());
    let old = wait_for("a leader", CATCH_UP_DEADLINE, &leader).await?;
    let ballast = cluster.node(old).data_dir.join("ballast");
    let bytes = volumes[old].available_bytes()? - RESERVE_BYTES + MIB;
    fallocate(File::create(&ballast)?, FallocateFlags::empty(), 0, bytes)?;
    wait_for("a new leader", CATCH_UP_DEADLINE, async || match leader().await? {
        new if new == old => Err("the same leader".to_owned()),
        _ => Ok(()),
    })
    .await?;
    Ok(fs::remove_file(ballast)?)
}
