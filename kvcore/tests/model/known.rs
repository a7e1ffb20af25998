//! Group 0's state in the model: the real one, changed by the real commands.
//!
//! Millions of states of the model share some thousand states of group 0. So each of these is kept once, with what commands
//! make of it: `apply` is a pure function, and need not be asked twice.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Mutex;

use kvcore::cluster::{
    ClusterCommand, ClusterOutcome, ClusterState, Founding, Registration, apply, found,
};
use kvcore::{ClusterId, Level, Revision, codec};
use migration::Member;
use placement::{
    NodeId, NodeName, NodeSpec, NodeState, PartitionBits, ReplicationFactor, TokenPolicy, Weight,
    Zone,
};
use xxhash_rust::xxh3::xxh3_64;

use super::reductions;

/// Nodes of the model: three found the cluster, the last is a spare.
pub const NODES: usize = 4;
/// Copies of the partition.
const COPIES: usize = 3;

/// The identity of the node in this place.
#[must_use]
pub fn node_at(place: usize) -> NodeId {
    NodeId::from_u128(place as u128 + 1)
}

/// The place of a node.
#[must_use]
pub fn place_of(node: NodeId) -> usize {
    usize::try_from(node.as_u128() - 1).expect("the model has few nodes")
}

/// The revision of all shared states: newer than any that the model counts up to.
const ANY_REVISION: Revision = Revision(1 << 30);

/// All cluster states so far, by their digests. They stay until the program ends.
static SHARED: Mutex<BTreeMap<u64, &Shared>> = Mutex::new(BTreeMap::new());

/// The cluster state at some moment, cheap to copy and to compare.
#[derive(Clone, Copy)]
pub struct Known {
    shared: &'static Shared,
    /// How often group 0 has changed its state. Nothing depends on it but which of two is older.
    pub revision: Revision,
}

/// What commands made of a state.
#[derive(Clone, Copy, Debug)]
pub struct Applied {
    /// The state after them.
    pub after: Known,
    /// Whether one of them was refused.
    pub is_refused: bool,
}

/// A cluster state without the numbers that no decision depends on.
struct Shared {
    state: ClusterState,
    digest: u64,
    is_consistent: bool,
    /// What became of it, by the digest of the cause.
    successors: Mutex<BTreeMap<u64, Applied>>,
}

impl Known {
    /// A cluster of three nodes with one partition, and a spare node.
    #[must_use]
    pub fn founded() -> Self {
        let founding = Founding {
            cluster: ClusterId(1),
            founders: (0..COPIES).map(registration).collect(),
            partition_bits: PartitionBits::new(0).expect("one partition"),
            replication_factor: ReplicationFactor::new(3).expect("three copies"),
            vnodes_per_node: 1,
            policy: TokenPolicy::Balanced,
            now_ms: 0,
            level: Level::NEWEST,
        };
        let mut founded =
            Self::of(found(&founding).expect("three nodes found a cluster"), Revision(1));
        for spare in COPIES..NODES {
            founded = founded.after(&[ClusterCommand::Register(registration(spare))]).after;
        }
        founded
    }

    fn of(mut plain: ClusterState, revision: Revision) -> Self {
        plain.revision = ANY_REVISION;
        reductions::simplify_cluster(&mut plain);
        let digest = xxh3_64(&codec::encode(&plain));
        let mut all = SHARED.lock().expect("nobody panics with it");
        let shared = all.entry(digest).or_insert_with(|| {
            let (is_consistent, successors) = (plain.check().is_ok(), Mutex::default());
            // A clone has no spare capacity.
            Box::leak(Box::new(Shared { state: plain.clone(), digest, is_consistent, successors }))
        });
        Self { shared, revision }
    }

    /// Whether nodes would accept it as a view.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.shared.is_consistent
    }

    /// The state after a change that no command makes.
    #[must_use]
    pub fn tampered(&self, change: impl FnOnce(&mut ClusterState)) -> Self {
        let mut state = self.shared.state.clone();
        change(&mut state);
        Self::of(state, self.revision)
    }

    /// What these commands make of it.
    #[must_use]
    pub fn after(&self, commands: &[ClusterCommand]) -> Applied {
        self.after_those_of(codec::encode(&commands), || commands.to_vec())
    }

    /// The same for commands that take time to make. They must depend on nothing but this state and `cause`.
    #[must_use]
    pub fn after_those_of(
        &self,
        cause: impl Hash,
        commands: impl FnOnce() -> Vec<ClusterCommand>,
    ) -> Applied {
        let mut successors = self.shared.successors.lock().expect("nobody panics with it");
        let mut applied = *successors.entry(fingerprint(&cause)).or_insert_with(|| {
            let (commands, mut is_refused) = (commands(), false);
            if commands.is_empty() {
                return Applied { after: *self, is_refused };
            }
            let after = self.tampered(|state| {
                for command in commands {
                    let outcome = apply(state, ANY_REVISION, command);
                    is_refused |= matches!(outcome, ClusterOutcome::Refused(_));
                }
            });
            Applied { after, is_refused }
        });
        applied.after.revision = Revision(self.revision.get() + 1);
        applied
    }
}

impl std::ops::Deref for Known {
    type Target = ClusterState;

    fn deref(&self) -> &ClusterState {
        &self.shared.state
    }
}

impl PartialEq for Known {
    fn eq(&self, other: &Self) -> bool {
        self.shared.digest == other.shared.digest
    }
}

impl Hash for Known {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.shared.digest.hash(hasher);
    }
}

impl fmt::Debug for Known {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owners: Vec<String> = self.replicas[0].iter().copied().map(name).collect();
        write!(formatter, "epoch {}, owners {}", self.epoch(), owners.join(" "))?;
        for plan in &self.plans {
            write!(formatter, "\n  plan {}, {:?}, {}", plan.id, plan.kind, plan.phase.name())?;
            for moved in &plan.moves {
                let [lose, gain, residue] = [moved.lose, moved.gain, moved.residue]
                    .map(|it| it.map_or("none".to_owned(), name));
                write!(formatter, "\n    {lose} -> {gain}, residue {residue}: {:?}", moved.stage)?;
            }
        }
        Ok(())
    }
}

/// A replica and its place, such as `7@n3`.
#[must_use]
pub fn name(member: Member) -> String {
    format!("{}@n{}", member.replica, place_of(member.node))
}

/// What the node in a place says of itself.
#[must_use]
pub fn registration(place: usize) -> Registration {
    Registration {
        id: node_at(place),
        name: NodeName::parse(&format!("n{place}")).expect("it is short"),
        // Each node may take the place of any other.
        zone: Zone::parse("z").expect("it is short"),
        weight: Weight::ONE,
        client_address: String::new(),
        peer_address: String::new(),
    }
}

/// How it is named in a change of membership.
#[must_use]
pub fn spec(place: usize) -> NodeSpec {
    let Registration { id, name, zone, weight, .. } = registration(place);
    NodeSpec { id, name, zone, weight, state: NodeState::Spare }
}

/// Stands for a value in tables, as the checker's own fingerprints do.
#[must_use]
pub fn fingerprint(value: &impl Hash) -> u64 {
    let mut bytes = Bytes(Vec::with_capacity(512));
    value.hash(&mut bytes);
    bytes.finish()
}

/// Hashes all at once, which is several times as fast as field by field.
struct Bytes(Vec<u8>);

impl Hasher for Bytes {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.0)
    }
}
