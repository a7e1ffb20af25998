//! The web UI under `/ui/`, in a real browser.

use anyhow::{Context, ensure};
use integration_tests::browser::Browser;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::{HoldFile, kvctl_ok};

const KEY: &str = "{user7}/cart";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_what_happens_without_being_loaded_again() -> anyhow::Result<()> {
    let hold = HoldFile::new("catching_up")?;
    let options = ClusterOptions { is_secure: false, ..hold.options()? };
    let mut cluster = Cluster::start(options).await?;
    let browser = Browser::start().await?;
    browser.open(&format!("http://{}/ui/", cluster.node(0).client_address())).await?;
    browser.shows("h1", "all 16 partitions").await?;
    for node in ["n1", "n2", "n3"] {
        browser.shows(&format!("#node-{node}"), "of 16").await?;
    }
    browser.run("window.isFirst = true").await?;

    browser.types("#key", &format!("{KEY}\n")).await?;
    let located = cluster.locate(0, KEY.as_bytes()).await?;
    let place = browser.shows("#located", "is in partition").await?;
    ensure!(place.contains(&format!("partition {}:", located.partition)), "{place}: {located:?}");
    kvctl_ok(&cluster, &["put", KEY, "v"]).await?;
    browser.shows("#hot", KEY).await?;

    cluster.add_spare("z1").await?;
    browser.shows(".verdict", "kvctl join n4").await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    browser.shows("#staged", "8 replicas to transfer").await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    browser.shows("#plan", "join n4 in zone z1").await?;
    hold.release()?;
    browser.shows("#node-n4", "of 8").await?;
    browser.shows("#plan", "old replicas are kept").await?;

    // The charts have one data point every ten seconds.
    browser.shows("#traffic", "Median: ").await?;
    cluster.node(1).kill()?;
    browser.shows(".verdict", "n2 (z2) is down").await?;
    browser.shows("#node-n2", "down").await?;
    ensure!(browser.run("return window.isFirst").await? == true, "the page was reloaded");
    let complaints = browser.complaints().await?;
    ensure!(complaints.is_empty(), "{complaints:?}");

    browser.allow_scripts(false).await?;
    browser.open(&format!("http://{}/ui/", cluster.node(0).client_address())).await?;
    browser.shows(".verdict", "n2 (z2) is down").await?;
    browser.types("#key", &format!("{KEY}\n")).await?;
    browser.shows("#located", &format!("partition {}:", located.partition)).await?;
    browser.close().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secure_cluster_is_shown_to_those_who_log_in() -> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: true, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let address = cluster.node(0).client_address();
    let browser = Browser::start().await?;
    let token = kvctl_ok(&cluster, &["token", "create", "viewer", "--view"]).await?;
    let (id, secret) = token.trim().trim_start_matches("rk_").split_once('_').context("a token")?;
    browser.open(&format!("https://{id}:{secret}@{address}/ui/")).await?;
    browser.shows("h1", "all 16 partitions").await?;
    // The page's script must also authenticate to fetch updates.
    cluster.node(2).kill()?;
    browser.shows(".verdict", "n3 (z3) is down").await?;
    browser.close().await?;
    cluster.finish()
}
