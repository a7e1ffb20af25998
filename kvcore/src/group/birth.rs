//! How a replica comes into being.

use crate::configuration::Configuration;
use crate::ids::{Generation, LogIndex, LogPosition, ReplicaId, Term, Version};
use crate::partition::PartitionState;
use crate::storage::{Comparison, Progress, ReplicaRecord};

/// First position of every group's log: born from a snapshot, so that a later replica starts from
/// one too and knows the configuration.
pub(crate) const BIRTH: LogPosition = LogPosition { index: LogIndex(1), term: Term(1) };

/// How a replica comes into being.
pub(crate) enum Birth {
    /// With its group, which begins here: a synthetic snapshot of an empty partition, or of the cluster state.
    Founder(LogPosition, Configuration),
    /// With a partition that restarts empty, and issues versions above this one.
    Restart(Version, Configuration),
    /// Later: it knows nothing until the leader sends a snapshot.
    Later,
}

impl Birth {
    /// What a replica born now has on disk.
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
