//! Clusters with TLS and tokens, used through ringkv's binaries and third-party clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, Credentials};
use integration_tests::plans::{kvctl, kvctl_ok};
use integration_tests::wait::{holds_within, wait_for};
use integration_tests::wire::{self, Exchange, Request, Wire};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time within which every node rejects a revoked token.
const REVOKED_WITHIN: Duration = Duration::from_secs(3);

async fn secure_cluster() -> anyhow::Result<Cluster> {
    Cluster::start(ClusterOptions { is_secure: true, ..ClusterOptions::default() }).await
}

fn bearer(token: &str) -> String {
    format!("Bearer {}", token.trim())
}

/// Sends a request to a node on a new connection, and returns the HTTP status.
async fn status(cluster: &Cluster, node: usize, request: &Request) -> anyhow::Result<u16> {
    let mut wire = Wire::new(cluster.node(node).client_address());
    match wire.exchange(request, REQUEST_TIMEOUT).await {
        Exchange::Responded(reply) => Ok(reply.status),
        other => anyhow::bail!("{} {}: {other:?}", request.method, request.path),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_does_not_call_a_token_unknown() -> anyhow::Result<()> {
    let cluster = secure_cluster().await?;
    let token = bearer(&format!("rk_{}_{}", "1".repeat(16), "2".repeat(64)));
    let get = |path| Request::get(path).header("authorization", &token);

    // The leader is the hardest case, because it does not know yet that it is cut off.
    let leader = cluster.cluster_leader(0).await?;
    ensure!(status(&cluster, leader, &get("/v1/kv/k")).await? == 401);

    let others = [1, 2].map(|offset| cluster.node((leader + offset) % 3));
    others.iter().try_for_each(|node| node.pause())?;
    ensure!(status(&cluster, leader, &get("/v1/kv/k")).await? == 503);
    ensure!(status(&cluster, leader, &get("/livez")).await? == 200);

    others.iter().try_for_each(|node| node.resume())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_grant_their_scopes_until_they_are_revoked() -> anyhow::Result<()> {
    let cluster = secure_cluster().await?;
    let directory = &cluster.credentials().context("the cluster is not secure")?.directory;
    let url = format!("https://{}/v1/kv/app/1", cluster.node(0).client_address());
    let ca_cert = directory.join("ca.crt");
    let curl = async |header: &str, url: &str| {
        let output = Command::new("curl")
            .args(["-s", "-o", "/dev/null", "-w", "%{http_code} %{http_version}", "--cacert"])
            .arg(&ca_cert)
            .args(["-H", header, "-X", "PUT", "-d", "v", url])
            .output()
            .await?;
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    let create = ["token", "create", "app", "--read", "app/", "--write", "app/", "--ttl", "1d"];
    let token = kvctl_ok(&cluster, &create).await?;
    let header = format!("Authorization: {}", bearer(&token));
    let observed = curl(&header, &url).await?;
    ensure!(observed == "204 2", "curl got {observed}");
    ensure!(curl("X: y", &url).await?.starts_with("401"), "without a token");
    for attempt in 0..10 {
        // The node rejects the request before it reads the body. The response must still reach the
        // client.
        let observed = curl(&header, &url.replace("app/1", "other")).await?;
        ensure!(observed == "403 2", "elsewhere, curl got {observed} at attempt {attempt}");
    }
    let plain = url.replace("https", "http");
    ensure!(curl(&header, &plain).await?.starts_with("400"), "without encryption");

    // The secret appears neither in a log nor in the token list.
    let secret = token.trim().rsplit('_').next().context("a token")?;
    for node in cluster.nodes() {
        ensure!(!node.log().contains(secret), "{} has logged a secret", node.name);
    }
    let listed = kvctl_ok(&cluster, &["token", "ls"]).await?;
    ensure!(
        listed.contains("app") && listed.contains("admin") && !listed.contains(secret),
        "{listed}"
    );

    let put = Request::put("/v1/kv/app/1", "v").header("authorization", bearer(&token));
    for node in 0..3 {
        ensure!(status(&cluster, node, &put).await? == 204);
    }
    let mut watch = Command::new("curl")
        .args(["-sN", "--max-time", "30", "--cacert"])
        .arg(&ca_cert)
        .args(["-H", &header, &url.replace("kv/app/1", "watch?prefix=app/&values=true")])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let mut events = BufReader::new(watch.stdout.take().context("curl has no stdout")?).lines();
    while !events.next_line().await?.context("the watch has ended")?.contains("progress") {}
    ensure!(status(&cluster, 1, &put).await? == 204);
    while !events.next_line().await?.context("the watch has ended")?.contains("app/1") {}
    kvctl_ok(&cluster, &["token", "revoke", "app"]).await?;
    let revoked = Instant::now();
    for node in 0..3 {
        holds_within("the token to be rejected", REVOKED_WITHIN, async || {
            match status(&cluster, node, &put).await {
                Ok(401) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await?;
    }
    println!("rejected everywhere {:?} after it was revoked", revoked.elapsed());
    kvctl_ok(&cluster, &["put", "app/1", "secret"]).await?;
    while let Some(line) = events.next_line().await? {
        ensure!(!line.contains("secret"), "a watch with a revoked token still receives events");
    }
    ensure!(watch.wait().await?.success(), "the node does not end the watch");

    // A node without a majority still enforces the revocation, even after a restart. It cannot tell a
    // revoked token from a new one, so it sends the client to another node.
    cluster.node(1).kill()?;
    cluster.node(2).kill()?;
    ensure!(status(&cluster, 0, &put).await? == 503, "without group 0");
    cluster.node(0).kill()?;
    cluster.node(0).start()?;
    cluster.wait_status(0, "/livez", 200).await?;
    ensure!(status(&cluster, 0, &put).await? == 503, "after a restart without group 0");
    cluster.restart(1).await?;
    cluster.restart(2).await?;

    // The holder of the CA key is never locked out.
    kvctl_ok(&cluster, &["token", "revoke", "admin"]).await?;
    holds_within(
        "the revoked token of kvctl to be rejected",
        REVOKED_WITHIN,
        async || match kvctl(&cluster, &["status"]).await {
            Ok(rejected) if rejected.status.code() == Some(6) => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await?;
    kvctl_ok(&cluster, &["token", "create", "again", "--admin"]).await?;
    cluster.finish()
}

/// A task that writes through all nodes, with a new connection for each write, until it is stopped.
struct Load {
    is_over: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<anyhow::Result<u64>>,
}

impl Load {
    fn start(cluster: &Cluster) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let (addresses, observed) = (cluster.addresses(), Arc::clone(&is_over));
        let task = tokio::spawn(async move {
            let mut written = 0;
            while !observed.load(Ordering::Relaxed) {
                let address = &addresses[written as usize % addresses.len()];
                let request = Request::put(format!("/v1/kv/load-{}", written % 50), "v");
                match Wire::new(address.clone()).exchange(&request, REQUEST_TIMEOUT).await {
                    Exchange::Responded(reply) if reply.status == 204 => written += 1,
                    other => anyhow::bail!("write {written} through {address}: {other:?}"),
                }
            }
            Ok(written)
        });
        Self { is_over, task }
    }

    async fn stop(self) -> anyhow::Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        println!("{} writes, each on a connection of its own", self.task.await??);
        Ok(())
    }
}

/// Sends SIGHUP to each node, and waits until the node has reloaded its credentials `times` times
/// in total.
async fn reload_credentials(cluster: &Cluster, times: usize) -> anyhow::Result<()> {
    for node in cluster.nodes() {
        node.signal(Signal::HUP)?;
        wait_for("the new files to be in use", REQUEST_TIMEOUT, async || {
            let observed = node.log().matches("new credentials are in use").count();
            if observed >= times { Ok(()) } else { Err(format!("{} took {observed}", node.name)) }
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ca_and_certificates_are_rotated_and_no_request_fails() -> anyhow::Result<()> {
    let cluster = secure_cluster().await?;
    let credentials = cluster.credentials().context("the cluster is not secure")?;
    let token = std::fs::read_to_string(credentials.directory.join("admin.token"))?;
    let update_clients = || {
        let security = credentials.client(&token)?;
        let addresses = cluster.addresses().into_iter();
        addresses.for_each(|address| wire::set_security(address, security.clone()));
        anyhow::Ok(())
    };
    let load = Load::start(&cluster);
    credentials.run(&["renew", "--new-ca"])?;
    reload_credentials(&cluster, 1).await?;
    update_clients()?;
    credentials.run(&["renew"])?;
    reload_credentials(&cluster, 2).await?;
    credentials.run(&["renew", "--retire-ca"])?;
    reload_credentials(&cluster, 3).await?;
    update_clients()?;
    load.stop().await?;
    // A restarted node reconnects to its peers with only the new CA.
    cluster.node(2).kill()?;
    cluster.node(2).start()?;
    cluster.wait_node_ready(2).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_cluster_becomes_secure_without_stopping() -> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let credentials = Credentials::make(cluster.directory(), cluster.nodes())?;
    let written = Request::put("/v1/kv/before", "v");
    ensure!(status(&cluster, 0, &written).await? == 204);
    for flags in [&["--tls-optional"][..], &[]] {
        for node in 0..3 {
            let own = credentials.directory.join(&cluster.node(node).name);
            let mut arguments = vec!["--credentials", own.to_str().context("a path")?];
            arguments.extend(flags);
            cluster.set_own_arguments(node, &arguments);
            cluster.node(node).terminate(Duration::from_secs(15)).await?;
            cluster.node(node).start()?;
            if flags.is_empty() {
                wire::set_security(
                    cluster.node(node).client_address(),
                    credentials.security.clone(),
                );
            }
            cluster.wait_node_ready(node).await?;
            // All nodes keep serving, whichever mix of plaintext and TLS they accept.
            for other in 0..3 {
                let read = status(&cluster, other, &Request::get("/v1/kv/before")).await?;
                ensure!(read == 200, "node {other} returns {read} while node {node} changes");
            }
        }
    }
    let observed = cluster.info(0).await?.alarms;
    ensure!(observed.is_empty(), "{observed:?}");
    cluster.finish()
}
