//! The lineage of a data directory: the list of its starts. A clone shares the starts from before
//! the cloning, and no later ones.

use serde::{Deserialize, Serialize};

use crate::ids::Incarnation;

/// All starts of a data directory since it was created, or since an operator declared it
/// authoritative.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lineage {
    declared_ms: u64,
    ids: Vec<u64>,
}

impl Lineage {
    /// Adds a start and returns its incarnation. The lineage must be durable before the incarnation
    /// is sent to a peer.
    pub fn start(&mut self, random: u64) -> Incarnation {
        self.ids.push(random);
        Incarnation { declared_ms: self.declared_ms, start: self.ids.len() as u64, id: random }
    }

    /// Returns a number pair that grows with every start and every declaration.
    #[must_use]
    pub fn age(&self) -> (u64, usize) {
        (self.declared_ms, self.ids.len())
    }

    /// Whether an incarnation is one of these starts.
    #[must_use]
    pub fn includes(&self, incarnation: Incarnation) -> bool {
        let index = usize::try_from(incarnation.start).ok().and_then(|start| start.checked_sub(1));
        incarnation.declared_ms == self.declared_ms
            && index.and_then(|index| self.ids.get(index)) == Some(&incarnation.id)
    }

    /// Starts a new lineage that outranks `rival` and every clone of this directory, even if the
    /// wall clock is behind.
    pub fn declare(&mut self, now_ms: u64, rival: Incarnation) {
        let outranked = self.declared_ms.max(rival.declared_ms);
        *self = Self { declared_ms: now_ms.max(outranked.saturating_add(1)), ids: Vec::new() };
    }
}
