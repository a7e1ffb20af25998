//! The simulated world: nodes, network, clients and time, driven by one event queue.
//!
//! All randomness comes from the seed. Nothing depends on the wall clock, hash map order or threads. Time is simulated, in nanoseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{ClusterCommand, ClusterState};
use kvcore::group::{GroupSummary, Role};
use kvcore::read_gate::ReadTicket;
use kvcore::{
    Effect, Event, Generation, GroupId, Level, LogIndex, ReplicaId, Reply, ShardId, SyncId, Term,
};
use placement::NodeId;
use xxhash_rust::xxh3::Xxh3;

use super::clients::{Answer, Attempt, Client, Request};
use super::disk::Disk;
use super::fixtures::{Key, found_cluster, given_out, keys, node_id};
use super::followers::{FollowerRead, Step};
use super::invariants::histories::Histories;
use super::invariants::oracle::Oracle;
use super::nemesis::Traps;
use super::network::{Network, Parcel};
use super::node::{Clock, SimNode};
use super::operator::Errand;
use super::profile::{MICROS, MILLIS, SECONDS, Setup};
use super::report::{Counters, Violation, describe};
use super::rng::Rng;
use super::watchers::Watcher;

/// Cache misses per thousand reads, assigned to nodes round-robin. The state of a replica must not depend on its cache.
const CACHE_MISSES: [u64; 3] = [300, 1000, 0];

/// A scheduled event of the simulation.
#[derive(Debug)]
pub(crate) enum Happening {
    /// A shard of a process runs a turn.
    Turn { node: usize, incarnation: u64, shard: ShardId },
    /// A message arrives.
    Arrival(Parcel),
    /// A sync completes.
    Synced { node: usize, incarnation: u64, sync: SyncId, through: u64 },
    /// The driver delivers an event to the core.
    Tell { node: usize, incarnation: u64, event: Event<u64> },
    /// The driver reads log entries for a follower.
    Fetch { node: usize, incarnation: u64, group: GroupId, range: (LogIndex, LogIndex), bytes: u64 },
    /// The next chunk of a snapshot is due.
    Chunk { node: usize, incarnation: u64, group: GroupId, generation: Generation },
    /// The driver reads the wall clock, once a second.
    WallClock { node: usize, incarnation: u64 },
    /// A client starts its next request.
    ClientActs { client: usize },
    /// A request reaches a node.
    RequestArrives { node: usize, attempt: Attempt },
    /// A client retries a request.
    ClientTriesAgain { request: usize },
    /// A client's request times out.
    ClientGivesUp { request: usize },
    /// A response reaches its client.
    ClientHears { attempt: Attempt, answer: Answer },
    /// The next step of a lease read: read the value, then check the lease again.
    GateRead {
        node: usize,
        incarnation: u64,
        attempt: Attempt,
        ticket: ReadTicket,
        read: Option<Read>,
    },
    /// The next step of a follower read, on the follower or its leader.
    FollowerRead { node: usize, incarnation: u64, read: FollowerRead, step: Step },
    /// A watcher polls for new events.
    WatcherAsks { watcher: usize },
    /// A paused process resumes. It handles its backlog in one turn, or with one turn per event.
    Resume { node: usize, incarnation: u64, one_by_one: bool },
    /// A node starts.
    Start { node: usize },
    /// A link is cut.
    Cut { from: usize, to: usize, until: u64 },
    /// A node's power fails.
    PowerFails { node: usize, downtime: u64 },
    /// The nemesis injects a fault.
    Nemesis,
    /// A late duplicate of an operator's command arrives.
    DuplicateCommand(ClusterCommand),
    /// The operator takes its next action.
    Operator,
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub version: kvcore::Version,
    pub value: Bytes,
    /// The expiry time in Unix milliseconds, by the partition's clock. `u64::MAX` if the value does not expire.
    pub ends_ms: u64,
}

/// The result of a read. `None` if the key is absent.
pub type Read = Option<Found>;

/// A request that a core has not replied to yet.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    pub node: usize,
    pub by: Asker,
    pub group: GroupId,
    /// Whether the replica was leading from outside its configuration when the request was submitted.
    pub outside: bool,
}

/// The sender of a request, which receives the reply.
#[derive(Clone, Debug)]
pub(crate) enum Asker {
    Client(Attempt),
    /// A follower that needs a read index.
    Follower(FollowerRead),
    /// A watcher that requests event retention.
    Watcher(usize),
    Operator(Errand),
    /// The nemesis, for a leadership transfer.
    Transfer,
    /// A scripted test. The reply is stored in `World::responses`.
    Script,
}

/// The complete state of a simulation.
pub struct World {
    pub setup: Setup,
    /// The simulated time, in nanoseconds.
    pub now: u64,
    pub nodes: Vec<SimNode>,
    pub network: Network,
    /// The reference for all committed state.
    pub oracle: Oracle,
    pub counters: Counters,
    /// The cluster state at bootstrap.
    pub founding: Arc<ClusterState>,
    /// The keys that clients use.
    pub keys: Vec<Key>,
    /// The replies to scripted requests, by request ID.
    pub answers: BTreeMap<u64, Reply>,
    pub(super) rng: Rng,
    pub(super) clients: Vec<Client>,
    pub(super) requests: Vec<Request>,
    pub(super) watchers: Vec<Watcher>,
    pub(super) asked: BTreeMap<u64, Asked>,
    /// The number of plan races started. `plan_races_won` holds the races in which a plan was accepted.
    pub(super) duels: u64,
    pub(super) duels_won: BTreeSet<u64>,
    /// The replicas that group 0 has allocated, with their nodes.
    pub(super) given_out: BTreeSet<(GroupId, ReplicaId, NodeId)>,
    /// Replicas that were owners in some epoch.
    pub(super) ever_owned: BTreeSet<ReplicaId>,
    pub(super) leaders: BTreeMap<GroupId, ReplicaId>,
    pub(super) terms: BTreeMap<(GroupId, usize, Term), ReplicaId>,
    pub(super) values: u64,
    pub(super) snapshots: u64,
    pub(super) clearing: bool,
    /// Whether all nodes run the newest binary, with no way back.
    pub(super) is_upgraded: bool,
    pub(super) traps: Traps,
    /// Set in runs with copied disks, which have no single history for the oracle to track.
    pub(super) histories: Option<Histories>,
    queue: BTreeMap<(u64, u64), Happening>,
    happenings: u64,
    next_request: u64,
    trace: Xxh3,
}

impl World {
    /// Creates a world whose nodes are about to start, with empty disks.
    #[must_use]
    pub fn new(setup: Setup) -> Self {
        let mut rng = Rng::new(setup.seed);
        let founding = found_cluster(&setup);
        let keys = keys(setup.keys, setup.partition_bits);
        let drift = setup.profile.drift_per_mille;
        let nodes = (0..setup.founders + setup.spares).map(|number| SimNode {
            id: node_id(number, 0),
            disk: Disk::with_cache_misses(CACHE_MISSES[number % 3], setup.seed ^ number as u64),
            clock: Clock {
                offset: 1000 * SECONDS + rng.within(&(0..1000 * SECONDS)),
                rate_per_mille: i64::try_from(rng.within(&(0..2 * drift + 1))).unwrap_or(0)
                    - i64::try_from(drift).unwrap_or(0),
            },
            process: None,
            incarnation: 0,
            backlog: None,
            stalled_until: 0,
            down_until: 0,
            lost: false,
            returns: false,
            wipes: 0,
            wall_error_ms: 0,
        });
        let mut nodes: Vec<SimNode> = nodes.collect();
        if drift > 0 {
            // One node's wall clock may be an hour ahead or behind.
            let hours = i64::try_from(rng.within(&(0..3))).unwrap_or(0) - 1;
            let wrong = rng.index(nodes.len());
            nodes[wrong].wall_error_ms = hours * 3_600_000;
        }
        let is_upgraded = setup.level == Level::NEWEST;
        let mut world = Self {
            now: 0,
            network: Network::default(),
            oracle: Oracle::new(&founding),
            counters: Counters::default(),
            clients: Client::all(setup.profile.clients),
            setup,
            nodes,
            given_out: given_out(&founding).collect(),
            ever_owned: founding.replicas.iter().flatten().map(|it| it.replica).collect(),
            founding,
            keys,
            answers: BTreeMap::new(),
            rng,
            requests: Vec::new(),
            watchers: Vec::new(),
            asked: BTreeMap::new(),
            duels: 0,
            duels_won: BTreeSet::new(),
            leaders: BTreeMap::new(),
            terms: BTreeMap::new(),
            values: 0,
            snapshots: 0,
            clearing: false,
            is_upgraded,
            traps: Traps::default(),
            histories: None,
            queue: BTreeMap::new(),
            happenings: 0,
            next_request: 0,
            trace: Xxh3::new(),
        };
        for node in 0..world.nodes.len() {
            let at = world.rng.within(&(0..50 * MILLIS));
            world.at(at, Happening::Start { node });
        }
        for client in 0..world.clients.len() {
            let at = SECONDS + world.rng.within(&(0..100 * MILLIS));
            world.at(at, Happening::ClientActs { client });
        }
        if world.setup.profile.clients > 0 {
            world.begin_to_watch();
        }
        if !world.setup.profile.deed_every.is_empty() {
            world.at(2 * SECONDS, Happening::Nemesis);
        }
        if !world.setup.profile.order_every.is_empty() {
            world.at(1500 * MILLIS, Happening::Operator);
        }
        world
    }

    /// Schedules an event at an absolute time.
    pub(crate) fn at(&mut self, at: u64, happening: Happening) {
        self.happenings += 1;
        self.queue.insert((at.max(self.now), self.happenings), happening);
    }

    /// Schedules an event after a delay.
    pub(crate) fn after(&mut self, delay: u64, happening: Happening) {
        self.at(self.now + delay, happening);
    }

    /// Executes the next event. Returns false if the queue is empty.
    pub fn step(&mut self) -> Result<bool, Violation> {
        let Some(((at, _), happening)) = self.queue.pop_first() else { return Ok(false) };
        self.now = at;
        self.counters.events += 1;
        self.happens(happening)?;
        Ok(true)
    }

    /// Executes all events that are due within `length`.
    pub fn run_for(&mut self, length: u64) -> Result<(), Violation> {
        let until = self.now + length;
        while self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= until) {
            self.step()?;
        }
        self.now = until;
        Ok(())
    }

    /// Executes events until a condition holds.
    ///
    /// # Errors
    /// If an invariant is violated, or the condition does not hold within the time limit.
    pub fn run_until(
        &mut self,
        what: &str,
        within: u64,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<(), Violation> {
        let until = self.now + within;
        while !holds(self) {
            if self.now >= until {
                let seen = format!("within {} ms: {}", within / MILLIS, self.picture());
                return Err(Violation::new("liveness", format!("{what} did not happen {seen}")));
            }
            self.run_for(MILLIS)?;
        }
        Ok(())
    }

    /// Returns the hash of the trace so far.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.trace.finish()
    }

    pub(super) fn note(&mut self, what: u8, facts: &[u64]) {
        self.trace.write_u8(what);
        self.trace.write_u64(self.now);
        for fact in facts {
            self.trace.write_u64(*fact);
        }
    }

    pub(super) fn happens(&mut self, happening: Happening) -> Result<(), Violation> {
        let Some(happening) = self.unless_stopped(happening) else { return Ok(()) };
        match happening {
            Happening::Turn { node, incarnation, shard } => {
                let due =
                    self.process(node, incarnation).and_then(|it| it.core.thread(shard).turn_at);
                if due.is_some_and(|at| at <= self.now) {
                    self.turn(node, shard)?;
                }
            }
            Happening::Arrival(parcel) => self.arrival(parcel)?,
            Happening::Synced { node, incarnation, sync, through } => {
                if self.process(node, incarnation).is_some() {
                    self.synced(node, sync, through);
                }
            }
            Happening::Tell { node, incarnation, event } => {
                if self.process(node, incarnation).is_some() {
                    self.tell(node, event);
                }
            }
            Happening::Fetch { node, incarnation, group, range: (low, high), bytes } => {
                if self.process(node, incarnation).is_some() {
                    let entries = self.nodes[node].disk.entries(group, low, high, bytes);
                    self.tell(node, Event::EntriesFetched { group, low, entries });
                }
            }
            Happening::Chunk { node, incarnation, group, generation } => {
                if self.process(node, incarnation).is_some() {
                    self.chunk(node, group, generation);
                }
            }
            Happening::WallClock { node, incarnation } => {
                if self.process(node, incarnation).is_some() {
                    self.read_wall_clock(node);
                }
            }
            Happening::ClientActs { client } => self.client_acts(client),
            Happening::RequestArrives { node, attempt } => self.request_arrives(node, attempt),
            Happening::ClientTriesAgain { request } => self.client_tries_again(request),
            Happening::ClientGivesUp { request } => self.client_gives_up(request),
            Happening::ClientHears { attempt, answer } => self.client_hears(attempt, answer)?,
            Happening::GateRead { node, incarnation, attempt, ticket, read } => {
                if self.process(node, incarnation).is_some() {
                    self.gate_read(node, attempt, ticket, read)?;
                }
            }
            Happening::FollowerRead { node, incarnation, read, step } => {
                if self.process(node, incarnation).is_some() {
                    self.follower_read(node, read, step)?;
                }
            }
            Happening::WatcherAsks { watcher } => self.watcher_asks(watcher)?,
            Happening::Resume { node, incarnation, one_by_one } => {
                self.resume(node, incarnation, one_by_one)?;
            }
            Happening::Start { node } => self.start(node)?,
            Happening::Cut { from, to, until } => self.network.cut(from, to, until),
            Happening::PowerFails { node, downtime } => self.power_fails(node, downtime),
            Happening::Nemesis => self.nemesis(),
            Happening::DuplicateCommand(command) => self.duplicate_arrives(command),
            Happening::Operator => self.operator_acts(),
        }
        Ok(())
    }

    /// Appends the event to the backlog if its process is paused. Otherwise returns it.
    fn unless_stopped(&mut self, happening: Happening) -> Option<Happening> {
        let node = match &happening {
            Happening::Turn { node, .. }
            | Happening::Tell { node, .. }
            | Happening::Fetch { node, .. }
            | Happening::Chunk { node, .. }
            | Happening::WallClock { node, .. }
            | Happening::RequestArrives { node, .. }
            | Happening::GateRead { node, .. }
            | Happening::FollowerRead { node, .. } => *node,
            Happening::Synced { node, incarnation, sync, through } => {
                // The kernel completes a sync even while the process is paused.
                if let Some(backlog) = &mut self.nodes[*node].backlog {
                    let (incarnation, sync) = (*incarnation, *sync);
                    let event = Event::Synced { sync };
                    backlog.push_back(Happening::Tell { node: *node, incarnation, event });
                    self.nodes[*node].disk.synced(*through);
                    return None;
                }
                *node
            }
            Happening::Arrival(_)
            | Happening::ClientActs { .. }
            | Happening::ClientTriesAgain { .. }
            | Happening::ClientGivesUp { .. }
            | Happening::ClientHears { .. }
            | Happening::WatcherAsks { .. }
            | Happening::Resume { .. }
            | Happening::Start { .. }
            | Happening::Cut { .. }
            | Happening::PowerFails { .. }
            | Happening::Nemesis
            | Happening::DuplicateCommand(_)
            | Happening::Operator => return Some(happening),
        };
        match &mut self.nodes[node].backlog {
            Some(backlog) => {
                backlog.push_back(happening);
                None
            }
            None => Some(happening),
        }
    }

    /// Submits a request to a core. Returns the request ID, by which the reply is routed to the requester.
    pub(crate) fn ask(
        &mut self,
        node: usize,
        group: GroupId,
        by: Asker,
        event: impl FnOnce(u64) -> Event<u64>,
    ) -> u64 {
        self.next_request += 1;
        let request = self.next_request;
        let outside = self.leads_from_outside(node, group);
        self.asked.insert(request, Asked { node, by, group, outside });
        self.tell(node, event(request));
        request
    }

    /// Returns the node that claims to lead a group in the highest term, among the nodes that are up.
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<usize> {
        let seen = self.nodes.iter().enumerate().filter_map(|(number, node)| {
            let seen = node.process.as_ref()?.seen.get(&group)?;
            (seen.role == Role::Leader).then_some((seen.term, number))
        });
        seen.max().map(|(_, number)| number)
    }

    /// Returns the leader of a group and its summary, unless the leader is paused.
    pub(super) fn leader_of(&self, group: GroupId) -> Option<(usize, GroupSummary)> {
        let leader = self.leader(group)?;
        if !self.nodes[leader].is_running() {
            return None;
        }
        self.summary(leader, group).map(|summary| (leader, summary))
    }

    /// Returns the summary of a node's replica of a group.
    #[must_use]
    pub fn summary(&self, node: usize, group: GroupId) -> Option<GroupSummary> {
        let process = self.nodes[node].process.as_ref()?;
        process.core.summaries().into_iter().find(|it| it.group == group)
    }

    /// Executes a core's effects in order.
    pub(super) fn carry_out_all(
        &mut self,
        node: usize,
        effects: Vec<Effect<u64>>,
    ) -> Result<(), Violation> {
        for effect in effects {
            self.carry_out(node, effect)?;
        }
        Ok(())
    }

    /// Formats the state of all replicas and unfinished plans for a failure message.
    #[must_use]
    pub fn picture(&self) -> String {
        let mut lines = vec![format!("at {} ms", self.now / MILLIS)];
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else {
                lines.push(format!("n{number}: down"));
                continue;
            };
            let stopped = if node.backlog.is_some() { " (stopped)" } else { "" };
            for it in process.core.summaries() {
                lines.push(format!(
                    "n{number}{stopped}: group {} replica {} {:?} term {} log {}..={} commit {} \
                     applied {} voters {:?} outgoing {:?} learners {:?}",
                    it.group,
                    it.replica,
                    it.role,
                    it.term,
                    it.first,
                    it.last,
                    it.commit,
                    it.applied,
                    it.configuration.voters,
                    it.configuration.voters_outgoing,
                    it.configuration.learners,
                ));
            }
        }
        let plans = self.oracle.cluster().map_or(&[][..], |state| &state.plans);
        lines.extend(plans.iter().filter(|plan| !plan.is_over()).map(describe));
        lines.join("\n")
    }
}

/// The delay between an event's delivery and the turn that handles it.
pub(super) const REACTION: std::ops::Range<u64> = 10 * MICROS..300 * MICROS;
