//! Three nodes of a four-node cluster, running in one thread and in memory, to test the effect of
//! peer messages.
//!
//! The fourth node is down and a plan drains it, so snapshot transfers, digest comparisons and plan
//! decisions are in progress.

use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{
    self, BOOTSTRAP_REVISION, ClusterCommand, ClusterOutcome, ClusterState, PlanProposal,
};
use kvcore::message::PeerMessage;
use kvcore::partition::{Command, Condition};
use kvcore::snapshot::{BuiltSnapshot, SnapshotManifest};
use kvcore::test_store::MemoryStore;
use kvcore::{Core, CoreConfig, Effect, Event, Faults, GroupId, Settings, SnapshotId, Time};
use migration::{Advance, MoveId, Step, Transition};
use placement::{Change, Epoch, NodeId, PartitionId, PlanRules, TokenPolicy};

use crate::{initial_state, node_id};

/// Two partitions.
const PARTITION_BITS: u8 = 1;
/// Number of ticks after which every group has a leader.
const TICKS_TO_LEAD: usize = 14;
/// Number of message delivery rounds per tick.
const ROUNDS_PER_TICK: usize = 3;

/// The three running nodes.
pub struct Trio {
    nodes: Vec<Node>,
    now: Time,
    settings: Settings,
}

struct Node {
    core: Core<()>,
    disk: MemoryStore,
    inbox: Vec<Event<()>>,
    is_removed: bool,
}

impl Trio {
    /// Creates a cluster in which every group has a leader, and queues a few writes.
    pub fn new(is_published: bool) -> Self {
        let (settings, now) = (Settings::default(), Time::from_nanos(1_000_000_000));
        let view = Arc::new(with_plan(is_published));
        let mut nodes: Vec<Node> =
            (0..3).map(|number| boot(number, MemoryStore::default(), &settings, now)).collect();
        for node in &mut nodes {
            node.inbox.push(Event::AdoptView(Arc::clone(&view)));
        }
        let mut trio = Self { nodes, now, settings };
        (0..TICKS_TO_LEAD).for_each(|_| trio.tick(&mut |_, _| {}));
        for (node, partition) in (0..3).flat_map(|node| [(node, 0), (node, 1)]) {
            let key = Bytes::from(format!("key {partition}"));
            let (value, condition) = (Bytes::from_static(b"17"), Condition::Always);
            let command = Command::Put { key, value, content_type: None, condition };
            let partition = PartitionId::new(partition);
            trio.nodes[node].inbox.push(Event::write(partition, command, ()));
        }
        trio
    }

    /// Restarts the first node from its disk.
    pub fn restart(&mut self) {
        let Node { disk, .. } = self.nodes.remove(0);
        self.nodes.insert(0, boot(0, disk, &self.settings, self.now));
    }

    /// Delivers `messages` to the first node as if `from` had sent them.
    pub fn deliver(&mut self, from: NodeId, messages: Vec<PeerMessage>) {
        self.nodes[0].inbox.push(Event::Peer { from, messages });
    }

    /// Advances time by one tick (100 ms). Calls `see` with each message sent to the first node.
    pub fn tick(&mut self, see: &mut dyn FnMut(NodeId, &PeerMessage)) {
        self.now = self.now + self.settings.tick;
        for _ in 0..ROUNDS_PER_TICK {
            for number in 0..self.nodes.len() {
                let (node, mut effects) = (&mut self.nodes[number], Vec::new());
                if node.is_removed {
                    continue;
                }
                let turn = node.core.turn(self.now, &mut node.inbox, &mut node.disk, &mut effects);
                match turn {
                    Ok(()) => {}
                    // A peer claimed that this node had acknowledged entries missing from its log.
                    // The node must trust that claim and stop.
                    Err(error) if error.what == kvcore::storage::StoreError::LOST_ENTRIES => {
                        node.is_removed = true
                    }
                    Err(error) => panic!("a node ends: {error}"),
                }
                for effect in effects {
                    if let Effect::Send { to, message } = effect {
                        let Some(to) = (0..3).find(|it| node_id(*it) == to) else { continue };
                        let from = node_id(number);
                        if to == 0 {
                            see(from, &message);
                        }
                        let messages = vec![message];
                        self.nodes[to].inbox.push(Event::Peer { from, messages });
                    } else if let Some(event) = execute(&self.nodes[number].disk, effect) {
                        self.nodes[number].inbox.push(event);
                    }
                }
            }
        }
    }
}

fn boot(number: usize, disk: MemoryStore, settings: &Settings, now: Time) -> Node {
    let config = CoreConfig {
        identity: kvcore::identity::IdentityState::default(),
        node: node_id(number),
        settings: settings.clone(),
        faults: Faults::NONE,
        now,
        unix_ms: 1_800_000_000_000,
        clock: Arc::default(),
        logger: None,
    };
    let core = Core::boot(config, disk.boot(), &mut Vec::new());
    Node { core, disk, inbox: Vec::new(), is_removed: false }
}

/// Returns the bootstrap state with a drain plan. The plan's transfers are in progress or, if
/// `is_published`, its ring is published.
fn with_plan(is_published: bool) -> ClusterState {
    let mut state = initial_state(4, PARTITION_BITS);
    let changes = vec![Change::Drain(node_id(3))];
    let rules = PlanRules { policy: TokenPolicy::Balanced, vnodes_per_node: 4 };
    let plan = placement::plan(&state.ring, &changes, &rules).expect("three nodes are enough");
    let order = Box::new(PlanProposal::of(&plan, 0));
    let mut apply = |command| cluster::apply(&mut state, BOOTSTRAP_REVISION, command);
    let _ = apply(ClusterCommand::StageAll(changes));
    let ClusterOutcome::Planned(plan) = apply(ClusterCommand::Apply(order)) else {
        panic!("the plan is legal")
    };
    if is_published {
        let (epoch, at_ms) = (Epoch::new(1), 0);
        let skip =
            |number| (MoveId { plan, number }, Some(Step::Pending), Advance::to(Transition::Skip));
        let _ = apply(ClusterCommand::Advance { epoch, moves: (0..9).map(skip).collect(), at_ms });
        let published =
            apply(ClusterCommand::Publish { plan, base_epoch: epoch, at_ms, full: [].into() });
        assert_eq!(published, ClusterOutcome::Done);
    }
    state
}

/// Executes an effect immediately, and returns its completion event. Snapshots always succeed.
fn execute(store: &MemoryStore, effect: Effect<()>) -> Option<Event<()>> {
    match effect {
        Effect::BuildSnapshot { group } => {
            Some(Event::SnapshotBuilt { group, snapshot: snapshot(store, group).map(Box::new) })
        }
        Effect::ReceiveSnapshot { group, generation, .. } => {
            Some(Event::SnapshotReceived { group, generation, outcome: Ok(()) })
        }
        effect => store.execute(effect),
    }
}

/// Builds a snapshot without data, because messages carry only the manifest.
fn snapshot(store: &MemoryStore, group: GroupId) -> Option<BuiltSnapshot> {
    let (record, progress) = (store.replicas.get(&group)?, store.progress.get(&group)?);
    let manifest = SnapshotManifest {
        id: SnapshotId(progress.applied.index.get()),
        source: node_id(0),
        configuration: record.configuration.clone(),
        state: progress.state,
        chunks: 1,
        bytes: 1,
        checksum: 1,
        system_chunks: 0,
        is_streamed: false,
        term_ranges: record.term_ranges.clone(),
    };
    Some(BuiltSnapshot { position: progress.applied, manifest })
}
