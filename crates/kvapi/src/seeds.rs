//! `KV-Seeds`: why a node with seeds responds with `cluster-not-initialised`.

use http::{HeaderMap, HeaderValue};

const KV_SEEDS: &str = "kv-seeds";

/// What an empty node has found at its seeds. Without the header, all seeds are empty nodes too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SeedState {
    /// A seed belongs to a cluster, which has not admitted the node yet.
    InCluster,
    /// A seed does not respond.
    Absent,
    /// A seed's address is not a peer port, or its credentials differ.
    Incompatible,
}

impl SeedState {
    /// Reads the header. Returns `None` if it is missing or has an unknown value.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let value = headers.get(KV_SEEDS)?;
        [Self::InCluster, Self::Absent, Self::Incompatible]
            .into_iter()
            .find(|state| value == state.name())
    }

    /// Writes the header.
    pub fn add_to(self, headers: &mut HeaderMap) {
        headers.insert(KV_SEEDS, HeaderValue::from_static(self.name()));
    }

    fn name(self) -> &'static str {
        match self {
            Self::InCluster => "in-cluster",
            Self::Absent => "absent",
            Self::Incompatible => "incompatible",
        }
    }
}
