//! Watches the keys of a run, and checks that each acknowledged change is delivered once, in the
//! version order of its key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::StreamExt;
use kvapi::{Client, ClientOptions, WatchOptions, Watched};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::history::{Operation, Outcome};
use crate::wait::wait_for;

/// Timeout for all events to arrive after the last write.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(30);

/// The received events of each key: the version of each change, and whether it was a put.
type Events = BTreeMap<String, BTreeMap<u64, bool>>;

/// A watch that records its events in the background.
#[derive(Debug)]
pub struct WatchChecker {
    events: Arc<Mutex<Events>>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl WatchChecker {
    /// Watches the keys with `prefix` through any node. Returns when the watch is established.
    pub async fn start(cluster: &Cluster, prefix: &str) -> anyhow::Result<Self> {
        let addresses: Result<Vec<_>, _> =
            cluster.addresses().iter().map(|it| it.parse()).collect();
        let security = cluster.credentials().map(|it| it.security.clone());
        let client = Client::new(&addresses?, ClientOptions { security, ..Default::default() });
        let options = WatchOptions { prefix: prefix.to_owned().into(), ..WatchOptions::default() };
        let mut watch = Box::pin(client.watch(options));
        match watch.next().await {
            Some(Ok(Watched::Token(_))) => {}
            other => bail!("the watch began with {other:?}"),
        }
        let events = Arc::<Mutex<Events>>::default();
        let task = tokio::spawn({
            let events = Arc::clone(&events);
            async move {
                while let Some(watched) = watch.next().await {
                    let (key, version, is_put) = match watched? {
                        Watched::Put { key, version, .. } => (key, version, true),
                        Watched::Removed { key, version, .. } => (key, version, false),
                        Watched::Token(_) => continue,
                        other => bail!("{other:?}: nothing should have been lost"),
                    };
                    let key = String::from_utf8(key.to_vec())?;
                    let mut events = events.lock();
                    let versions = events.entry(key.clone()).or_default();
                    let last = versions.last_key_value().map(|(last, _)| *last);
                    ensure!(last < Some(version), "{key}: {version} was delivered after {last:?}");
                    versions.insert(version, is_put);
                }
                bail!("the watch ended")
            }
        });
        Ok(Self { events, task })
    }

    /// Compares the received events with the clients' history, and returns the number of events.
    ///
    /// # Errors
    /// Fails if the watch missed a value that a client observed, or delivered a value that no
    /// client wrote.
    pub async fn check(self, history: &[Operation]) -> anyhow::Result<usize> {
        let mut seen: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        let mut unknown: BTreeMap<&str, usize> = BTreeMap::new();
        for Operation { key, call, outcome, .. } in history {
            match outcome {
                Outcome::Written(version)
                | Outcome::Found { version, .. }
                | Outcome::Refused(Some(version)) => {
                    seen.entry(key).or_default().insert(*version);
                }
                Outcome::Stored => *unknown.entry(key).or_default() += 1,
                Outcome::Unknown if call.is_write() => *unknown.entry(key).or_default() += 1,
                Outcome::Absent
                | Outcome::Holds(_)
                | Outcome::Exists
                | Outcome::Deleted
                | Outcome::Refused(None)
                | Outcome::NotApplied
                | Outcome::Unknown => {}
            }
        }
        let events = || self.events.lock();
        let missing = || {
            let events = events();
            seen.iter().find_map(|(key, versions)| {
                let puts = events.get(*key);
                let is_delivered =
                    |version: &u64| puts.and_then(|puts| puts.get(version)) == Some(&true);
                let missed = versions.iter().find(|version| !is_delivered(version))?;
                Some(format!("{key}: no event for version {missed}"))
            })
        };
        wait_for("the watch to deliver all events", CATCH_UP_DEADLINE, async || {
            missing().filter(|_| !self.task.is_finished()).map_or(Ok(()), Err)
        })
        .await?;
        if self.task.is_finished() {
            return self.task.await?.map(|()| 0).context("the watch failed");
        }
        self.task.abort();
        let events = events();
        for (key, versions) in events.iter() {
            let known = seen.get(key.as_str());
            let puts = versions.iter().filter(|(_, is_put)| **is_put);
            let unexplained =
                puts.filter(|(version, _)| known.is_none_or(|it| !it.contains(version)));
            let (unexplained, unknown) = (unexplained.count(), unknown.get(key.as_str()).copied());
            ensure!(
                unexplained <= unknown.unwrap_or(0),
                "{key}: {unexplained} delivered values were never written"
            );
        }
        Ok(events.values().map(BTreeMap::len).sum())
    }
}
