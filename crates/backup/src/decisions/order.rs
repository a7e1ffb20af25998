//! Decides which of two backups, or of a backup and a recovery point, is newer.

/// The evidence of when data was read.
#[derive(Clone, Debug)]
pub struct Stamp {
    /// By the cluster's clock.
    pub began_ms: u64,
    /// By the target's clock.
    pub written_ms: u64,
    /// The version of each partition.
    pub versions: Vec<u64>,
}

impl Stamp {
    /// The majority of the evidence decides: a clock can be wrong, copying a target changes its times, and
    /// a recovery can lower the versions.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        let votes = [
            self.began_ms > other.began_ms,
            self.written_ms >= other.written_ms,
            self.has_higher_versions_than(other),
        ];
        votes.into_iter().filter(|vote| *vote).count() >= 2
    }

    fn has_higher_versions_than(&self, other: &Self) -> bool {
        self.versions.len() == other.versions.len()
            && self.versions != other.versions
            && self.versions.iter().zip(&other.versions).all(|(own, other)| own >= other)
    }
}
