//! A watch delivers each change of a transaction once, in order for each key.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use kvapi::batch::OpResult;
use kvapi::{ProblemCode, WatchOptions, Watched};
use serde_json::json;
use tokio::time::timeout;

use super::session::{Session, idempotent, increments, key, numbers, txn};

const WRITERS: usize = 3;
const COMMITS_PER_WRITER: usize = 10;

pub async fn check_events(cluster: &Cluster) -> anyhow::Result<()> {
    let keys = [2, 6, 11].map(|partition| key(partition, "watched"));
    let options = WatchOptions { prefix: "watched/".into(), ..WatchOptions::default() };
    let mut watch = Box::pin(cluster.client().watch(options));
    let first = timeout(READY_DEADLINE, watch.next()).await.context("the watch does not start")?;
    ensure!(matches!(first, Some(Ok(Watched::Token(_)))), "the watch began with {first:?}");

    let writers = (0..WRITERS).map(|node| write(Session::new(cluster, node), &keys));
    let commits = try_join_all(writers).await?.concat();
    // The removal is each key's last event.
    let deletes = keys.each_ref().map(|key| json!({"op": "delete", "key": key}));
    Session::new(cluster, 0).commit(&deletes).await?;

    let (mut puts, mut removed) = (BTreeMap::<String, Vec<u64>>::new(), Vec::new());
    while removed.len() < keys.len() {
        let watched = timeout(READY_DEADLINE, watch.next()).await;
        match watched.with_context(|| format!("only {puts:?}"))?.context("the watch ended")?? {
            Watched::Put { key, version, .. } if !removed.contains(&key) => {
                puts.entry(String::from_utf8(key.to_vec())?).or_default().push(version);
            }
            Watched::Removed { key, .. } if !removed.contains(&key) => removed.push(key),
            Watched::Token(_) => {}
            other => bail!("unexpected event: {other:?}"),
        }
    }
    for (position, key) in keys.iter().enumerate() {
        let versions = puts.remove(key).unwrap_or_default();
        let is_ordered = versions.is_sorted_by(|earlier, later| earlier < later);
        ensure!(is_ordered && versions.len() == commits.len(), "{key} has the events {versions:?}");
        for results in &commits {
            // The counter's value is the number of its event.
            let event = versions.get(numbers(results)?[position] as usize - 1).copied();
            let is_same = results[position].version.is_none_or(|it| Some(it) == event);
            ensure!(is_same, "{key} has the events {versions:?}, but {results:?}");
        }
    }
    Ok(())
}

/// Commits increments, and returns their results. In between, sends replays and transactions that
/// fail in the home, whose intents must cause no events.
async fn write(mut session: Session, keys: &[String]) -> anyhow::Result<Vec<Vec<OpResult>>> {
    let check = json!({"op": "check", "key": key(15, "absent"), "if_match": "*"});
    let failing = [increments(keys), vec![check]].concat();
    let mut commits = Vec::new();
    for _ in 0..COMMITS_PER_WRITER {
        let request = idempotent(txn(&increments(keys)));
        commits.push(session.results(&request).await?);
        session.results(&request).await?;
        session.expect_problem(&idempotent(txn(&failing)), ProblemCode::PreconditionFailed).await?;
    }
    Ok(commits)
}
