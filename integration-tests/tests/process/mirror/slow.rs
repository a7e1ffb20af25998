//! A throttle makes a mirror's reads take as long as those of large partitions.

use std::fs;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, find_binary};
use integration_tests::wait::wait_for;
use kvapi::batch::BatchOp;
use kvapi::bulk::execute_with_retries;
use kvapi::headers::Precondition;
use kvapi::{GetOptions, PutOptions};
use placement::key_hash;

use super::{COPY_DEADLINE, SYNCED, THROTTLE, marker, overflow, start_mirror, wait_equal};
use crate::histories::start;

/// Fills the partition that [`overflow`] writes to, so that a throttled read takes this long.
async fn fill_for_seconds(cluster: &Cluster, seconds: usize) -> anyhow::Result<()> {
    let put = |number| BatchOp::put(format!("{{t}}/large/{number}"), vec![0; 256 << 10]);
    Ok(execute_with_retries(cluster.client(), (0..4 * seconds).map(put).collect()).await?)
}

/// Waits until a cluster's only node reads a whole partition.
async fn wait_reading(cluster: &Cluster) -> anyhow::Result<()> {
    let pid = cluster.node(0).pid().context("the node is not running")?;
    wait_for("a read of a partition", COPY_DEADLINE, async || {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let mut names = threads.filter_map(|it| fs::read_to_string(it.path().join("comm")).ok());
        names.find(|name| name.starts_with("contents-")).map(drop).ok_or_else(String::new)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_finishes_although_changes_overflow_the_history_during_one_step()
-> anyhow::Result<()> {
    let (from, to) = tokio::try_join!(start(1, 2), start(1, 8))?;
    fill_for_seconds(&from, 12).await?;
    let is_in_other_partition =
        |key: &String| (key_hash(key.as_bytes()) ^ key_hash(b"{t}")) >> 63 == 1;
    let other_key =
        (0..100).map(|it| format!("k{it}")).find(is_in_other_partition).context("no key")?;
    let mirror = start_mirror(&find_binary("kvctl", "KVCTL")?, &from, &to, &THROTTLE)?;

    // The small partition is followed while the large one is read.
    for value in ["first", "second"] {
        from.client().put(other_key.as_bytes(), value.into(), &PutOptions::default()).await?;
        wait_for("the change in the small partition", COPY_DEADLINE, async || {
            let found = to
                .client()
                .bypassing_closure()
                .get(other_key.as_bytes(), GetOptions::default())
                .await;
            let found = found.map_err(|error| error.to_string())?.into_value();
            found.filter(|it| it.bytes == value).ok_or_else(|| mirror.stderr())
        })
        .await?;
    }

    // The read has the old values of these keys.
    from.client().put(b"{t}/large/0", "new".into(), &PutOptions::default()).await?;
    from.client().delete(b"{t}/large/1", Precondition::None).await?;
    // These keys do not fit in the mirror's memory.
    for batch in 0..3 {
        let put = |number| BatchOp::put(format!("{{t}}/{batch}/{number:03000}"), "");
        execute_with_retries(from.client(), (0..1000).map(put).collect()).await?;
    }
    overflow(&from).await?;
    let found = marker(to.client()).await.map_err(anyhow::Error::msg)?.unwrap_or_default();
    ensure!(found["token"].is_null(), "the step has ended before the changes: {found}");

    mirror.wait_stderr(SYNCED).await?;
    wait_equal(&from, &to).await?;
    ensure!(!mirror.stderr().contains("fell behind"), "{}", mirror.stderr());
    from.finish().and(to.finish())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restarts_during_the_check_before_a_cutover_costs_only_that_check()
-> anyhow::Result<()> {
    let kvctl = find_binary("kvctl", "KVCTL")?;
    let (from, to) = tokio::try_join!(start(1, 1), start(1, 1))?;
    fill_for_seconds(&from, 4).await?;
    start_mirror(&kvctl, &from, &to, &[])?.wait_stderr(SYNCED).await?;

    let mirror = start_mirror(&kvctl, &from, &to, &[&THROTTLE[..], &["--cut-over"]].concat())?;
    wait_reading(&to).await?;
    from.node(0).kill()?;
    from.restart(0).await?;

    mirror.wait_stdout("cut over").await?;
    let messages = mirror.stderr();
    ensure!(messages.contains("new ones are taken") && !messages.contains(SYNCED), "{messages}");
    drop(mirror);
    from.finish().and(to.finish())
}
