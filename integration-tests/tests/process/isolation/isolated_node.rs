//! Watches on a node that reaches its clients but not its peers.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use integration_tests::background::Background;
use integration_tests::cluster::{find_binary, ports};
use integration_tests::network::LinkFault;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::ProblemCode;
use serde_json::Value;
use test_faults::proxy::Proxy;

use super::fixture::{Fixture, RESPONSE_TIMEOUT, options};

/// The node that is cut off. The fixture writes through node 0.
const ISOLATED: usize = 2;
/// The documented bound.
const WATCHES_END_WITHIN: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_end_and_clients_fail_over() -> anyhow::Result<()> {
    check_failover(find_binary("kvctl", "KVCTL")?).await
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn released_clients_fail_over() -> anyhow::Result<()> {
        Box::pin(super::check_failover(released_binary("kvctl", "268dc24")?)).await
    }
}

async fn check_failover(kvctl: PathBuf) -> anyhow::Result<()> {
    let (fixture, links) = Fixture::start_with_links(options(3, 4)).await?;
    // The second endpoint opens later, so that the client starts on the sick node.
    let second = ports::reserve()?;
    let endpoints = [fixture.http_address(ISOLATED), second.address()].join(",");
    let arguments = ["--endpoints", &endpoints, "-o", "json", "watch", "w/", "--tokens"];
    let client = Background::start(&kvctl, &arguments)?;
    let first: Value = serde_json::from_str(&client.wait_stdout("token").await?)?;
    let token = first["token"].as_str().context("no token")?.to_owned();
    let _proxy = Proxy::start_to(second.port(), fixture.http_address(0).parse()?, Duration::ZERO)?;

    links.impair(&fixture.cluster, ISOLATED, LinkFault::Cut).await?;
    let watches = &fixture.watches[ISOLATED];
    let ends = [&watches.all_keys].into_iter().chain(&watches.tags).map(|it| it.ended());
    let ends = tokio::time::timeout(WATCHES_END_WITHIN, futures_util::future::join_all(ends));
    let writes = async {
        for number in 0..10 {
            fixture.seed(&format!("w/{number}"), "v").await?;
        }
        anyhow::Ok(())
    };
    let (ends, writes) = tokio::join!(ends, writes);
    ends.context("a watch is still open")?;
    writes?;

    for query in [String::new(), format!("&from={token}")] {
        let request = Request::get(format!("/v1/watch?prefix=w/{query}"));
        let mut wire = Wire::new(fixture.http_address(ISOLATED));
        let Exchange::Responded(reply) = wire.exchange(&request, RESPONSE_TIMEOUT).await else {
            bail!("a new watch is not rejected");
        };
        let problem = reply.problem().with_context(|| reply.to_string())?;
        ensure!(reply.status == 503 && problem.code == ProblemCode::NoLeader, "{reply}");
        ensure!(serde_json::to_value(&problem)?["retry"] == "safe", "{reply}");
    }
    for number in 0..10 {
        client.wait_stdout(&format!("\"w/{number}\"")).await?;
    }
    ensure!(!client.stdout().contains("restarted"), "{}", client.stdout());
    fixture.finish()
}
