//! Scans while partitions move and values change.

mod ranges;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{PLAN_DEADLINE, finish, kvctl_ok, serve};
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::scan::ScanPage;
use serde_json::json;

/// More than one page.
const KEYS: usize = 2500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_keys_are_listed_once_and_in_order_while_nodes_join_and_leave()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.add_spare("z1").await?;
    put(&cluster, "still/", KEYS).await?;
    put(&cluster, "{one}/", 50).await?;
    let all: String = (0..KEYS).map(|number| format!("still/{number:05}\n")).collect();
    let listings = Cell::new(0_u32);
    for plan in [&["join", "n4"][..], &["drain", "n1"]] {
        kvctl_ok(&cluster, plan).await?;
        let listings_before = listings.get();
        let moved = async {
            let served = serve(&cluster, 0).await?;
            // The end of the plan cancels the listing that is in progress.
            wait_for("a listing during the plan", PLAN_DEADLINE, async || {
                (listings.get() > listings_before)
                    .then_some(())
                    .ok_or("no listing has finished".to_owned())
            })
            .await?;
            finish(&cluster, served.id - 1).await
        };
        tokio::pin!(moved);
        loop {
            let listing = async {
                for arguments in [&["scan", "still/"][..], &["scan", "still/", "--unordered"]] {
                    let mut keys: Vec<String> =
                        kvctl_ok(&cluster, arguments).await?.lines().map(str::to_owned).collect();
                    if arguments.len() > 2 {
                        keys.sort();
                    }
                    let found = keys.iter().map(|key| format!("{key}\n")).collect::<String>();
                    ensure!(found == all, "{arguments:?} listed {} of {KEYS} keys", keys.len());
                    put(&cluster, "busy/", 20).await?;
                }
                Ok(())
            };
            tokio::select! {
                ended = &mut moved => {
                    ended?;
                    break;
                }
                listed = listing => listed?,
            }
            listings.set(listings.get() + 2);
        }
    }
    println!("{} listings while a node joined and another left", listings.get());
    cluster.node(0).wait_exit(READY_DEADLINE).await?;

    let listed = kvctl_ok(&cluster, &["scan", "{one}/", "--values", "--limit", "2"]).await?;
    ensure!(listed == "{one}/00000\tvalue\n{one}/00001\tvalue\n", "{listed}");
    kvctl_ok(&cluster, &["del", "--prefix", "still/", "--yes"]).await?;

    // The fourth value is the last key, and does not fit on the first page.
    for number in 0..4 {
        let mut wire = Wire::new(cluster.node(1).client_address());
        let put = Request::put(format!("/v1/kv/large/{number}"), vec![b'x'; 1 << 20]);
        let exchange = wire.exchange(&put, Duration::from_secs(5)).await;
        ensure!(matches!(&exchange, Exchange::Responded(it) if it.status == 204), "{exchange:?}");
    }
    for order in
        [&["scan", "large/", "--values"][..], &["scan", "large/", "--values", "--unordered"]]
    {
        let listed = kvctl_ok(&cluster, order).await?;
        ensure!(listed.lines().count() == 4, "{} large values", listed.lines().count());
    }
    kvctl_ok(&cluster, &["del", "--prefix", "large/", "--yes"]).await?;
    let left = kvctl_ok(&cluster, &["scan"]).await?;
    ensure!(left.lines().count() == 70 && !left.contains("still/"), "{left}");
    cluster.finish()
}

/// Writes `count` keys with the prefix `prefix`.
async fn put(cluster: &Cluster, prefix: &str, count: usize) -> anyhow::Result<()> {
    let mut lines = String::new();
    for number in 0..count {
        let key = format!("{prefix}{number:05}");
        writeln!(lines, "{}", json!({ "op": "put", "key": key, "value": "value" }))?;
    }
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), lines)?;
    let path = file.path().display().to_string();
    kvctl_ok(cluster, &["batch", &path]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_without_a_majority_is_rejected_and_the_node_stays_up() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.node(1).kill()?;
    cluster.node(2).kill()?;
    let mut wire = Wire::new(cluster.node(0).client_address());
    for path in ["/v1/kv?limit=1", "/v1/kv?order=partition", "/v1/kv?prefix=%7Btag%7D"] {
        let response = wire.exchange(&Request::new("GET", path), Duration::from_secs(10)).await;
        let Exchange::Responded(response) = response else { anyhow::bail!("{path}: {response:?}") };
        let body = String::from_utf8_lossy(&response.body);
        ensure!(response.status == 503 && body.contains("no-leader"), "{path}: {body}");
    }
    cluster.http_get(0, "/livez").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_page_shows_writes_made_after_the_previous_page() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    put(&cluster, "k", KEYS).await?;
    let mut wire = Wire::new(cluster.node(0).client_address());
    let mut send = async |request: Request| match wire.exchange(&request, READY_DEADLINE).await {
        Exchange::Responded(reply) if reply.status < 300 => Ok(reply.body),
        other => Err(anyhow::anyhow!("{}: {other:?}", request.path)),
    };
    let mut keys: BTreeMap<String, String> =
        (0..KEYS).map(|number| (format!("k{number:05}"), "value".to_owned())).collect();
    let mut after = "a".to_owned();
    loop {
        let page = send(Request::get(format!("/v1/kv?limit=50&after={after}"))).await?;
        let page: ScanPage = serde_json::from_slice(&page)?;
        let found = page.items.into_iter().filter_map(|item| item.key.zip(item.value));
        let next: Vec<(String, String)> =
            keys.clone().into_iter().filter(|(key, _)| *key > after).take(60).collect();
        ensure!(found.eq(next.iter().take(50).cloned()), "the page after {after} is wrong");
        let Some(last) = page.next.filter(|_| next.len() == 60) else { break };
        // The nodes have already prefetched these keys.
        let (deleted, changed, added) = (&next[51].0, &next[53].0, format!("{}x", next[55].0));
        send(Request::new("DELETE", format!("/v1/kv/{deleted}"))).await?;
        keys.remove(deleted);
        for (key, value) in [(changed.clone(), "y".repeat(5000)), (added, "new".to_owned())] {
            send(Request::put(format!("/v1/kv/{key}"), value.clone())).await?;
            keys.insert(key, value);
        }
        after = last;
    }
    ensure!(after.as_str() > "k02400", "the listing ended at {after}");
    cluster.finish()
}
