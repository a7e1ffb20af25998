//! Increments with a minimum and a maximum.

use std::cell::Cell;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::plans::kvctl;
use integration_tests::wait::wait_for;
use integration_tests::wire::Request;
use kvapi::batch::{BATCH_PATH, BatchOp};
use kvapi::{Bounds, Client, ClientError, IncrementOptions, ProblemCode};
use serde_json::json;

use super::session::{Session, key, numbers, put};

const BALANCE: u64 = 10;

pub async fn check_requests(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 0);
    let incr = |query: &str| Request::new("POST", format!("/v1/kv/seats?op=incr&{query}"));

    session.expect_problem(&incr("by=-1&min=0"), ProblemCode::PreconditionFailed).await?;
    ensure!(session.get("seats").await?.status == 404, "a rejected increment has created the key");

    let options = IncrementOptions::default();
    let (seats, answer) =
        cluster.client().increment_within(b"seats", 3, Bounds::at_most(3), &options).await?;
    ensure!(seats == 3, "{seats}");

    let full =
        session.expect_problem(&incr("min=0&max=3"), ProblemCode::PreconditionFailed).await?;
    ensure!(
        full.detail == "the counter is 3, and the result would be above the maximum of 3",
        "{full:?}"
    );
    ensure!(full.etag == answer.version.map(kvapi::headers::etag), "{full:?}");

    session.expect_problem(&incr("min=4&max=3"), ProblemCode::MalformedRequest).await?;
    let touch = Request::new("POST", "/v1/kv/seats?op=touch&ttl=5&min=0");
    session.expect_problem(&touch, ProblemCode::MalformedRequest).await?;

    let ops = [2, 2, 1].map(|by| json!({"op": "incr", "key": "seats", "by": -by, "min": 0}));
    let atomic = Request::post_json(BATCH_PATH, &json!({"ops": ops, "atomic": true}));
    let problem = session.expect_problem(&atomic, ProblemCode::PreconditionFailed).await?;
    ensure!(problem.operation == Some(1) && problem.detail.contains("minimum of 0"), "{problem:?}");

    let file = cluster.directory().join("bounds.json");
    std::fs::write(&file, json!(ops).to_string())?;
    let file = file.to_str().context("the path is not UTF-8")?;
    ensure!(!kvctl(cluster, &["txn", file]).await?.status.success(), "the transaction has passed");

    let printed = String::from_utf8(kvctl(cluster, &["batch", file]).await?.stdout)?;
    let statuses: Vec<&str> = printed.lines().map(|line| &line[..5]).collect();
    ensure!(statuses == ["200 1", "412 t", "200 0"], "{printed}");
    Ok(())
}

/// Kills each node in turn while clients transfer more than the accounts hold.
pub async fn check_transfers(cluster: &Cluster) -> anyhow::Result<()> {
    let accounts = [1, 4, 7, 10, 13].map(|partition| key(partition, "account"));
    let deposits = accounts.each_ref().map(|account| put(account, &BALANCE.to_string()));
    Session::new(cluster, 0).commit(&deposits).await?;

    let client = cluster.routing_client(READY_DEADLINE).await?;
    let tally = Tally::default();
    let transfers = try_join_all((0..4).map(|_| transfer_forever(&client, &accounts, &tally)));

    let faults = async {
        for node in 0..cluster.nodes().len() {
            tally.wait_for_progress().await?;
            cluster.node(node).kill()?;
            tally.wait_for_progress().await?;
            cluster.restart(node).await?;
            cluster.wait_ready().await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = faults => result?,
        result = transfers => drop(result?),
    }

    let balances = Session::new(cluster, 0).counters(&accounts).await?;
    check_total(&balances)
}

#[derive(Default)]
struct Tally {
    committed: Cell<u64>,
    declined: Cell<u64>,
}

impl Tally {
    async fn wait_for_progress(&self) -> anyhow::Result<()> {
        let counts = || [self.committed.get(), self.declined.get()];
        let before = counts();

        wait_for("committed and declined transfers", READY_DEADLINE, async || {
            let has_progressed =
                counts().iter().zip(before).all(|(now, before)| *now >= before + 10);
            has_progressed.then_some(()).ok_or_else(|| format!("{:?} after {before:?}", counts()))
        })
        .await
    }
}

async fn transfer_forever(
    client: &Client,
    accounts: &[String],
    tally: &Tally,
) -> anyhow::Result<()> {
    loop {
        let [from, to] = [(); 2].map(|()| &accounts[rand::random_range(0..accounts.len())]);
        let amount = rand::random_range(1..=BALANCE.cast_signed());
        let withdrawal = BatchOp::incr(from, -amount).within(Bounds::at_least(0));

        match client.execute_txn(vec![BatchOp::incr(to, amount), withdrawal]).await {
            Ok(_) => tally.committed.update(|count| count + 1),
            Err(ClientError::Problem(problem))
                if problem.code == ProblemCode::PreconditionFailed =>
            {
                tally.declined.update(|count| count + 1);
            }
            // A killed node can cause any other error.
            Err(_) => continue,
        }

        // Parsing fails on a negative balance.
        if let Ok(audit) = client.txn(accounts.iter().map(BatchOp::get).collect()).await {
            check_total(&numbers(&audit.results)?)?;
        }
    }
}

fn check_total(balances: &[u64]) -> anyhow::Result<()> {
    ensure!(balances.iter().sum::<u64>() == BALANCE * balances.len() as u64, "{balances:?}");
    Ok(())
}
