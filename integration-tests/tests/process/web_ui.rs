//! The web UI under `/ui/`, in a real browser.

use anyhow::{Context, ensure};
use integration_tests::browser::Browser;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, ports};
use integration_tests::plans::{HoldFile, kvctl_ok};
use integration_tests::wait::wait_for;

const KEY: &str = "{user7}/cart";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_updates_without_a_reload() -> anyhow::Result<()> {
    let hold = HoldFile::new("catching_up")?;
    let options = ClusterOptions { is_secure: false, ..hold.options()? };
    let mut cluster = Cluster::start(options).await?;
    let browser = Browser::start().await?;
    browser.open(&format!("http://{}/ui/", cluster.node(0).client_address())).await?;
    browser.wait_for_text("h1", "all 16 partitions").await?;
    for node in ["n1", "n2", "n3"] {
        browser.wait_for_text(&format!("#node-{node}"), "of 16").await?;
    }
    browser.run("window.isFirst = true").await?;

    browser.type_text("#key", &format!("{KEY}\n")).await?;
    let located = cluster.locate(0, KEY.as_bytes()).await?;
    let location = browser.wait_for_text("#located", "is in partition").await?;
    ensure!(
        location.contains(&format!("partition {}:", located.partition)),
        "{location}: {located:?}"
    );
    let client = cluster.client();
    for _ in 0..200 {
        client.put(KEY.as_bytes(), "v".into(), &kvapi::PutOptions::default()).await?;
    }
    browser.wait_for_text("#hot", KEY).await?;

    cluster.add_spare("z1").await?;
    browser.wait_for_text(".verdict", "kvctl join n4").await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    browser.wait_for_text("#staged", "8 replicas to transfer").await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    browser.wait_for_text("#plan", "join n4 in zone z1").await?;
    hold.release()?;
    browser.wait_for_text("#node-n4", "of 8").await?;
    browser.wait_for_text("#plan", "old replicas are kept").await?;

    // The charts have one data point every ten seconds.
    browser.wait_for_text("#traffic", "Median: ").await?;
    cluster.node(1).kill()?;
    browser.wait_for_text(".verdict", "n2 (z2) is down").await?;
    browser.wait_for_text("#node-n2", "down").await?;
    ensure!(browser.run("return window.isFirst").await? == true, "the page was reloaded");
    let console_errors = browser.take_log().await?;
    ensure!(console_errors.is_empty(), "{console_errors:?}");

    browser.allow_scripts(false).await?;
    browser.open(&format!("http://{}/ui/", cluster.node(0).client_address())).await?;
    browser.wait_for_text(".verdict", "n2 (z2) is down").await?;
    browser.type_text("#key", &format!("{KEY}\n")).await?;
    browser.wait_for_text("#located", &format!("partition {}:", located.partition)).await?;
    browser.close().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secure_cluster_is_shown_after_login() -> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: true, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let address = cluster.node(0).client_address();
    let browser = Browser::start().await?;
    let token = kvctl_ok(&cluster, &["token", "create", "viewer", "--view"]).await?;
    let (id, secret) = token.trim().trim_start_matches("rk_").split_once('_').context("a token")?;
    browser.open(&format!("https://{id}:{secret}@{address}/ui/")).await?;
    browser.wait_for_text("h1", "all 16 partitions").await?;
    // The page's script must also authenticate to fetch updates.
    cluster.node(2).kill()?;
    browser.wait_for_text(".verdict", "n3 (z3) is down").await?;
    browser.close().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remembered_login_gives_no_access_to_keys() -> anyhow::Result<()> {
    let arguments = vec!["--host-names=proxy.test".to_owned()];
    let options = ClusterOptions { nodes: 1, is_secure: true, arguments, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let address = cluster.node(0).client_address();
    kvctl_ok(&cluster, &["put", "secret", "value"]).await?;
    let token = kvctl_ok(&cluster, &["token", "create", "operator", "--admin"]).await?;

    let port = ports::reserve()?;
    let server = format!(
        "server {{ listen {}; location / {{ proxy_pass https://{address}; \
         proxy_set_header Host $http_host; }} }}",
        port.address()
    );
    let _proxy = integration_tests::proxies::nginx(&server, cluster.directory())?;
    wait_for("the proxy", READY_DEADLINE, async || {
        tokio::net::TcpStream::connect(port.address()).await.map_err(|error| error.to_string())
    })
    .await?;

    let browser = Browser::start().await?;
    let proxy = format!("proxy.test:{}", port.port());
    // The proxy gets no `Sec-Fetch-*` headers.
    for (scheme, host, evidence) in
        [("https", &address, "Sec-Fetch-Site"), ("http", &proxy, "User-Agent")]
    {
        // After a login at `/ui`, without its slash, the browser sends the password to all paths
        // until it is rejected.
        let log_in = async || {
            browser.open(&format!("{scheme}://me:{}@{host}/ui", token.trim())).await?;
            browser.wait_for_text("h1", "all 16 partitions").await
        };

        let url = format!("{scheme}://{host}/v1/kv/secret");
        for method in ["GET", "PUT"] {
            log_in().await?;
            let fetch = format!("fetch('{url}', {{method: '{method}'}})");
            let body = browser.run(&format!("return {fetch}.then(reply => reply.text())")).await?;
            ensure!(body.to_string().contains("a browser's"), "{method} {url} returned {body}");
        }

        log_in().await?;
        browser.open(&url).await?;
        browser.wait_for_text("body", &format!("a browser's `{evidence}` header")).await?;
    }

    browser.close().await?;
    cluster.finish()
}
