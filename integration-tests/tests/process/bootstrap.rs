//! Nodes that are running but not yet bootstrapped.

use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use kvapi::{Outcome, ProblemCode, Retry};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn before_bootstrap_requests_are_rejected_with_a_hint_to_run_init() -> anyhow::Result<()> {
    let cluster = Cluster::start_without_bootstrap(ClusterOptions::default()).await?;
    let requests = [
        Request::get("/v1/kv/k"),
        Request::put("/v1/kv/k", "v"),
        Request::new("DELETE", "/v1/kv/k"),
        Request::get("/v1/kv/k?consistency=stale"),
        Request::get("/v1/kv64/aw"),
        Request::get("/v1/locate/k"),
        Request::get("/v1/ring"),
    ];
    for node in cluster.nodes() {
        let mut wire = Wire::new(node.client_address());
        // This makes the node query its seeds again, in case they have started much later.
        send(&mut wire, &Request::get("/v1/admin/node")).await?;
        for request in &requests {
            let reply = send(&mut wire, request).await?;
            let what = format!("{} {} at {}: {reply}", request.method, request.path, node.name);
            check_rejection(&reply).context(what)?;
        }
        let live = send(&mut wire, &Request::get("/livez")).await?;
        ensure!(live.status == 200, "the node is not live before bootstrap: {live}");
        let ready = send(&mut wire, &Request::get("/readyz")).await?;
        ensure!(ready.status == 503, "the node is ready before bootstrap: {ready}");
    }

    cluster.bootstrap().await?;
    cluster.wait_ready().await?;
    for node in cluster.nodes() {
        let mut wire = Wire::new(node.client_address());
        let written = send(&mut wire, &Request::put("/v1/kv/k", "v")).await?;
        ensure!(written.status == 204, "a write failed after bootstrap: {written}");
        ensure!(written.header("kv-ring-epoch") == Some("1"), "{written:?}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_bootstrapped_only_once() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let before = cluster.client().status().await?;
    let error = cluster.bootstrap().await.expect_err("the second bootstrap succeeded");
    let problem = error.downcast_ref::<kvapi::ClientError>().and_then(|error| error.problem());
    let code = problem.map(|problem| problem.code);
    ensure!(code == Some(ProblemCode::AlreadyInitialised), "{error:#}");
    let after = cluster.client().status().await?;
    ensure!(before.cluster_id == after.cluster_id && before.epoch == after.epoch, "{after:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_seeds_logs_once_that_it_belongs_to_no_cluster() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 1, ..Default::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;
    let hints_logged = || {
        let log = cluster.node(0).log();
        log.lines().filter(|line| line.contains("start it with --seeds")).count()
    };
    wait_for("the line", READY_DEADLINE, async || match hints_logged() {
        0 => Err("no such line".to_owned()),
        _ => Ok(()),
    })
    .await?;
    cluster.bootstrap().await?;
    cluster.wait_ready().await?;
    ensure!(hints_logged() == 1, "{}", cluster.node(0).log());
    cluster.finish()
}

fn check_rejection(reply: &Reply) -> anyhow::Result<()> {
    ensure!(reply.status == 503, "503 was expected");
    let problem = reply.problem().context("no problem document")?;
    ensure!(problem.code == ProblemCode::ClusterNotInitialised, "{problem:?}");
    ensure!(problem.outcome == Outcome::NotApplied && problem.retry == Retry::Safe, "{problem:?}");
    let hint = problem.hint.context("no hint")?;
    ensure!(hint.contains("kvctl init"), "the hint does not name the command: {hint}");
    ensure!(reply.header("retry-after").is_some(), "no Retry-After");
    ensure!(reply.header("kv-ring-epoch") == Some("0"), "no epoch 0");
    Ok(())
}

async fn send(wire: &mut Wire, request: &Request) -> anyhow::Result<Reply> {
    match wire.exchange(request, Duration::from_secs(5)).await {
        Exchange::Responded(reply) => Ok(reply),
        other => anyhow::bail!("{} {}: {other:?}", request.method, request.path),
    }
}
