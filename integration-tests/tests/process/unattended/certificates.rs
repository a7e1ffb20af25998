//! Certificates as an automatic issuer renews them.

use std::process::Command;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::command::output_of;
use integration_tests::wait::wait_for;
use rustix::process::Signal;

use crate::clock::{Clock, now_ms};
use crate::mistakes::operator::{eventually, expect, get_text};

const HOUR_S: i64 = 3600;

/// Reissues the CA with its key, and issues a certificate of one day for n1.
const REISSUE: &str = "
    openssl x509 -in ca.crt -signkey ca.key -days 90 -set_serial $$ -out new.crt
    mv new.crt ca.crt
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=n1 \
        -CA ca.crt -CAkey ca.key -keyout n1/node.key -out n1/node.crt \
        -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
        -addext subjectAltName=DNS:node.ringkv,IP:127.0.0.1,URI:ringkv://node/n1
    cp ca.crt n1/ca.crt";

async fn one_secure_node() -> anyhow::Result<Cluster> {
    Cluster::start(ClusterOptions { nodes: 1, is_secure: true, ..ClusterOptions::default() }).await
}

fn reissue(cluster: &Cluster) -> anyhow::Result<()> {
    let directory = cluster.directory().join("credentials");
    output_of(Command::new("sh").args(["-ec", REISSUE]).current_dir(directory)).map(drop)
}

async fn wait_for_log(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    wait_for(text, READY_DEADLINE, async || {
        let log = cluster.node(0).log();
        log.contains(text).then_some(()).ok_or(log)
    })
    .await
}

/// Restarts the node with a wall clock that the test controls.
async fn restart_with(cluster: &mut Cluster, clock: &Clock, shift_s: i64) -> anyhow::Result<()> {
    cluster.node(0).terminate(READY_DEADLINE).await?;
    cluster.set_environment(0, clock.environment(now_ms()?)?);
    clock.shift(shift_s)?;
    cluster.node(0).start()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reissued_ca_is_accepted_and_the_alarm_follows_the_lifetime() -> anyhow::Result<()> {
    let mut cluster = one_secure_node().await?;
    reissue(&cluster)?;
    cluster.node(0).signal(Signal::HUP)?;
    wait_for_log(&cluster, "new credentials are in use").await?;

    let metrics = get_text(&cluster, "/metrics").await?;
    ensure!(metrics.contains("ringkv_certificate_lifetime_seconds 86400"));
    expect(&cluster, "check", 0, "PASS alarms none").await?;

    let clock = Clock::build()?;
    restart_with(&mut cluster, &clock, 21 * HOUR_S).await?;
    eventually(&cluster, "check", 0, "certificate-expiring").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_expired_certificate_is_alive_but_not_ready() -> anyhow::Result<()> {
    let mut cluster = one_secure_node().await?;
    reissue(&cluster)?;

    // Only the node's clock is shifted, so this client accepts the certificate, as a probe does.
    let clock = Clock::build()?;
    restart_with(&mut cluster, &clock, 24 * HOUR_S - 15).await?;
    wait_for("the expiry", READY_DEADLINE, async || match cluster.http_get(0, "/readyz").await {
        Err(error) if error.to_string().contains("certificate has expired") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    cluster.wait_status(0, "/livez", 200).await?;
    cluster.node(0).signal(Signal::HUP)?;
    eventually(&cluster, "check", 1, "certificate-expired").await?;

    expect(&cluster, "credentials renew", 0, "").await?;
    cluster.node(0).signal(Signal::HUP)?;
    cluster.wait_node_ready(0).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_waits_for_a_clock_that_is_behind_its_certificate() -> anyhow::Result<()> {
    let mut cluster = one_secure_node().await?;
    let clock = Clock::build()?;
    restart_with(&mut cluster, &clock, -48 * HOUR_S).await?;
    wait_for_log(&cluster, "waiting for the clock").await?;
    cluster.node(0).signal(Signal::HUP)?;

    clock.shift(0)?;
    cluster.wait_node_ready(0).await?;
    cluster.finish()
}
