//! Saves the journal, and exchanges it with other nodes.
//!
//! A node exchanges entries with the *hubs*: the first few reachable nodes in the directory. So a node's last events
//! outlive it, each side of a network partition has hubs, and the traffic grows only linearly with the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use placement::NodeId;
use storage::DataDirectory;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::identity::local::LocalNode;
use crate::observability::journal::file::JournalFile;
use crate::observability::journal::{Cursor, Entry, Journal, JournalPage, Kind, Line};
use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::transport::Peers;

const HUBS: usize = 3;
/// A node with nothing to report fetches the events of other nodes this often.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// An idle node touches its file this often, which dates an outage that no other node survives.
const ALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// Bursts of events are saved and sent together.
const PAUSE: Duration = Duration::from_millis(100);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// A hung disk or peer must not delay a shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct JournalSync {
    pub journal: Journal,
    local: LocalNode,
    peers: Peers,
    file: Arc<tokio::sync::Mutex<JournalFile>>,
    /// When the previous process was last known to run.
    last_alive_ms: Option<u64>,
    failures: LogOnce<()>,
    cursors: Arc<Mutex<BTreeMap<NodeId, HubCursors>>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct HubCursors {
    sent: Cursor,
    received: Cursor,
}

impl JournalSync {
    pub async fn open(
        directory: DataDirectory,
        journal: Journal,
        local: LocalNode,
        peers: Peers,
    ) -> Result<Self, JoinError> {
        let loaded = journal.clone();
        let file = spawn_blocking(move || JournalFile::load(&directory, loaded)).await?;
        Ok(Self {
            journal,
            local,
            peers,
            last_alive_ms: file.saved_at_ms(),
            file: Arc::new(file.into()),
            failures: LogOnce::default(),
            cursors: Arc::default(),
        })
    }

    pub fn record_start(&self) {
        let earlier = self
            .journal
            .about(&self.local.registration().name, &[Kind::NodeStarted, Kind::NodeStopping]);
        let text = concat!("node started with version ", env!("CARGO_PKG_VERSION"));
        let alive = self
            .last_alive_ms
            .map(|it| format!(", and it last ran at about {}", kvapi::moment::utc(it)))
            .unwrap_or_default();
        let has_stopped = |start: &Entry| {
            earlier.iter().any(|it| it.is(Kind::NodeStopping) && it.follows_in_process(start))
        };
        let line = match earlier
            .iter()
            .rfind(|it| it.is(Kind::NodeStarted))
            .is_some_and(|it| !has_stopped(it))
        {
            true => Line::warn(format!(
                "{text}, probably after a crash, a kill or a power loss: no clean stop is on record{alive}"
            )),
            false => Line::info(text),
        };
        self.journal.record(line.event(Kind::NodeStarted));
    }

    /// Runs until the node stops. Neither the disk nor the network waits for the other.
    pub async fn run(self) {
        let saving = async {
            let mut changes = self.journal.changes();
            loop {
                let interval = if self.save().await { ALIVE_INTERVAL } else { IDLE_INTERVAL };
                let _ = timeout(interval, changes.changed()).await;
                sleep(PAUSE).await;
            }
        };
        let exchanging = async {
            let mut changes = self.journal.changes();
            loop {
                let interval =
                    if self.exchange().await.is_ok() { IDLE_INTERVAL } else { EXCHANGE_TIMEOUT };
                sleep(PAUSE).await;
                let _ = timeout(interval, changes.changed()).await;
            }
        };
        self.local.view().wait_until(|_| true).await;
        tokio::join!(saving, exchanging);
    }

    /// Saves and sends the last events before the node stops.
    pub async fn flush(&self) {
        if self.local.view().with(|view| view.is_some()) {
            let _ = tokio::join!(
                timeout(FLUSH_TIMEOUT, self.save()),
                timeout(FLUSH_TIMEOUT, self.exchange())
            );
        }
    }

    async fn save(&self) -> bool {
        let mut file = Arc::clone(&self.file).lock_owned().await;
        let Ok(Err(error)) = spawn_blocking(move || file.save()).await else {
            self.failures.succeeded(&());
            return true;
        };
        if self.failures.failed((), &error.to_string()) {
            tracing::warn!("cannot save the event journal: {error}");
        }
        false
    }

    /// Exchanges entries with the hubs. The error explains why the journal may lack events.
    pub async fn exchange(&self) -> Result<(), String> {
        let name = &self.local.registration().name;
        let Some(view) = self.local.view().load() else {
            return Err(format!("{name} belongs to no cluster, so these are only its own events"));
        };
        let state = &view.state;
        let unreachable = self.peers.unreachable();
        let others = state
            .nodes
            .keys()
            .copied()
            .filter(|it| *it != self.local.id() && !state.is_evicted(*it));
        let reachable = others.clone().filter(|it| !unreachable.contains_key(it));
        let deadline = Instant::now() + self.local.view().scaled(EXCHANGE_TIMEOUT);
        let exchanges: Vec<_> =
            reachable.clone().take(HUBS).map(|hub| self.exchange_with(hub, deadline)).collect();
        let others = others.count();
        let reachable = reachable.count();
        let has_exchanged = join_all(exchanges).await.contains(&true);
        match others == 0 || (has_exchanged && 2 * reachable >= others) {
            true => Ok(()),
            false => Err(format!(
                "{name} cannot reach most other nodes, so their latest events may be missing"
            )),
        }
    }

    /// Returns whether both nodes have all entries. Concurrent calls merely repeat some entries.
    async fn exchange_with(&self, hub: NodeId, deadline: Instant) -> bool {
        let cursors = || self.cursors.lock();
        while Instant::now() < deadline {
            let HubCursors { sent, received } = cursors().get(&hub).copied().unwrap_or_default();
            let JournalPage { entries, next } =
                self.journal.page_after(sent, JournalPage::ENTRIES_MAX);
            let offered = entries.len();
            let request = PeerRequest::ExchangeJournal { entries, after: received };
            let Ok(PeerResponse::Journal(page)) = self.peers.call(hub, request, deadline).await
            else {
                break;
            };
            // A restarted hub may have lost what it had received.
            let has_restarted = sent != Cursor::default() && page.next.process != received.process;
            let is_complete =
                !has_restarted && offered.max(page.entries.len()) < JournalPage::ENTRIES_MAX;
            self.journal.merge(page.entries.into_iter().take(JournalPage::ENTRIES_MAX));
            let sent = if has_restarted { Cursor::default() } else { next };
            cursors().insert(hub, HubCursors { sent, received: page.next });
            if is_complete {
                return true;
            }
        }
        false
    }
}
