//! Read-only mode.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{kvctl, kvctl_ok};
use integration_tests::wait::wait_for;
use kvapi::{GetOptions, PutOptions};

/// Time for a call that may be rejected briefly.
const CALL_DEADLINE: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_mode_survives_a_leader_change_and_ends_on_time() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let client = cluster.routing_client(CALL_DEADLINE).await?;
    client.put(b"k", "before".into(), &PutOptions::default()).await?;
    kvctl_ok(&cluster, &["read-only", "on"]).await?;

    // The next leader learns of read-only mode only from the log.
    let leader = cluster.leader_of(0, b"k").await?;
    cluster.node(leader).kill()?;
    let other = (leader + 1) % 3;
    wait_for("another leader to reject writes", READY_DEADLINE, async || {
        let rejected = kvctl(&cluster, &["put", "k", "during", "--timeout", "1s"]).await;
        let rejected = rejected.map_err(|error| format!("{error:#}"))?;
        let message = String::from_utf8_lossy(&rejected.stderr).into_owned();
        assert!(!rejected.status.success(), "a write was accepted");
        let is_explained =
            rejected.status.code() == Some(4) && message.contains("kvctl read-only off");
        if is_explained { Ok(()) } else { Err(message) }
    })
    .await?;
    let found = client.get(b"k", GetOptions::default()).await?.into_value();
    ensure!(found.as_ref().is_some_and(|it| it.bytes == "before"), "{found:?}");
    let status = cluster.status(other).await?;
    ensure!(status.read_only_until_ms == Some(u64::MAX), "{:?}", status.read_only_until_ms);
    cluster.restart(leader).await?;

    kvctl_ok(&cluster, &["read-only", "off"]).await?;
    client.put(b"k", "between".into(), &PutOptions::default()).await?;
    // Clients automatically wait out a short read-only period.
    kvctl_ok(&cluster, &["read-only", "on", "--for", "2s"]).await?;
    client.put(b"k", "after".into(), &PutOptions::default()).await?;
    ensure!(cluster.status(other).await?.read_only_until_ms.is_none());
    cluster.finish()
}
