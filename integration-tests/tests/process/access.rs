//! Tokens, rate limits and quotas in backups, mirrors and declared files.

mod declared;
mod mirrored;
mod restored;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{kvctl_command, kvctl_ok};
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::access::{ACCESS_PATH, CurrentAccess};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

fn options() -> ClusterOptions {
    ClusterOptions { nodes: 1, partitions: 4, is_secure: true, ..ClusterOptions::default() }
}

async fn start() -> anyhow::Result<Cluster> {
    Cluster::start(options()).await
}

/// Creates a token that reads and writes the prefix `NAME/`.
async fn create_token(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let prefix = format!("{name}/");
    kvctl_ok(cluster, &["token", "create", name, "--read", &prefix, "--write", &prefix]).await
}

/// Reads a key with a token, and returns the HTTP status.
async fn read_status(cluster: &Cluster, token: &str, key: &str) -> anyhow::Result<u16> {
    let bearer = format!("Bearer {}", token.trim());
    let request = Request::get(format!("/v1/kv/{key}")).header("authorization", bearer);

    match Wire::new(cluster.node(0).client_address()).exchange(&request, REQUEST_TIMEOUT).await {
        Exchange::Responded(reply) => Ok(reply.status),
        other => bail!("GET {key}: {other:?}"),
    }
}

/// Waits until each read, given as a token and a key, has its status.
async fn expect_reads(cluster: &Cluster, reads: &[(&str, &str, u16)]) -> anyhow::Result<()> {
    for (index, (token, key, expected)) in reads.iter().enumerate() {
        wait_for(&format!("{expected} for read {index}, of {key}"), READY_DEADLINE, async || {
            match read_status(cluster, token, key).await {
                Ok(status) if status == *expected => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_receives_a_token_becomes_private() -> anyhow::Result<()> {
    let cluster = start().await?;

    for line in ["token create a --view", "token create b --view -o json", "token generate"] {
        let path = cluster.directory().join("new.token");
        let file = File::create(&path)?;
        file.set_permissions(fs::Permissions::from_mode(0o664))?;

        let mut command = kvctl_command(&[cluster.node(0)], &Vec::from_iter(line.split(' ')))?;
        ensure!(command.stdout(file).status().await?.success(), "{line}");

        ensure!(fs::read_to_string(&path)?.contains("rk_"), "{line}");
        ensure!(fs::metadata(&path)?.permissions().mode() & 0o777 == 0o600, "{line}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hash_is_not_a_secret() -> anyhow::Result<()> {
    let cluster = start().await?;
    let token = create_token(&cluster, "shop").await?;

    let CurrentAccess { list, .. } = cluster.client().ask(ACCESS_PATH).await?;
    let listed = list.tokens.iter().find(|it| it.name == "shop").context("no token is listed")?;
    let from_hash = format!("rk_{}", listed.fingerprint.replace(' ', "_"));

    expect_reads(&cluster, &[(&token, "shop/1", 404), (&from_hash, "shop/1", 401)]).await?;
    cluster.finish()
}
