//! Identifiers used in placement. Each has its own type, so that they cannot be confused.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::PlacementError;

/// Maximum length of a zone or node name, in bytes. It fits a host name label (63 octets in RFC
/// 1035), and is short enough for a table column or a metric label.
pub const LABEL_BYTES_MAX: usize = 64;

/// The identity of a node: a UUID generated with its data directory, never an address.
///
/// IDs sort by their 128-bit value, which matches the order of the hyphenated text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(Uuid);

impl NodeId {
    /// Creates an ID from a 128-bit value. The text form starts with the most significant byte.
    pub const fn from_u128(value: u128) -> Self {
        Self(Uuid::from_u128(value))
    }

    /// Returns the ID as a 128-bit number.
    pub const fn as_u128(self) -> u128 {
        self.0.as_u128()
    }
}

impl From<Uuid> for NodeId {
    fn from(uuid: Uuid) -> Self {
        Self(uuid)
    }
}

impl From<NodeId> for Uuid {
    fn from(id: NodeId) -> Self {
        id.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.hyphenated().fmt(f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

impl FromStr for NodeId {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match Uuid::try_parse(text) {
            Ok(uuid) => Ok(Self(uuid)),
            Err(_) => Err(PlacementError::InvalidNodeId { text: text.chars().take(64).collect() }),
        }
    }
}

/// One of the equal slices of the hash space, numbered from 0 in hash order.
///
/// The type does not guarantee that the number is below a ring's partition count;
/// [`crate::PartitionBits::partition`] checks that.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct PartitionId(u32);

impl PartitionId {
    /// Creates a partition ID from its number.
    pub const fn new(number: u32) -> Self {
        Self(number)
    }

    /// Returns the partition number.
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Returns the partition number as an index.
    pub const fn as_usize(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The version of a published ring snapshot. The first epoch is 1; [`Epoch::ZERO`] means that no
/// ring has been published.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(u64);

impl Epoch {
    /// The epoch before the first snapshot.
    pub const ZERO: Self = Self(0);

    /// Creates an epoch from its number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the epoch number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the next epoch. Saturates at `u64::MAX`, which membership changes never reach in
    /// practice.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a name that is safe in paths, metric labels and tables: 1 to 64 characters from
/// `[A-Za-z0-9._-]`.
fn parse_label(what: &'static str, text: &str) -> Result<Arc<str>, PlacementError> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if text.is_empty() || text.len() > LABEL_BYTES_MAX || !text.bytes().all(legal) {
        let shown = text.chars().take(LABEL_BYTES_MAX).collect();
        return Err(PlacementError::InvalidLabel { what, text: shown });
    }
    Ok(Arc::from(text))
}

macro_rules! label {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Parses a label of 1 to 64 characters from `[A-Za-z0-9._-]`.
            pub fn parse(text: &str) -> Result<Self, PlacementError> {
                parse_label($what, text).map(Self)
            }

            /// Returns the label as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = PlacementError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                Self::parse(text)
            }
        }

        impl TryFrom<String> for $name {
            type Error = PlacementError;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                Self::parse(&text)
            }
        }

        impl From<$name> for String {
            fn from(label: $name) -> Self {
                label.0.as_ref().to_owned()
            }
        }
    };
}

label!(
    /// A failure domain: nodes of one zone may fail together. Cheap to clone.
    Zone,
    "zone"
);
label!(
    /// The human-readable name of a node, unique among the members of a cluster. Cheap to clone.
    NodeName,
    "node name"
);
