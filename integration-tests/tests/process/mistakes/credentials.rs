//! Mistakes with tokens and certificates.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::command::output_of;
use integration_tests::wait::wait_for;
use rustix::process::Signal;

use super::operator::{at_once, eventually, expect, expect_all, expect_no_warning, get_text};

async fn secure_cluster() -> anyhow::Result<Cluster> {
    Cluster::start(ClusterOptions { is_secure: true, ..ClusterOptions::default() }).await
}

/// Reloads a node's certificate until curl accepts it under this name.
async fn wait_reachable_as(
    cluster: &Cluster,
    node: usize,
    host: &str,
    ca: &Path,
) -> anyhow::Result<()> {
    let (url, route) =
        (format!("https://{host}/livez"), format!("::{}", cluster.node(node).client_address()));
    cluster.node(node).signal(Signal::HUP)?;
    wait_for(&url, READY_DEADLINE, async || {
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--connect-to", &route, &url, "--cacert"]).arg(ca);
        output_of(&mut curl).map(drop).map_err(|it| it.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_that_will_not_work_are_warned_about() -> anyhow::Result<()> {
    let cluster = secure_cluster().await?;
    eventually(&cluster, "token ls", 0, "admin").await?;
    ensure!(at_once(&cluster, ["token create app --read shop/ --ttl 90d"; 2]).await? == [0, 4]);
    expect_no_warning(&cluster).await?;
    expect_all(
        &cluster,
        &[
            ("token create shop --read shop/* --ttl 2d", 0, "not a wildcard"),
            ("check", 0, "WARN tokens token shop expires at"),
            ("check", 0, "a prefix of token shop ends in *"),
        ],
    )
    .await?;
    ensure!(
        get_text(&cluster, "/metrics")
            .await?
            .contains(r#"ringkv_token_expiry_timestamp_seconds{token="app"} "#)
    );
    ensure!(!expect(&cluster, "token revoke shop", 0, "").await?.contains("warning"));
    expect_all(
        &cluster,
        &[
            ("token revoke shop", 3, "no token is named"),
            ("token revoke admin", 0, "the only admin token"),
            ("token create second --admin", 0, "rk_"),
        ],
    )
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_balancers_name_stays_in_renewed_and_new_certificates() -> anyhow::Result<()> {
    let mut cluster = secure_cluster().await?;
    let ca = cluster.credentials().context("credentials")?.directory.join("ca.crt");
    expect_all(
        &cluster,
        &[
            ("credentials add-host https://kv.example:443", 2, "without a scheme or a port"),
            ("credentials add-host kv.example", 0, ""),
            ("credentials add-host kv.example", 0, ""),
            ("credentials remove-host other.example", 3, "nothing was changed"),
            ("credentials renew n9", 3, "n9 has no credentials"),
            ("credentials add n1=h", 4, "already has credentials"),
            ("credentials init --node n1=h", 4, "is not empty"),
        ],
    )
    .await?;
    ensure!(at_once(&cluster, ["credentials renew"; 2]).await? == [0, 0]);
    for node in [0, 1, 2, cluster.add_spare("z1").await?] {
        wait_reachable_as(&cluster, node, "kv.example", &ca).await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_moves_to_a_companys_intermediate_ca() -> anyhow::Result<()> {
    let cluster = secure_cluster().await?;
    let script = "
        ca='-x509 -newkey rsa:2048 -nodes -days 400 -addext keyUsage=critical,keyCertSign'
        openssl req $ca -subj /CN=root -keyout root.key -out root.crt
        openssl req $ca -subj /O=Example/CN=ringkv -CA root.crt -CAkey root.key -keyout credentials/ca.key -out new.crt
        cat new.crt credentials/ca.crt > both.crt
        for directory in . n1 n2 n3; do cp both.crt credentials/$directory/ca.crt; done";
    output_of(Command::new("sh").args(["-ec", script]).current_dir(cluster.directory()))?;
    expect(&cluster, "credentials renew", 0, "").await?;
    for node in 0..3 {
        wait_reachable_as(&cluster, node, "localhost", &cluster.directory().join("root.crt"))
            .await?;
    }
    expect(&cluster, "credentials renew --retire-ca", 0, "").await?;
    cluster.node(2).terminate(READY_DEADLINE).await?;
    cluster.node(2).start()?;
    expect_no_warning(&cluster).await?;
    expect(&cluster, "token create app --view", 0, "rk_").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsuitable_ca_is_rejected_or_reported() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { nodes: 1, is_secure: true, ..ClusterOptions::default() })
            .await?;
    let shell = |script: &str| {
        output_of(
            Command::new("sh")
                .args(["-ec", script])
                .current_dir(cluster.directory().join("credentials")),
        )
    };
    let before = shell("cp ca.crt old.crt; cp ca.key old.key; cat n1/node.crt")?;
    for (flags, code, reason) in [
        ("-subj /DC=com/DC=example/CN=ca", 4, "repeats an attribute"),
        (
            "-subj /CN=ca -addext 'nameConstraints=permitted;DNS:example.com'",
            4,
            "nodes would reject",
        ),
        ("-subj /CN=ca", 0, "the CA expires in"),
    ] {
        ensure!(shell("cat n1/node.crt")? == before);
        shell(&format!(
            "openssl req -x509 -newkey rsa:2048 -nodes -days 5 -CA old.crt -CAkey old.key -keyout ca.key -out ca.crt {flags}"
        ))?;
        shell("cat old.crt >> ca.crt")?;
        expect(&cluster, "credentials renew", code, reason).await?;
    }
    cluster.node(0).signal(Signal::HUP)?;
    eventually(&cluster, "status", 0, "certificate-expiring").await?;
    cluster.finish()
}
