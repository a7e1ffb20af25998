//! The starts of one data directory. A copy of the directory shares the starts before it was made, and none after.

use serde::{Deserialize, Serialize};

use crate::ids::Incarnation;

/// All starts of a data directory since it was made or declared.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lineage {
    declared_ms: u64,
    ids: Vec<u64>,
}

impl Lineage {
    /// Adds a start. The lineage must be durable before a peer hears of the result.
    pub fn start(&mut self, random: u64) -> Incarnation {
        self.ids.push(random);
        Incarnation { declared_ms: self.declared_ms, start: self.ids.len() as u64, id: random }
    }

    /// Whether an incarnation is one of these starts.
    #[must_use]
    pub fn includes(&self, incarnation: Incarnation) -> bool {
        let index = usize::try_from(incarnation.start).ok().and_then(|start| start.checked_sub(1));
        incarnation.declared_ms == self.declared_ms
            && index.and_then(|index| self.ids.get(index)) == Some(&incarnation.id)
    }

    /// Makes later starts outrank `rival` and every copy of this directory, whatever the clock says.
    pub fn declare(&mut self, now_ms: u64, rival: Incarnation) {
        let outranked = self.declared_ms.max(rival.declared_ms);
        *self = Self { declared_ms: now_ms.max(outranked.saturating_add(1)), ids: Vec::new() };
    }
}
