//! The task that logs changes of the cluster state, and records them in the journal.
//!
//! It polls the node's state and logs the differences from the previous poll. Nothing waits for
//! this task or reports to it.

mod alarms;
mod cluster;
mod disk;
mod peers;
mod replicas;
mod settings;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::status::plans::with_names;
use kvadmin::view::View;
use kvcore::event::Alarm;
use placement::NodeId;
use storage::{DiskGuard, SyncWatch};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::node_report::Reporter;
use crate::core_handle::CoreHandle;
use crate::observability::alarms::Alarms;
use crate::observability::journal::{Entry, Journal, Kind, Line};
use crate::runtime::clock::next_second;
use crate::transport::Peers;
use crate::view::ViewHandle;
use alarms::RaisedAlarms;
use disk::Disk;
use peers::Reachability;
use replicas::Replicas;

/// Minimum interval between log lines about a plan's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for the final poll at shutdown.
const FINAL_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The sources that the task polls.
pub(crate) struct Observer {
    pub node: NodeId,
    pub view: ViewHandle,
    pub reporter: Reporter,
    pub core: CoreHandle,
    pub alarms: Alarms,
    pub journal: Journal,
    pub peers: Peers,
    pub disk: Arc<DiskGuard>,
    pub syncs: SyncWatch,
    /// A longer sync makes the node transfer its leaderships.
    pub disk_stall: Duration,
}

/// A handle to the running task.
#[derive(Debug)]
pub(crate) struct ObserverHandle {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl ObserverHandle {
    /// Logs the pending changes and stops the task.
    pub async fn finish(self) {
        // The send fails only if the task has already ended.
        let _ = self.stop.send(());
        let _ = timeout(FINAL_POLL_TIMEOUT, self.task).await;
    }
}

/// The state as of the last logged lines.
struct LoggedState {
    view: Option<Arc<View>>,
    replicas: Replicas,
    peers: Reachability,
    alarms: Vec<Alarm>,
    raised: RaisedAlarms,
    disk: Disk,
    progress: Option<Line>,
    progress_at: Instant,
}

impl Observer {
    /// Starts the task. The initial state is not logged.
    pub fn start(self) -> ObserverHandle {
        let (stop, stopped) = oneshot::channel();
        ObserverHandle { stop, task: tokio::spawn(self.run(stopped)) }
    }

    async fn run(self, mut stopped: oneshot::Receiver<()>) {
        let mut changes = self.view.changes();
        let mut poll = pin!(next_second());

        let name = &self.reporter.parts().local.registration().name;
        let is_outage = |it: &Entry| it.is(Kind::LeaderLost) || it.is(Kind::LeaderRestored);
        let (outage, _) =
            self.journal.newest(1, |it| it.reporter == name.as_str() && is_outage(it));

        let mut logged = LoggedState {
            view: self.view.load(),
            replicas: Replicas::new(self.core.summaries().await)
                .after_outage(outage.iter().any(|it| it.is(Kind::LeaderLost))),
            peers: Reachability::default(),
            alarms: Vec::new(),
            raised: RaisedAlarms::after(self.journal.about(name, &RaisedAlarms::KINDS)),
            disk: Disk::new(self.disk_stall, self.disk.reserve()),
            progress: None,
            progress_at: Instant::now(),
        };

        loop {
            tokio::select! {
                // This cannot fail: the sender lives as long as `self.view`.
                _ = changes.changed() => self.log_view(&mut logged),
                () = &mut poll => {
                    self.log(self.poll(&mut logged));
                    self.record_alarms(&mut logged);
                    poll.set(next_second());
                }
                _ = &mut stopped => break,
            }
        }

        self.log_view(&mut logged);
        let name = |node| self.view.name_of(node);
        let now = Arc::new(self.core.summaries().await);
        logged.replicas.poll(now, Instant::now(), name);
        self.log(logged.replicas.flush(name));
    }

    fn log(&self, lines: Vec<Line>) {
        lines.into_iter().for_each(|line| self.journal.log(line));
    }

    fn log_view(&self, logged: &mut LoggedState) {
        let Some(now) = self.view.load() else { return };
        let before = logged.view.replace(Arc::clone(&now));
        let lines = match &before {
            Some(before) => cluster::changes(before, &now, self.node),
            None => cluster::bootstrapped(&now.state, self.node).into_iter().collect(),
        };
        self.journal.log_changes(before.as_ref().map(|it| &*it.state), &now.state, lines);
    }

    fn record_alarms(&self, logged: &mut LoggedState) {
        let describe = |detail: &str| {
            logged.view.as_ref().map_or_else(|| detail.to_owned(), |view| with_names(&detail, view))
        };
        let active = self.reporter.active_alarms(&self.reporter.summaries());
        logged
            .raised
            .poll(&active, describe)
            .into_iter()
            .for_each(|line| self.journal.record(line));
    }

    fn poll(&self, logged: &mut LoggedState) -> Vec<Line> {
        let at = Instant::now();
        let mut lines =
            logged.replicas.poll(self.reporter.summaries(), at, |it| self.view.name_of(it));
        if let Some(view) = &logged.view {
            lines.extend(logged.peers.poll(self.peers.unreachable(), view));
            lines.extend(logged.peers.poll_relays(self.peers.relayed(), view));
        }
        lines.extend(self.alarms(logged));
        logged.disk.stall = self.view.scaled(self.disk_stall);
        lines.extend(logged.disk.poll(self.disk.free_space(), self.syncs.take_longest()));
        lines.extend(progress(logged, at));
        lines
    }

    fn alarms(&self, logged: &mut LoggedState) -> Vec<Line> {
        let before = std::mem::replace(&mut logged.alarms, self.alarms.list());
        let new = logged.alarms.iter().filter(|alarm| !before.contains(alarm));
        let text = |alarm: &Alarm| match &logged.view {
            Some(view) => with_names(alarm, view),
            None => alarm.to_string(),
        };
        new.map(|alarm| Line::error(text(alarm))).collect()
    }
}

/// Returns a progress line if the moves have advanced, at most once per `PROGRESS_INTERVAL`.
fn progress(logged: &mut LoggedState, at: Instant) -> Option<Line> {
    let now = logged.view.as_ref().and_then(|view| cluster::progress(&view.state));
    if now.is_none() {
        logged.progress = None;
        logged.progress_at = at;
    }
    if now == logged.progress || at.duration_since(logged.progress_at) < PROGRESS_INTERVAL {
        return None;
    }
    logged.progress_at = at;
    logged.progress = now;
    logged.progress.clone()
}
