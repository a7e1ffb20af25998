//! The responses to `GET /v1/ring` and `GET /v1/locate/{key}`.
//!
//! The ring snapshot is verified when it is parsed. The directory lists addresses and health. It
//! does not affect placement, and it changes without a new epoch.

use placement::{Epoch, NodeId, NodeName, OwnerRole, PartitionId, RingSnapshot, Zone};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response to `GET /v1/ring`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RingDocument {
    /// The published ring; parsing it verifies its checksum.
    #[schema(value_type = Object)]
    pub snapshot: RingSnapshot,
    /// Addresses and health of the nodes.
    pub directory: Directory,
}

/// Addresses and live states of all nodes, members and spares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Directory {
    /// Increases with each change to the directory.
    pub revision: u64,
    /// The nodes, ordered by name.
    pub nodes: Vec<DirectoryNode>,
}

/// One node of the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DirectoryNode {
    /// Node ID, generated when the data directory is created.
    #[schema(value_type = String, format = "uuid")]
    pub id: NodeId,
    /// Name, unique among members.
    #[schema(value_type = String)]
    pub name: NodeName,
    /// Failure domain.
    #[schema(value_type = String)]
    pub zone: Zone,
    /// Share of the data relative to other nodes.
    pub weight: u32,
    /// `host:port` of the HTTP API.
    pub client_address: String,
    /// `host:port` for traffic between nodes.
    pub peer_address: String,
    /// Health as seen by the leader of the membership service.
    pub health: Health,
}

/// The health of a node. It does not determine ownership or leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// Heartbeats arrive and the node's disk syncs.
    Up,
    /// Heartbeats have been missing for a long time.
    Down,
    /// Some heartbeats are missing, or the node has not been assessed yet.
    #[default]
    #[serde(other)]
    Suspect,
}

/// The response to `GET /v1/locate/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LocateAnswer {
    /// `xxh3-64` of the key's tag, or of the whole key if it has none.
    pub key_hash: u64,
    /// `key_hash` in decimal digits, for languages that round numbers above 2^53.
    #[serde(default)]
    pub key_hash_text: String,
    /// The key's partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// Epoch of the ring used for the lookup.
    #[schema(value_type = u64)]
    pub epoch: Epoch,
    /// The owners in clockwise order, the primary first.
    pub owners: Vec<OwnerHint>,
    /// The leader, if the responding node knows it.
    pub leader: Option<LeaderHint>,
}

/// An owner of a partition, according to the responding node's ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnerHint {
    /// The owner.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// The node's name.
    #[schema(value_type = String)]
    pub name: NodeName,
    /// The node's zone.
    #[schema(value_type = String)]
    pub zone: Zone,
    /// Whether the owner is the primary or another replica.
    #[schema(value_type = String)]
    pub role: OwnerRole,
    /// `host:port` of its HTTP API.
    pub client_address: String,
}

/// The leader known to a node. This is a hint: leadership may have moved since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderHint {
    /// The leader.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// The node's name.
    #[schema(value_type = String)]
    pub name: NodeName,
    /// `host:port` of its HTTP API.
    pub client_address: String,
}

impl Directory {
    /// The node with this id.
    pub fn by_id(&self, id: NodeId) -> Option<&DirectoryNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// The node with this name.
    pub fn by_name(&self, name: &str) -> Option<&DirectoryNode> {
        self.nodes.iter().find(|node| node.name.as_str() == name)
    }
}

impl DirectoryNode {
    /// This node as the leader of a partition.
    pub fn leader_hint(&self) -> LeaderHint {
        LeaderHint {
            node: self.id,
            name: self.name.clone(),
            client_address: self.client_address.clone(),
        }
    }
}
