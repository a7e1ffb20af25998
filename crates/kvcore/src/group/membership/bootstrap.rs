//! The initial on-disk state of a new replica.

use crate::configuration::Configuration;
use crate::ids::{Generation, LogIndex, LogPosition, ReplicaId, Term, Version};
use crate::partition::{Closure, PartitionState};
use crate::storage::{Comparison, Progress, ReplicaRecord, Trust};

/// The first position of every group's log. A group starts from a synthetic snapshot at this
/// position, so a replica that is added later also needs a snapshot, from which it learns the
/// configuration.
pub(crate) const BOOTSTRAP_POSITION: LogPosition =
    LogPosition { index: LogIndex(1), term: Term(1) };

/// How a new replica is initialized.
pub(crate) enum ReplicaInit {
    /// An initial member of a new group. It starts from a synthetic snapshot of an empty partition,
    /// or of the cluster state.
    Bootstrap(LogPosition, Configuration),
    /// An initial member of a new partition that rejects clients from the start.
    Filling(Configuration),
    /// A member of a partition that restarts empty. The partition issues only versions above the
    /// given version.
    Restart(Version, Configuration),
    /// A replica that is added to an existing group. It has no state until the leader sends a
    /// snapshot.
    Uninitialized,
}

impl ReplicaInit {
    /// Returns the records to persist for the new replica.
    pub fn records(
        self,
        replica: ReplicaId,
        rank: u8,
        generation: Generation,
    ) -> (ReplicaRecord, Progress) {
        let closure = matches!(self, Self::Filling(_)).then_some(Closure::Filling);
        let (position, configuration, version) = match self {
            Self::Bootstrap(position, configuration) => (position, configuration, Version(0)),
            Self::Filling(configuration) => (BOOTSTRAP_POSITION, configuration, Version(0)),
            Self::Restart(version, configuration) => (BOOTSTRAP_POSITION, configuration, version),
            Self::Uninitialized => (LogPosition::default(), Configuration::default(), Version(0)),
        };

        let record = ReplicaRecord {
            replica,
            rank,
            generation,
            truncated: position,
            terms: Vec::new(),
            configuration,
            compared: Comparison::default(),
            term_ranges: Vec::new(),
            is_set_aside: false,
            copied_from: None,
            needs_comparison: false,
            is_log_in_doubt: false,
            trust: Trust::default(),
        };

        let progress = Progress {
            term: position.term,
            commit: position.index,
            applied: position,
            state: PartitionState { version, closure, ..PartitionState::default() },
            ..Progress::default()
        };
        (record, progress)
    }
}
