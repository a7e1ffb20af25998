//! `kvctl apply` declares tokens, rate limits and quotas.

use std::fs;

use anyhow::ensure;
use integration_tests::cluster::Cluster;
use integration_tests::plans::kvctl_ok;

use super::{create_token, expect_reads, options};
use crate::mistakes::operator::{expect, expect_all};

const NODE: &str = "[[nodes]]\nname = \"n1\"\nzone = \"z1\"\n";
const LIMITS: &str =
    "[[limits]]\nprefix = \"a/\"\nreads = 7\n[[quotas]]\nprefix = \"b/\"\nbytes = \"1GiB\"\n";

/// Writes a file, and returns the command that applies it.
fn declare(cluster: &Cluster, text: &str) -> anyhow::Result<String> {
    let path = cluster.directory().join("cluster.toml");
    fs::write(&path, text)?;
    Ok(format!("apply {}", path.display()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_creates_and_changes_tokens_but_never_revives_one() -> anyhow::Result<()> {
    let cluster = Cluster::start_without_bootstrap(options()).await?;
    let shop = kvctl_ok(&cluster, &["token", "generate"]).await?;
    let token_file = cluster.directory().join("shop.token").display().to_string();
    fs::write(&token_file, &shop)?;
    let fingerprint = kvctl_ok(&cluster, &["token", "fingerprint", &token_file]).await?;
    let token = |name: &str, prefix: &str| {
        let fingerprint = fingerprint.trim();
        format!(
            "[[tokens]]\nname = \"{name}\"\nfingerprint = \"{fingerprint}\"\nread = [\"{prefix}\"]\n"
        )
    };

    let apply = declare(&cluster, &format!("{NODE}{}", token("admin", "shop/")))?;
    expect(&cluster, &format!("{apply} --create"), 4, "has another fingerprint").await?;
    let apply =
        declare(&cluster, &format!("partitions = 4\n{NODE}{}{LIMITS}", token("shop", "shop/")))?;
    expect(&cluster, &format!("{apply} --create --dry-run"), 0, "add the token shop").await?;
    expect(&cluster, &format!("{apply} --create"), 0, "add the quota \"b/\": 1.00 GiB").await?;
    expect_reads(&cluster, &[(&shop, "shop/1", 404), (&shop, "other/1", 403)]).await?;

    let other = create_token(&cluster, "other").await?;
    let printed = kvctl_ok(&cluster, &["apply", "--print"]).await?;
    ensure!(printed.contains(fingerprint.trim()) && printed.contains("reads = 7"), "{printed}");
    expect(&cluster, &declare(&cluster, &printed)?, 0, "no changes").await?;
    let apply = declare(&cluster, NODE)?;
    expect(&cluster, &format!("{apply} --revoke-undeclared"), 0, "no changes").await?;

    let apply = declare(&cluster, &format!("limits = []\n{NODE}{}", token("shop", "other/")))?;
    expect_all(
        &cluster,
        &[
            (&format!("{apply} --dry-run --revoke-undeclared"), 0, "revoke the token other"),
            (&apply, 2, "needs confirmation"),
            ("limit ls", 0, "a/ 7"),
            (&format!("{apply} --yes"), 0, "the token other stays"),
        ],
    )
    .await?;
    let limits = expect(&cluster, "limit ls", 0, "1.00 GiB").await?;
    ensure!(!limits.contains("a/"), "{limits}");
    let reads = [(&*shop, "shop/1", 403), (&shop, "other/1", 404), (&other, "other/1", 404)];
    expect_reads(&cluster, &reads).await?;

    expect(&cluster, &format!("{apply} --yes --revoke-undeclared"), 0, "the token admin stays")
        .await?;
    expect_reads(&cluster, &[(&other, "other/1", 401)]).await?;

    // Nothing of a stale file is applied, and nothing of a file with a node that does not exist.
    let stale = printed.replace("grace = \"1h\"", "grace = \"7s\"");
    ensure!(stale != printed, "{printed}");
    expect(&cluster, &format!("{} --yes", declare(&cluster, &stale)?), 4, "other has been revoked")
        .await?;
    let mistyped =
        format!("[settings]\ngrace = \"7s\"\n{NODE}{}{LIMITS}", NODE.replace("n1", "n9"));
    let apply = declare(&cluster, &mistyped)?;
    expect(&cluster, &format!("{apply} --yes --wait-for-nodes 0s"), 3, "not registered: n9")
        .await?;

    expect(&cluster, "settings", 0, "grace period 60 min").await?;
    ensure!(!expect(&cluster, "limit ls", 0, "").await?.contains("a/"));
    expect_reads(&cluster, &[(&other, "other/1", 401), (&shop, "shop/1", 403)]).await?;
    cluster.finish()
}
