//! The real cluster state, changed by the real commands, and interned for the model.
//!
//! Millions of model states share a few thousand cluster states. Each cluster state is therefore
//! stored once, with a cache of its successors. The cache is valid because `apply` is a pure
//! function.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Mutex;

use kvcore::cluster::{
    BootstrapSpec, ClusterCommand, ClusterOutcome, ClusterState, Registration, apply,
    bootstrap_state,
};
use kvcore::{ClusterId, Level, Revision, codec};
use migration::Member;
use placement::{
    NodeId, NodeName, NodeSpec, NodeState, PartitionBits, ReplicationFactor, TokenPolicy, Weight,
    Zone,
};
use xxhash_rust::xxh3::xxh3_64;

use super::reductions;

/// The number of nodes: three initial nodes and one spare.
pub const NODES: usize = 4;
/// The partition's replication factor.
const REPLICAS: usize = 3;

/// Returns the ID of the node in a slot. A slot is an index into the model's per-node arrays.
#[must_use]
pub fn node_at(slot: usize) -> NodeId {
    NodeId::from_u128(slot as u128 + 1)
}

#[must_use]
pub fn slot_of(node: NodeId) -> usize {
    usize::try_from(node.as_u128() - 1).expect("the model has few nodes")
}

/// The revision of every interned state. It is higher than any revision that the model reaches.
const ANY_REVISION: Revision = Revision(1 << 30);

/// All interned states, by digest. They are never freed.
static SHARED: Mutex<BTreeMap<u64, &Shared>> = Mutex::new(BTreeMap::new());

/// A handle to an interned cluster state, cheap to copy and compare.
#[derive(Clone, Copy)]
pub struct InternedState {
    shared: &'static Shared,
    /// How often group 0 has changed its state. Only the order of revisions matters.
    pub revision: Revision,
}

/// The result of applying commands to a state.
#[derive(Clone, Copy, Debug)]
pub struct Applied {
    pub after: InternedState,
    /// Whether any command was rejected.
    pub is_rejected: bool,
}

/// A cluster state without the values that no decision depends on.
struct Shared {
    state: ClusterState,
    digest: u64,
    is_consistent: bool,
    /// The cached successors, by the fingerprint of their cause.
    successors: Mutex<BTreeMap<u64, Applied>>,
}

impl InternedState {
    /// Returns a cluster of three nodes with one partition, and a spare node.
    #[must_use]
    pub fn bootstrapped() -> Self {
        let bootstrap = BootstrapSpec {
            cluster: ClusterId(1),
            initial_nodes: (0..REPLICAS).map(registration).collect(),
            partition_bits: PartitionBits::new(0).expect("one partition"),
            replication_factor: ReplicationFactor::new(3).expect("three replicas"),
            vnodes_per_node: 1,
            policy: TokenPolicy::Balanced,
            now_ms: 0,
            level: Level::NEWEST,
        };
        let mut bootstrapped = Self::of(
            bootstrap_state(&bootstrap).expect("three nodes can bootstrap a cluster"),
            Revision(1),
        );
        for spare in REPLICAS..NODES {
            bootstrapped =
                bootstrapped.after(&[ClusterCommand::Register(registration(spare))]).after;
        }
        bootstrapped
    }

    fn of(mut plain: ClusterState, revision: Revision) -> Self {
        plain.revision = ANY_REVISION;
        reductions::simplify_cluster(&mut plain);
        let digest = xxh3_64(&codec::encode(&plain));
        let mut all = SHARED.lock().expect("the lock is not poisoned");
        let shared = all.entry(digest).or_insert_with(|| {
            let (is_consistent, successors) = (plain.check().is_ok(), Mutex::default());
            // A clone has no spare capacity.
            Box::leak(Box::new(Shared { state: plain.clone(), digest, is_consistent, successors }))
        });
        Self { shared, revision }
    }

    /// Returns whether nodes would accept this state as a view.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.shared.is_consistent
    }

    /// Returns the state after a direct modification that bypasses the commands.
    #[must_use]
    pub fn tampered(&self, change: impl FnOnce(&mut ClusterState)) -> Self {
        let mut state = self.shared.state.clone();
        change(&mut state);
        Self::of(state, self.revision)
    }

    /// Applies commands to this state.
    #[must_use]
    pub fn after(&self, commands: &[ClusterCommand]) -> Applied {
        self.after_cached(codec::encode(&commands), || commands.to_vec())
    }

    /// Like `after`, but builds the commands only on a cache miss. They must depend only on this
    /// state and `cause`.
    #[must_use]
    pub fn after_cached(
        &self,
        cause: impl Hash,
        commands: impl FnOnce() -> Vec<ClusterCommand>,
    ) -> Applied {
        let mut successors = self.shared.successors.lock().expect("the lock is not poisoned");
        let mut applied = *successors.entry(fingerprint(&cause)).or_insert_with(|| {
            let (commands, mut is_rejected) = (commands(), false);
            if commands.is_empty() {
                return Applied { after: *self, is_rejected };
            }
            let after = self.tampered(|state| {
                for command in commands {
                    let outcome = apply(state, ANY_REVISION, command);
                    is_rejected |= matches!(outcome, ClusterOutcome::Rejected(_));
                }
            });
            Applied { after, is_rejected }
        });
        applied.after.revision = Revision(self.revision.get() + 1);
        applied
    }
}

impl std::ops::Deref for InternedState {
    type Target = ClusterState;

    fn deref(&self) -> &ClusterState {
        &self.shared.state
    }
}

impl PartialEq for InternedState {
    fn eq(&self, other: &Self) -> bool {
        self.shared.digest == other.shared.digest
    }
}

impl Hash for InternedState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.shared.digest.hash(hasher);
    }
}

impl fmt::Debug for InternedState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owners: Vec<String> = self.replicas[0].iter().copied().map(name).collect();
        write!(formatter, "epoch {}, owners {}", self.epoch(), owners.join(" "))?;
        for plan in &self.plans {
            write!(formatter, "\n  plan {}, {:?}, {}", plan.id, plan.kind, plan.phase.name())?;
            for mv in &plan.moves {
                let [lose, gain, residue] =
                    [mv.lose, mv.gain, mv.residue].map(|it| it.map_or("none".to_owned(), name));
                write!(formatter, "\n    {lose} -> {gain}, residue {residue}: {:?}", mv.stage)?;
            }
        }
        Ok(())
    }
}

/// Formats a replica and its slot, such as `7@n3`.
#[must_use]
pub fn name(member: Member) -> String {
    format!("{}@n{}", member.replica, slot_of(member.node))
}

/// Returns the registration of the node in a slot.
#[must_use]
pub fn registration(slot: usize) -> Registration {
    Registration {
        id: node_at(slot),
        name: NodeName::parse(&format!("n{slot}")).expect("it is short"),
        // With a single zone, any node can replace any other.
        zone: Zone::parse("z").expect("it is short"),
        weight: Weight::ONE,
        client_address: String::new(),
        peer_address: String::new(),
    }
}

/// Returns the spec of the node in a slot, for a membership change.
#[must_use]
pub fn spec(slot: usize) -> NodeSpec {
    let Registration { id, name, zone, weight, .. } = registration(slot);
    NodeSpec { id, name, zone, weight, state: NodeState::Spare }
}

/// Returns a hash that identifies a value in tables, like the model checker's own fingerprints.
#[must_use]
pub fn fingerprint(value: &impl Hash) -> u64 {
    let mut bytes = BufferedHasher(Vec::with_capacity(512));
    value.hash(&mut bytes);
    bytes.finish()
}

/// Buffers its input and hashes it in one pass, which is several times faster than hashing field by
/// field.
struct BufferedHasher(Vec<u8>);

impl Hasher for BufferedHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.0)
    }
}
