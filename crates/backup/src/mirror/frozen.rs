//! Keeps the state of a cluster that nobody writes to, so that its digest can be computed after writes have resumed.

use backup_format::ContentDigest;
use kvapi::client::Contents;
use rustix::process::{Resource, getrlimit};

use super::{Mirror, Side};
use crate::create::cut::CutKeeper;
use crate::source::ReadAt;
use crate::{Consistency, Error};

/// The descriptors that a mirror needs for everything else.
const OTHER_DESCRIPTORS: u64 = 256;
/// A node holds at most 1,024 snapshots, and needs descriptors for its clients.
const SNAPSHOTS_PER_NODE_MAX: usize = 256;

#[derive(Debug)]
pub(super) enum Frozen {
    /// An open response for each partition. This works with all releases, and on full disks.
    Snapshots(Vec<Contents>),
    Cut(ReadAt, Box<CutKeeper>),
}

impl Mirror {
    /// Records that expire before `alive_at_ms` are excluded.
    pub(super) async fn freeze(&self, side: &Side, alive_at_ms: u64) -> Result<Frozen, Error> {
        let needed = side.descriptors_needed();
        if needed > descriptors_max()
            || side.partitions > SNAPSHOTS_PER_NODE_MAX * side.source.nodes()
        {
            let mut cuts =
                Box::new(CutKeeper::new(&side.source, Consistency::Atomic, &self.observer));
            cuts.require();
            match cuts.take().await {
                Ok((read_at, _)) => return Ok(Frozen::Cut(read_at, cuts)),
                Err(_) if needed <= descriptors_max() => {}
                Err(error) => {
                    return Err(error.with_hint(format!(
                        "without a cut of {}, the cutover needs `ulimit -n {needed}`",
                        side.name
                    )));
                }
            }
        }
        Ok(Frozen::Snapshots(side.source.snapshots(alive_at_ms, |contents| contents).await?))
    }

    /// Fails if the cutover would, so that the operator learns of it before the copy.
    pub(super) async fn check_descriptors(&self) -> Result<(), Error> {
        for side in [&self.from, &self.to] {
            if side.descriptors_needed() > descriptors_max() {
                self.freeze(side, 0).await?.release().await;
            }
        }
        Ok(())
    }
}

impl Side {
    /// Allows as many snapshots for the other cluster.
    fn descriptors_needed(&self) -> u64 {
        OTHER_DESCRIPTORS + 2 * self.partitions as u64
    }
}

impl Frozen {
    /// Returns the digest, and the latest clock of any partition.
    pub(super) async fn digest(
        self,
        side: &Side,
        alive_at_ms: u64,
    ) -> Result<(ContentDigest, u64), Error> {
        match self {
            Self::Snapshots(snapshots) => {
                let clock_ms = snapshots.iter().map(|it| it.head.clock_ms).max().unwrap_or(0);
                Ok((side.source.finish(snapshots).await?, clock_ms))
            }
            Self::Cut(read_at, mut cuts) => {
                let digest = side.source.at(read_at).total_digest(alive_at_ms, &drop).await;
                cuts.release().await;
                digest
            }
        }
    }

    pub(super) async fn release(self) {
        if let Self::Cut(_, mut cuts) = self {
            cuts.release().await;
        }
    }
}

fn descriptors_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
