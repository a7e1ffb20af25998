//! Writers that saturate the cluster.

mod bulk;
mod client;
mod large_writes;
mod shedding;
mod slow_disks;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::metrics;
use integration_tests::plans::{PLAN_DEADLINE, finish, kvctl_ok, serve, wait_check};
use integration_tests::wait::hold;
use integration_tests::wire::{Exchange, Request, Wire};
use serde_json::{Value, json};

/// A writer's request timeout, and the longest allowed gap between its acknowledgements.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);
/// Time under load before the join, so that there is data to transfer.
const WARM_UP: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_under_write_saturation_converges_and_no_writer_stalls() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let ledger = Arc::new(Ledger::default());
    let options = LoadOptions {
        prefix: "saturating",
        writers: 24,
        pace: LoadOptions::NO_PAUSE,
        timeout: REQUEST_DEADLINE,
    };
    cluster.add_spare("z1").await?;
    let writes = Load::start(&cluster.addresses()[..3], &options, &ledger);
    hold(WARM_UP).await;
    // One move at a time: the longer the join takes, the more the writes interfere with it.
    kvctl_ok(&cluster, &["migrate", "throttle", "--moves-per-node", "1"]).await?;
    let before = ledger.totals();
    let began = Instant::now();
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let plan = serve(&cluster, 0).await?;
    let served = began.elapsed();
    let during = ledger.totals().acknowledged - before.acknowledged;
    let longest = writes.stop().await?;
    let totals = ledger.totals();
    println!(
        "{} moves under {:.0} writes/s (before: {:.0}) serve after {:.1} s; longest silence of a \
         writer {:.2} s; {totals:?}",
        plan.moves.len(),
        during as f64 / served.as_secs_f64(),
        before.acknowledged as f64 / WARM_UP.as_secs_f64(),
        served.as_secs_f64(),
        longest.as_secs_f64(),
    );
    ensure!(longest < REQUEST_DEADLINE, "a writer was silent for {longest:?}");
    ensure!(totals.unknown == 0, "nothing died, and yet the outcome of writes is unknown");
    finish(&cluster, 0).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    for node in [0, 3] {
        ledger.check_through(&cluster.addresses(), node).await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_keys_of_one_tag_are_removed_as_fast_as_they_are_written() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let (mut wire, began, mut written) =
        (Wire::new(cluster.node(0).client_address()), Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(5) {
        let put = |number| json!({"op": "put", "key": format!("{{hot}}{number}"), "value": "", "ttl": 0.05});
        let ops: Vec<Value> = (written..written + 500).map(put).collect();
        let batch = Request::post_json("/v1/batch", &json!({"ops": ops, "atomic": true}));
        let response = wire.exchange(&batch, REQUEST_DEADLINE).await;
        ensure!(
            matches!(&response, Exchange::Responded(reply) if reply.status == 200),
            "{response:?}"
        );
        written += 500;
    }
    let stored = metrics::total(&cluster, "ringkv_keys{role=\"leader\"}").await?;
    ensure!(stored < f64::from(written) / 3.0, "{stored} of {written} keys are still stored");
    cluster.finish()
}
