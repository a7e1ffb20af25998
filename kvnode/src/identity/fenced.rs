//! The fence record in the data directory, and its messages for operators.

use std::io;
use std::path::Path;

use kvadmin::status::words::format_partitions;
use kvapi::alarms::AlarmKind;
use kvapi::moment::utc;
use kvcore::cluster::RecoveryInfo;
use kvcore::identity::{Fence, IdentityConflict, Incarnation};
use placement::PartitionId;
use serde::{Deserialize, Serialize};
use storage::SidecarFile;

use crate::view::ViewHandle;

/// The contents of the file `FENCED`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fenced {
    pub fence: Fence,
    /// The reason as text, with the node names that were known at the time.
    pub reason: String,
}

impl Fenced {
    pub(crate) fn new(fence: Fence, peer: &str, view: &ViewHandle) -> Self {
        let recovery = |recovery| describe_recovery(recovery, view);
        let reason = match &fence {
            Fence::Rejected { reason: IdentityConflict::Duplicate, .. } => {
                format!(
                    "The data directory is a copy of a node that is still running, so {peer} rejected it"
                )
            }
            Fence::Rejected { reason: IdentityConflict::Outdated, .. } => format!(
                "The data directory is an old copy, or a copy of it has taken its place: {peer} has admitted another start of this node"
            ),
            Fence::Rejected { reason: IdentityConflict::Outvoted, .. } => {
                format!("This node and {peer} belong to different copies of the cluster")
            }
            Fence::Evicted { recovery: it } => {
                format!(
                    "This node was evicted by {}, and may have writes that the recovery lost",
                    recovery(it)
                )
            }
            Fence::LeftOut { recovery: it, partitions, .. } => {
                format!(
                    "This node has {} that {} did not include, with writes that may exist nowhere else",
                    replicas(partitions),
                    recovery(it)
                )
            }
            Fence::Rival { divergence, overruled_ms } => {
                let side = |it: &Option<RecoveryInfo>| match it {
                    Some(it) => format!("continues {}", describe_recovery(it, view)),
                    None => "has no such recovery".to_owned(),
                };
                let chosen = match overruled_ms {
                    0 => String::new(),
                    at_ms => format!(". An operator chose the other history at {}", utc(*at_ms)),
                };
                format!(
                    "The cluster has two histories: this node's {}, and the other {}{chosen}",
                    side(&divergence.local),
                    side(&divergence.remote)
                )
            }
        };
        Self { fence, reason }
    }

    /// Reads the fence of a data directory, if it has one. A corrupt record still fences the
    /// directory.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        match SidecarFile::Fenced.read(directory) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let fence = Fence::Rejected {
                    reason: IdentityConflict::Outdated,
                    admitted: Incarnation::default(),
                };
                Ok(Some(Self { fence, reason: format!("The reason is unknown, because {error}") }))
            }
            read => read,
        }
    }

    /// Formats the reason, and what an operator can do.
    #[must_use]
    pub fn explain(&self, directory: &Path) -> String {
        let directory = directory.display();
        let save =
            format!("To save its keys, run `kvnode backup --partial --to BACKUP_DIR {directory}`");
        let unfence = format!("`kvnode unfence --yes {directory}`");
        let discard = format!(
            "To give up those replicas and rejoin, run `kvnode unfence --discard --yes {directory}`"
        );
        let rejoin = "To rejoin the cluster as a new node, keep this directory and start with a new, empty data directory";

        let advice = match &self.fence {
            Fence::Rejected {
                reason: IdentityConflict::Duplicate | IdentityConflict::Outvoted,
                ..
            } => format!(
                "To run copied directories as a separate cluster, see `kvnode new-cluster-id --help`. If you are restoring all nodes from snapshots, or this directory is the right one, stop any other copy of it and run {unfence}"
            ),
            Fence::Rejected { reason: IdentityConflict::Outdated, .. } => format!(
                "If you are restoring all nodes from snapshots, or this directory is the right one, run {unfence}. {rejoin}, then run `kvctl replace`"
            ),
            Fence::LeftOut { recovery, .. } if recovery.survivor.is_none() => {
                format!("{save}. {discard}")
            }
            Fence::LeftOut { .. } => {
                format!("{save}. If the recovery was a mistake, run {unfence}. {discard}")
            }
            Fence::Evicted { .. } => {
                format!(
                    "{save}. If the recovery was a mistake, or ran on a copy of a node, run {unfence}. {rejoin}"
                )
            }
            Fence::Rival { .. } => {
                format!("{save}. To choose this history, run {unfence} on each of its nodes")
            }
        };

        format!("this node is fenced, and keeps its data. {}. {advice}", self.reason)
    }
}

/// Describes a recovery for operators.
#[must_use]
pub fn describe_recovery(recovery: &RecoveryInfo, view: &ViewHandle) -> String {
    let name = |node| {
        let view = view.load()?;
        view.name_of(node).or(view.state.departed.get(&node).map(|it| &it.name)).cloned()
    };
    let on = recovery.survivor.and_then(name).map(|name| format!(" on {name}")).unwrap_or_default();
    format!("the recovery{on} at {}", utc(recovery.at_ms))
}

/// Builds the alarm about a peer that must stop.
pub(crate) fn peer_alarm(fence: &Fence, peer: &str, view: &ViewHandle) -> (AlarmKind, String) {
    let duplicate = |why| (AlarmKind::DuplicateNode, format!("rejected {peer}: {why}"));
    match fence {
        Fence::Rejected { reason: IdentityConflict::Duplicate, .. } => {
            duplicate("it runs from a copy of a running node's data directory")
        }
        Fence::Rejected { reason: IdentityConflict::Outdated, .. } => {
            duplicate("its data directory is an old copy, or a copy of it has taken its place")
        }
        Fence::Rejected { reason: IdentityConflict::Outvoted, .. } => {
            duplicate("it belongs to a copy of this cluster")
        }
        Fence::LeftOut { recovery, partitions, .. } => {
            let replicas = replicas(partitions);
            let recovery = describe_recovery(recovery, view);
            let detail = format!(
                "{peer} has stopped with {replicas} that {recovery} did not include; its log says how to save them"
            );
            (AlarmKind::DataLeftOut, detail)
        }
        Fence::Evicted { .. } | Fence::Rival { .. } => (
            AlarmKind::RecoveryIgnored,
            format!("rejected {peer}: an operator has overruled its history"),
        ),
    }
}

fn replicas(partitions: &[PartitionId]) -> String {
    let noun = if partitions.len() == 1 { "replica" } else { "replicas" };
    format!("{} {noun} ({})", partitions.len(), format_partitions(partitions))
}
