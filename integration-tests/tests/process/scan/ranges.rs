//! Scans in reverse and between bounds.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{kvctl, kvctl_ok};
use integration_tests::wait::wait_for;
use kvapi::batch::{BatchOp, BatchRequest, OpKind, TtlField};
use kvapi::paths::encode_key64;
use kvapi::scan::ScanOrder;
use kvapi::{Client, ListedKey, Precondition, PutOptions, Scan};
use placement::PartitionId;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::put;

type Model = BTreeMap<Bytes, Bytes>;

/// Writes binary keys with and without a tag. Deleted and expired keys lie between them.
async fn fill(client: &Client) -> anyhow::Result<Model> {
    let (mut model, mut ops) = (Model::new(), Vec::new());
    for prefix in [&b"a/"[..], b"b\xff", b"{tag}/"] {
        for number in 0..=255_u8 {
            let key = Bytes::from([prefix, &[number]].concat());
            // Nodes do not prefetch large values.
            let value = vec![number; if number % 40 == 1 { 5000 } else { 3 }];
            let op = |kind| BatchOp { key_b64: Some(encode_key64(&key)), ..BatchOp::new(kind) };
            ops.push(BatchOp { value_b64: Some(encode_key64(&value)), ..op(OpKind::Put) });
            match number % 7 {
                2 => ops.push(op(OpKind::Delete)),
                4 => ops.push(BatchOp { ttl: Some(TtlField::Seconds(0.001)), ..op(OpKind::Touch) }),
                _ => drop(model.insert(key, value.into())),
            }
        }
        let request = BatchRequest { ops: std::mem::take(&mut ops), atomic: false };
        let results = client.batch(&request).await?.results;
        ensure!(results.iter().all(|result| result.problem.is_none()), "{results:?}");
    }
    wait_for("the expiry of keys", READY_DEADLINE, async || {
        let found = list(client, Scan::default()).await.map_err(|error| error.to_string())?;
        (found.len() == model.len()).then_some(()).ok_or(format!("{} keys", found.len()))
    })
    .await?;
    Ok(model)
}

async fn list(client: &Client, scan: Scan) -> anyhow::Result<Vec<ListedKey>> {
    Ok(client.scan_range(scan).try_collect().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_ranges_with_all_options_match_a_sorted_map() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let client = cluster.client();
    let model = fill(client).await?;
    let routes = client.refresh().await?;
    let partition_of = |key: &[u8]| routes.ring().partition_of(key);
    // With few prefixes and bounds, scans hit the cursors that earlier scans left behind.
    let prefixes = [&b""[..], b"", b"a/", b"b\xff", b"{tag}/"];
    let bounds =
        [&b""[..], b"a/\x02", b"a/\x80", b"b", b"b\xff\xff", b"{tag}/\x07", b"{tag}/\xf0", b"\xff"];
    let mut random = SmallRng::seed_from_u64(1);
    let mut keys_compared = 0;
    for _ in 0..300 {
        let prefix = *prefixes.choose(&mut random).context("no prefix")?;
        let mut bound = || bounds.choose(&mut random).copied().filter(|_| random.random_bool(0.6));
        let (mut after, mut before) = (bound(), bound());
        let (reverse, keys_only) = (random.random_bool(0.6), random.random_bool(0.3));
        let by_partition = random.random_bool(0.3);
        if by_partition && !prefix.starts_with(b"{") {
            // In partition order, the starting bound would be interpreted as a scan position.
            *(if reverse { &mut before } else { &mut after }) = None;
        }
        let skipped = PartitionId::new(random.random_range(0..cluster.partitions()));
        let skipped = Vec::from_iter(random.random_bool(0.2).then_some(skipped));
        let limit = *[0, 10, 90, 1000].choose(&mut random).context("no limit")?;

        let mut scan = Scan::prefix(prefix)
            .reverse(reverse)
            .keys_only(keys_only)
            .order(if by_partition { ScanOrder::Partition } else { ScanOrder::Key })
            .skip_partitions(&skipped)
            .page_keys(random.random_range(1..=limit / 4 + 1))
            .limit(limit.into());
        scan = after.into_iter().fold(scan, Scan::after);
        scan = before.into_iter().fold(scan, Scan::before);

        let mut expected: Vec<_> = model.iter().collect();
        expected.retain(|&(key, _)| {
            key.starts_with(prefix)
                && after.is_none_or(|after| &key[..] > after)
                && before.is_none_or(|before| &key[..] < before)
                && !skipped.contains(&partition_of(key))
        });
        if by_partition {
            expected.sort_by_key(|(key, _)| partition_of(key));
        }
        if reverse {
            expected.reverse();
        }
        expected.truncate(limit as usize);
        let found = list(client, scan.clone()).await?;
        let found = found.iter().map(|it| (&it.key, it.value.as_ref()));
        let is_right = found.eq(expected.iter().map(|it| (it.0, (!keys_only).then_some(it.1))));
        ensure!(is_right, "wrong result: {scan:?}");
        keys_compared += expected.len();
    }
    ensure!(keys_compared > 5000, "only {keys_compared} keys were compared");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_reverse_page_shows_writes_made_after_the_previous_page() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let client = cluster.client();
    let mut left = fill(client).await?;
    let mut scan = Scan::default().reverse(true).page_keys(30);
    while let Some(page) = client.next_page(&mut scan).await? {
        let expected: Vec<_> = std::iter::from_fn(|| left.pop_last()).take(30).collect();
        let found: Vec<_> = page.into_iter().filter_map(|it| Some((it.key, it.value?))).collect();
        ensure!(found == expected, "the page from {:?} is wrong", expected.first());
        // The nodes have already prefetched these keys.
        let ahead: Vec<Bytes> = left.keys().rev().take(3).cloned().collect();
        let [deleted, changed, neighbor] = &ahead[..] else { continue };
        client.delete(deleted, Precondition::None).await?;
        left.remove(deleted);
        for key in [changed.clone(), [&neighbor[..], b"x"].concat().into()] {
            client.put(&key, "new".into(), &PutOptions::default()).await?;
            left.insert(key, "new".into());
        }
    }
    ensure!(left.is_empty(), "{} keys were not listed", left.len());
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kvctl_scans_in_reverse_between_bounds_and_up_to_a_limit() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    put(&cluster, "k", 1200).await?;
    put(&cluster, "{t}", 5).await?;
    for (arguments, expected) in [
        ("k --reverse --limit 2", "k01199 k01198"),
        ("--after k00003 --before k00006", "k00004 k00005"),
        ("--after k00003 --before k00006 --reverse --partial", "k00005 k00004"),
        ("--before k00001 --unordered --values", "k00000 value"),
        ("{t} --before {t}00002 --reverse --unordered", "{t}00001 {t}00000"),
        ("--after k00006 --before k00003", ""),
        ("--limit 0", ""),
    ] {
        let arguments: Vec<&str> = ["scan"].into_iter().chain(arguments.split(' ')).collect();
        let printed = kvctl_ok(&cluster, &arguments).await?;
        ensure!(
            printed.split_whitespace().eq(expected.split_whitespace()),
            "{arguments:?}: {printed}"
        );
    }
    let printed = kvctl_ok(&cluster, &["scan", "k", "--reverse", "--limit", "1100"]).await?;
    ensure!(printed.lines().eq((100..1200).rev().map(|number| format!("k{number:05}"))));

    for start in [&["--after", "k"][..], &["--reverse", "--before", "k"]] {
        let output = kvctl(&cluster, &[&["scan", "--unordered"], start].concat()).await?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(2) && message.contains("cannot start"), "{output:?}");
    }
    cluster.finish()
}
