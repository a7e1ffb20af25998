//! A large cluster in one process: many cores, and a network and disks that never fail. It shows what it costs each
//! node to be one of many, and what a change of membership costs all of them. Data is only pretended.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kvcore::cluster::{ClusterCommand, ClusterState, PlanProposal, Registration, SettingsChange};
use kvcore::message::PeerMessage;
use kvcore::partition::{PartitionDigestBuilder, PartitionState};
use kvcore::snapshot::{BuiltSnapshot, SnapshotManifest};
use kvcore::{
    Core, CoreConfig, Effect, Event, Faults, GroupId, Level, Settings, SnapshotId, Time, codec,
};
use migration::{Plan, Step};
use placement::{Change, NodeId};
use protobuf::Message as _;

use crate::simulation::Setup;
use crate::simulation::disk::Disk;
use crate::simulation::fixtures::{found_cluster, node_id, registration};
use crate::simulation::node::EPOCH_MS;
use crate::simulation::operator::spec;

/// What goes by between two looks at every node.
const STEP: Duration = Duration::from_millis(10);
/// Time for the copy of a partition.
const COPY_TIME: Duration = Duration::from_millis(500);

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Nodes that found it, in three zones.
    pub nodes: usize,
    /// Partitions are 2 to this power.
    pub partition_bits: u8,
    /// Bytes that all partitions are said to hold together.
    pub bytes: u64,
    /// The feature level at which it is founded.
    pub level: Level,
}

struct Node {
    core: Core<u64>,
    disk: Disk,
    inbox: Vec<Event<u64>>,
    is_up: bool,
    spent: Duration,
    slowest: Duration,
    messages: u64,
}

/// The cluster.
pub struct Large {
    size: Size,
    nodes: Vec<Node>,
    now: Time,
    later: BTreeMap<(Time, u64), (usize, Event<u64>)>,
    events: u64,
    snapshots: u64,
    setup: Setup,
    elections: u64,
    leaders: BTreeMap<GroupId, usize>,
    bytes: BTreeMap<&'static str, u64>,
    /// Bytes of the last whole view that was sent, and its revision.
    view_bytes: (u64, u64),
}

/// What a while has cost.
#[derive(Debug)]
pub struct Cost {
    /// What happened meanwhile.
    pub name: String,
    /// How long it took in the cluster.
    pub length: Duration,
    /// Messages that a node sent in a second, on average.
    pub messages: u64,
    /// Bytes that a node sent in a second, on average, by kind.
    pub bytes: BTreeMap<&'static str, u64>,
    /// Share of a core that a node took, on average.
    pub load: f64,
    /// Share of a core that the busiest node took.
    pub load_max: f64,
    /// The longest turn of any node.
    pub slowest: Duration,
    /// Leaderships that were won.
    pub elections: u64,
}

impl fmt::Display for Cost {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, length, messages, load, load_max, slowest, elections, .. } = self;
        write!(
            formatter,
            "{name:<28} {:>6.1} s  {messages:>6} messages/s  {:>9.1} KiB/s  load {:>5.2} % (busiest {:>6.2} %)  \
             longest turn {:>6.2} ms  {elections:>5} elections;",
            length.as_secs_f64(),
            self.bytes.values().sum::<u64>() as f64 / 1024.0,
            load * 100.0,
            load_max * 100.0,
            slowest.as_secs_f64() * 1000.0,
        )?;
        for (kind, bytes) in &self.bytes {
            write!(formatter, " {kind} {:.1}", *bytes as f64 / 1024.0)?;
        }
        Ok(())
    }
}

impl Large {
    /// Founds a cluster; one node more runs as a spare.
    #[must_use]
    pub fn found(size: Size) -> Self {
        let Size { nodes: founders, partition_bits, level, .. } = size;
        let setup =
            Setup { founders, spares: 1, zones: 3, partition_bits, level, ..Setup::scripted(1) };
        let founding = found_cluster(&setup);
        let now = Time::from_nanos(1_000_000_000);
        let mut large = Self {
            size,
            nodes: Vec::new(),
            now,
            later: BTreeMap::new(),
            events: 0,
            snapshots: 0,
            setup,
            elections: 0,
            leaders: BTreeMap::new(),
            bytes: BTreeMap::new(),
            view_bytes: (0, 0),
        };
        for number in 0..=founders {
            let config = CoreConfig {
                provenance: kvcore::identity::Provenance::default(),
                node: node_id(number, 0),
                settings: Settings::default(),
                faults: Faults::NONE,
                now,
                unix_ms: EPOCH_MS,
                clock: Arc::default(),
                logger: None,
            };
            let mut disk = Disk::default();
            let core = Core::boot(config, disk.boot(), &mut Vec::new());
            let inbox = vec![Event::AdoptView(Arc::clone(&founding))];
            let (spent, slowest) = (Duration::ZERO, Duration::ZERO);
            large.nodes.push(Node { core, disk, inbox, is_up: true, spent, slowest, messages: 0 });
        }
        large
    }

    fn registration(&self, number: usize) -> Registration {
        registration(number, node_id(number, 0), &self.setup)
    }

    /// One look at every node.
    fn step(&mut self) {
        self.now = self.now + STEP;
        while let Some(first) = self.later.first_entry().filter(|it| it.key().0 <= self.now) {
            let (number, event) = first.remove();
            self.nodes[number].inbox.push(event);
        }
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            if !node.is_up {
                node.inbox.clear();
                continue;
            }
            if node.inbox.is_empty() && node.core.next_wake() > self.now {
                continue;
            }
            let mut effects = Vec::new();
            let began = Instant::now();
            let made = node.core.turn(self.now, &mut node.inbox, &mut node.disk, &mut effects);
            made.expect("memory does not fail");
            let took = began.elapsed();
            node.spent += took;
            node.slowest = node.slowest.max(took);
            for effect in effects {
                self.carry_out(number, effect);
            }
        }
    }

    fn after(&mut self, wait: Duration, number: usize, event: Event<u64>) {
        self.events += 1;
        self.later.insert((self.now + wait, self.events), (number, event));
    }

    fn carry_out(&mut self, number: usize, effect: Effect<u64>) {
        match effect {
            Effect::Send { to, message } => {
                let (kind, bytes) = self.measure(&message);
                *self.bytes.entry(kind).or_default() += bytes;
                self.nodes[number].messages += 1;
                let from = node_id(number, 0);
                let to = usize::try_from(to.as_u128() - 1).expect("a small number");
                self.after(Duration::ZERO, to, Event::Peer { from, messages: vec![message] });
            }
            Effect::Sync { sync } => {
                let written = self.nodes[number].disk.written();
                self.nodes[number].disk.synced(written);
                self.after(Duration::ZERO, number, Event::Synced { sync });
            }
            Effect::FetchEntries { group, low, high, bytes_max } => {
                let entries = self.nodes[number].disk.entries(group, low, high, bytes_max);
                self.after(Duration::ZERO, number, Event::EntriesFetched { group, low, entries });
            }
            Effect::BuildSnapshot { group } => {
                let snapshot = self.pretend_snapshot(number, group);
                self.after(STEP, number, Event::SnapshotBuilt { group, snapshot });
            }
            Effect::ReceiveSnapshot { group, generation, .. } => {
                let event = Event::SnapshotReceived { group, generation, outcome: Ok(()) };
                self.after(COPY_TIME, number, event);
            }
            Effect::FindExpired { group, .. } => {
                let event = Event::ExpiredFound { group, due: Vec::new(), next_ms: u64::MAX };
                self.after(STEP, number, event);
            }
            Effect::ComputeDigest { group, index, state, .. } => {
                let digest = Some(self.pretend_digest(group, &state));
                self.after(STEP, number, Event::DigestComputed { group, index, digest });
            }
            Effect::LeaderChanged { group, here: true, .. } => {
                self.elections += 1;
                self.leaders.insert(group, number);
            }
            effect @ (Effect::SetAside { .. } | Effect::RecoveryIgnored(_) | Effect::Fenced(_)) => {
                panic!("n{number}: {effect:?}")
            }
            Effect::Alarm(alarm) => panic!("n{number}: {alarm}"),
            Effect::MessageRefused { why, .. } => panic!("n{number}: {why}"),
            Effect::Prefetch(_) => unreachable!("all rows of these disks are in memory"),
            Effect::Reply { .. }
            | Effect::LoadChanged(_)
            | Effect::Warm { .. }
            | Effect::ShardMessage { .. }
            | Effect::LeaderChanged { .. }
            | Effect::DropSnapshot { .. }
            | Effect::SweepGeneration { .. }
            | Effect::ReplicaCreated { .. }
            | Effect::ReplicaRemoved { .. }
            | Effect::Applied { .. }
            | Effect::DataReplaced { .. }
            | Effect::DifferenceOver { .. }
            | Effect::ViewChanged(_) => {}
        }
    }

    fn pretend_snapshot(&mut self, number: usize, group: GroupId) -> Option<BuiltSnapshot> {
        self.snapshots += 1;
        let table = self.nodes[number].disk.visible().replicas.get(&group)?;
        let manifest = SnapshotManifest {
            system_chunks: 0,
            tenures: table.record.tenures.clone(),
            id: SnapshotId(self.snapshots),
            source: node_id(number, 0),
            configuration: table.record.configuration.clone(),
            state: table.progress.state,
            chunks: 1,
            bytes: self.size.bytes >> self.size.partition_bits,
            checksum: 0,
            is_streamed: false,
        };
        Some(BuiltSnapshot { position: table.progress.applied, manifest })
    }

    fn pretend_digest(
        &self,
        group: GroupId,
        state: &PartitionState,
    ) -> kvcore::partition::PartitionDigest {
        let partition = group.partition().expect("group 0 has no digest");
        let bits = placement::PartitionBits::new(self.size.partition_bits).expect("few partitions");
        PartitionDigestBuilder::new(partition, bits).finish(state)
    }

    /// The kind of a message and its bytes.
    fn measure(&mut self, message: &PeerMessage) -> (&'static str, u64) {
        let of = |value: Vec<u8>| value.len() as u64;
        match message {
            PeerMessage::Raft { message, .. } => ("raft", u64::from(message.compute_size()) + 9),
            PeerMessage::GroupHeartbeats { sent: _, heartbeats: groups }
            | PeerMessage::GroupHeartbeatAnswers { sent: _, answers: groups } => {
                ("group heartbeats", of(codec::encode(groups)) + 8)
            }
            PeerMessage::SleepHeartbeat(beat) => ("group heartbeats", of(codec::encode(beat))),
            PeerMessage::SleepResponse(response) => {
                ("group heartbeats", of(codec::encode(response)))
            }
            PeerMessage::Heartbeat(heartbeat) => ("heartbeats", of(codec::encode(heartbeat))),
            PeerMessage::View(state) => {
                if self.view_bytes.0 != state.revision.get() {
                    self.view_bytes = (state.revision.get(), of(codec::encode(&**state)));
                }
                ("views", self.view_bytes.1)
            }
            PeerMessage::ViewChanges { changes, .. } => ("changes", of(codec::encode(changes)) + 8),
            PeerMessage::Report(reports) => ("reports", of(codec::encode(reports))),
            PeerMessage::Digest { digest, .. } => ("digests", of(codec::encode(digest))),
            PeerMessage::Outline { outline, .. } => ("outlines", of(codec::encode(outline)) + 20),
            PeerMessage::ViewRequest { .. }
            | PeerMessage::OutlineRequest { .. }
            | PeerMessage::SnapshotFailed { .. }
            | PeerMessage::SnapshotTaking { .. }
            | PeerMessage::Destroy { .. }
            | PeerMessage::Destroyed { .. }
            | PeerMessage::InstallationRequest { .. }
            | PeerMessage::Installation { .. }
            | PeerMessage::Orphan { .. } => ("others", 32),
        }
    }

    /// What group 0's leader knows.
    ///
    /// # Errors
    /// When it has none.
    pub fn state(&self) -> anyhow::Result<Arc<ClusterState>> {
        let leader = self.leaders.get(&GroupId::CLUSTER).context("group 0 has no leader")?;
        self.nodes[*leader].core.view().cloned().context("there is no cluster")
    }

    /// Lets time go by until something holds, and tells what that has cost.
    ///
    /// # Errors
    /// When it does not come to hold in time.
    pub fn measure_until(
        &mut self,
        name: &str,
        within: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> anyhow::Result<Cost> {
        for node in &mut self.nodes {
            (node.spent, node.slowest, node.messages) = (Duration::ZERO, Duration::ZERO, 0);
        }
        self.bytes.clear();
        self.elections = 0;
        let began = self.now;
        while !holds(self) {
            if self.now.since(began) >= within {
                bail!("{name}: not within {within:?}");
            }
            self.step();
        }
        let length = self.now.since(began);
        let seconds = length.as_secs_f64();
        let up = self.nodes.iter().filter(|node| node.is_up).count() as f64;
        let rate = |count: u64| (count as f64 / seconds / up) as u64;
        let loads = self.nodes.iter().map(|node| node.spent.as_secs_f64() / seconds);
        Ok(Cost {
            name: name.to_owned(),
            length,
            messages: rate(self.nodes.iter().map(|node| node.messages).sum()),
            bytes: self.bytes.iter().map(|(kind, bytes)| (*kind, rate(*bytes))).collect(),
            load: loads.clone().sum::<f64>() / up,
            load_max: loads.fold(0.0, f64::max),
            slowest: self.nodes.iter().map(|node| node.slowest).max().unwrap_or_default(),
            elections: self.elections,
        })
    }

    /// Lets a while go by.
    ///
    /// # Errors
    /// Never.
    pub fn measure_for(&mut self, name: &str, length: Duration) -> anyhow::Result<Cost> {
        let end = self.now + length;
        self.measure_until(name, length * 2, |large| large.now >= end)
    }

    /// Whether every group has a leader on a node that runs.
    #[must_use]
    pub fn is_led(&self) -> bool {
        self.leaders.len() == (1 << self.size.partition_bits) + 1
            && self.leaders.values().all(|leader| self.nodes[*leader].is_up)
    }

    fn order(&mut self, command: ClusterCommand) -> anyhow::Result<()> {
        let leader = *self.leaders.get(&GroupId::CLUSTER).context("group 0 has no leader")?;
        self.events += 1;
        let reply = self.events;
        self.nodes[leader].inbox.push(Event::Cluster { command, reply });
        Ok(())
    }

    /// Stops some nodes, or starts them again as they were.
    pub fn set_up(&mut self, numbers: impl IntoIterator<Item = usize>, is_up: bool) {
        for number in numbers {
            self.nodes[number].is_up = is_up;
        }
    }

    /// Enters the spare into the directory.
    ///
    /// # Errors
    /// When group 0 has no leader.
    pub fn register_spare(&mut self) -> anyhow::Result<()> {
        let registration = self.registration(self.size.nodes);
        self.order(ClusterCommand::Register(registration))
    }

    /// Carries out a plan until its new owners serve, then until nothing of it is left to do.
    ///
    /// # Errors
    /// When the plan is refused, or does not end.
    pub fn plan(&mut self, name: &str, change: &Change) -> anyhow::Result<(Duration, [Cost; 2])> {
        let state = self.state()?;
        let began = Instant::now();
        let plan =
            placement::plan(&state.ring, std::slice::from_ref(change), &state.settings.rules())?;
        let computed = began.elapsed();
        let at_ms = EPOCH_MS + self.now.since(Time::ZERO).as_millis() as u64;
        self.order(ClusterCommand::Configure(SettingsChange {
            copy_bytes_per_second: Some(u64::MAX),
            ..SettingsChange::default()
        }))?;
        self.order(ClusterCommand::StageAll(vec![change.clone()]))?;
        self.order(ClusterCommand::Apply(Box::new(PlanProposal::of(&plan, at_ms))))?;
        let id = state.next_plan;
        let newest = |large: &Self| large.state().ok()?.plan(id).cloned();
        let serves = |plan: &Plan| {
            let step = |it: &migration::Move| it.stage.step();
            plan.moves.iter().all(|it| it.is_over() || step(it) >= Some(Step::Serving))
        };
        let within = Duration::from_secs(600);
        let moving = self.measure_until(&format!("{name}, until it serves"), within, |large| {
            newest(large).is_some_and(|plan| !plan.is_moving() && serves(&plan))
        })?;
        self.order(ClusterCommand::EndGrace { plan: id })?;
        let ending =
            self.measure_until(&format!("{name}, until it has ended"), within, |large| {
                newest(large).is_some_and(|plan| plan.is_over())
            })?;
        Ok((computed, [moving, ending]))
    }

    /// The spare joins.
    ///
    /// # Errors
    /// When the directory does not have it.
    pub fn join_spare(&self) -> anyhow::Result<Change> {
        let spare = node_id(self.size.nodes, 0);
        let state = self.state()?;
        ensure!(state.nodes.contains_key(&spare), "the spare is not registered");
        Ok(Change::Join(spec(&state, spare)))
    }

    /// The identity of a node.
    #[must_use]
    pub fn id(number: usize) -> NodeId {
        node_id(number, 0)
    }
}
