//! Identifiers used by plans and moves.

use std::fmt;

use placement::NodeId;
use serde::{Deserialize, Serialize};

/// Defines a newtype for an identifier or counter. `fmt`, `Serialize` and `Deserialize` must be in
/// scope.
#[macro_export]
macro_rules! counter {
    ($(#[$doc:meta])* $name:ident($raw:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $raw);

        impl $name {
            #[must_use]
            pub const fn get(self) -> $raw {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, formatter)
            }
        }
    };
}

counter! {
    /// A replica's Raft ID. Group 0 allocates these IDs and never reuses them, so a replica that
    /// was removed or lost its disk cannot vote again under its old ID.
    ReplicaId(u64)
}
counter! {
    /// The index of an entry in a group's log; 0 means "before the first entry".
    LogIndex(u64)
}
counter! {
    /// A plan's unique ID, assigned when the plan is applied.
    PlanId(u64)
}

impl LogIndex {
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A member of a group: a replica and the node that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    pub replica: ReplicaId,
    pub node: NodeId,
}
