//! A mirror keeps the destination's access equal to the source's.

use anyhow::{Context, ensure};
use integration_tests::background::Background;
use integration_tests::cluster::{Cluster, find_binary};
use integration_tests::plans::kvctl_ok;

use super::{create_token, expect_reads, start};
use crate::mistakes::operator::{eventually, expect, expect_all};

fn credentials_of(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(cluster.credentials().context("the cluster is not secure")?.directory.display().to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_copied_while_it_runs_and_at_the_cutover_and_no_limit_stops_it()
-> anyhow::Result<()> {
    let (from, to) = tokio::try_join!(start(), start())?;
    let [source, destination] = [credentials_of(&from)?, credentials_of(&to)?];
    let shop = create_token(&from, "shop").await?;
    let first = create_token(&from, "first").await?;
    let second = create_token(&from, "second").await?;
    kvctl_ok(&from, &["limit", "set", "", "--reads", "0"]).await?;
    expect(&to, "limit set shop/ --writes 0 --bytes 0", 0, "").await?;
    expect(&from, "limit set shop/ --writes 1000", 0, "").await?;

    let mirror =
        Background::start(&find_binary("kvctl", "KVCTL")?, &["mirror", &source, &destination])?;
    mirror.wait_stderr("following it").await?;
    mirror.wait_stderr("add the token shop").await?;
    mirror.wait_stderr("skip the rate limit \"shop/\"").await?;

    expect_all(
        &from,
        &[
            ("put shop/1 v", 0, ""),
            ("token revoke first", 0, ""),
            ("token update shop --read shop/ --read other/", 0, "read \"other/\""),
            ("limit set other/ --bytes 1GiB", 0, ""),
        ],
    )
    .await?;
    mirror.wait_stderr("revoke the token first").await?;
    eventually(&to, "token ls", 0, "read \"shop/\", read \"other/\"").await?;
    eventually(&to, "limit ls", 0, "1.00 GiB").await?;
    drop(mirror);

    // The next run knows which entries are copies.
    expect_all(&from, &[("token revoke second", 0, ""), ("limit rm other/", 0, "")]).await?;
    expect(&from, "put shop/2 v", 0, "").await?;
    let late = create_token(&from, "late").await?;
    expect(&from, &format!("mirror {source} {destination} --cut-over"), 0, "cut over").await?;

    let limits = expect(&to, "limit ls", 0, "shop/ unlimited 0").await?;
    ensure!(!limits.contains("other/"), "{limits}");
    expect_reads(&to, &[(&shop, "shop/2", 429)]).await?;
    kvctl_ok(&to, &["limit", "rm", ""]).await?;
    let reads = [
        (&*shop, "shop/1", 200),
        (&shop, "shop/2", 200),
        (&shop, "other/1", 404),
        (&late, "late/1", 404),
        (&first, "first/1", 401),
        (&second, "second/1", 401),
    ];
    expect_reads(&to, &reads).await?;

    from.finish()?;
    to.finish()
}
