//! The initial on-disk state of a new replica.

use crate::configuration::Configuration;
use crate::ids::{Generation, LogIndex, LogPosition, ReplicaId, Term, Version};
use crate::partition::PartitionState;
use crate::storage::{Comparison, Progress, ReplicaRecord};

/// The first position of every group's log. A group starts from a synthetic snapshot at this position, so a replica that is added later also needs a snapshot, from which it learns the configuration.
pub(crate) const BIRTH: LogPosition = LogPosition { index: LogIndex(1), term: Term(1) };

/// How a new replica is initialized.
pub(crate) enum Birth {
    /// An initial member of a new group. It starts from a synthetic snapshot of an empty partition, or of the cluster state.
    Founder(LogPosition, Configuration),
    /// A member of a partition that restarts empty. The partition issues only versions above the given version.
    Restart(Version, Configuration),
    /// A replica that is added to an existing group. It has no state until the leader sends a snapshot.
    Later,
}

impl Birth {
    /// Returns the records to persist for the new replica.
    pub fn records(
        self,
        replica: ReplicaId,
        rank: u8,
        generation: Generation,
    ) -> (ReplicaRecord, Progress) {
        let (position, configuration, version) = match self {
            Self::Founder(position, configuration) => (position, configuration, Version(0)),
            Self::Restart(version, configuration) => (BIRTH, configuration, version),
            Self::Later => (LogPosition::default(), Configuration::default(), Version(0)),
        };
        let record = ReplicaRecord {
            replica,
            rank,
            generation,
            truncated: position,
            terms: Vec::new(),
            configuration,
            compared: Comparison::default(),
            tenures: Vec::new(),
            is_set_aside: false,
        };
        let progress = Progress {
            term: position.term,
            commit: position.index,
            applied: position,
            state: PartitionState { version, ..PartitionState::default() },
            ..Progress::default()
        };
        (record, progress)
    }
}
