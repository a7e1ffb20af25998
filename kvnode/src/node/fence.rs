//! Fencing at startup and at run time: a fenced data directory does not start, and a fenced node
//! stops.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvapi::alarms::AlarmKind;
use kvcore::cluster::{ClusterState, Registration};
use kvcore::identity::Fence;
use storage::{DataDirectory, OpenError, SidecarFile};

use super::{Node, StartError};
use crate::core_handle::CoreHandle;
use crate::identity::admission::{Admissions, Fenced};
use crate::observability::alarms::Alarms;
use crate::rpc::messages::PeerRequest;

/// Timeout for notifying other nodes that this node is fenced.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

fn unreadable(directory: &DataDirectory) -> impl FnOnce(std::io::Error) -> StartError {
    let path = directory.configured().to_owned();
    |source| OpenError::Io { what: "reading data directory", path, source }.into()
}

/// Rejects a fenced data directory, before anything in it is changed.
pub(super) fn check(directory: &DataDirectory) -> Result<(), StartError> {
    match Fenced::read(directory).map_err(unreadable(directory))? {
        Some(fenced) => {
            Err(StartError::Fenced(Box::new(fenced), directory.configured().to_owned()))
        }
        None => Ok(()),
    }
}

pub(super) fn admissions(
    directory: &DataDirectory,
    core: &CoreHandle,
    alarms: &Alarms,
) -> Result<Admissions, StartError> {
    Admissions::open(directory, Box::new(core.clone()), alarms.clone())
        .map_err(unreadable(directory))
}

/// Persists a member's new incarnation, and raises an alarm if the member has a new name.
pub(super) async fn announce_start(
    admissions: &Admissions,
    view: Option<&ClusterState>,
    registration: &Registration,
    alarms: &Alarms,
) {
    let Some(view) = view else { return };
    // Each connection tries again, and reports the error.
    let _ = admissions.make_durable().await;

    let before = view.nodes.get(&registration.id).map(|node| &node.registration.name);
    if let Some(before) = before.filter(|before| **before != registration.name) {
        let name = &registration.name;
        let detail = format!(
            "{name} has started from the data directory of {before}, and takes its place. If {name} is a clone that was \
             meant to be a new node, keep it running: {before} is rejected from now on. A new node needs an empty data \
             directory"
        );
        alarms.notice(AlarmKind::NodeRenamed, detail);
    }
}

impl Node {
    /// Waits until the node is fenced. A fenced node serves nothing.
    pub async fn fenced(&self) -> Fenced {
        self.local.admissions().fenced().await
    }

    /// Persists the fence, so that the data directory does not start again, and notifies the
    /// affected nodes.
    pub async fn record_fence(&self, fenced: &Fenced) {
        self.router.close();
        if let Err(error) = SidecarFile::Fenced.write(self.database.path(), fenced) {
            tracing::error!(%error, "cannot mark the data directory as fenced");
        }
        self.record_stop(&fenced.reason);
        self.journal.flush().await;
        if !matches!(fenced.fence, Fence::Rival { .. } | Fence::LeftOut { .. }) {
            return;
        }
        let view = self.local.view().load();
        let own = self.local.registration();
        let nodes = view.iter().flat_map(|view| view.state.nodes.values());
        let addresses =
            nodes.map(|node| &node.registration.peer_address).chain(self.seeds.addresses());
        let addresses: BTreeSet<&String> =
            addresses.filter(|it| **it != own.peer_address).collect();
        let sender = format!("{} at {}", own.name, own.peer_address);
        let request = PeerRequest::Fenced { fence: fenced.fence.clone(), sender };
        let deadline = Instant::now() + NOTIFY_TIMEOUT;
        join_all(
            addresses.into_iter().map(|it| self.peers.call_address(it, request.clone(), deadline)),
        )
        .await;
    }
}
