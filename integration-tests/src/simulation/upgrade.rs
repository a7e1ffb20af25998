//! The rolling upgrade from the last release, the way back, and the finish.
//!
//! Every node runs today's core. A node that stands for the last release differs in two ways: it does
//! not confirm the newest level, and it could not decode it. Until the upgrade is finished, any node may
//! go back, so no message and no disk may exceed the floor.

use std::collections::BTreeSet;

use kvcore::cluster::{ClusterCommand, ClusterState};
use kvcore::message::PeerMessage;
use kvcore::{Level, codec};
use placement::NodeId;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message};
use serde::Serialize;

use super::disk::Tables;
use super::old_disks;
use super::profile::{MILLIS, PROFILES, Setup};
use super::report::Violation;
use super::rng::Rng;
use super::world::{SimEvent, World};

const STEP_INTERVAL: std::ops::Range<u64> = 200 * MILLIS..1500 * MILLIS;
const RESTART_TIME: std::ops::Range<u64> = MILLIS..200 * MILLIS;

/// Returns the replicated level at which a seed's cluster starts. Half of a profile's runs are at the
/// newest level, a quarter at the floor, and a quarter start from [`old_disks`].
pub(super) fn initial_level(seed: u64) -> Level {
    match seed / PROFILES % 4 {
        1 => Level::FLOOR,
        3 => old_disks::draw_level(seed),
        _ => Level::NEWEST,
    }
}

/// The progress of a run's upgrade.
#[derive(Debug)]
pub struct Upgrade {
    /// Upgrades have their own random numbers, so that runs at the newest level draw none.
    rng: Rng,
    /// The machines that have the last release's binary.
    pub old_binaries: BTreeSet<usize>,
    /// Whether the operator has tried to finish, after which no node goes back.
    is_finishing: bool,
    /// Whether group 0 has committed the newest level.
    pub is_finished: bool,
}

impl Upgrade {
    /// Scripted tests choose their own binaries. Only today's binary opens disks below the floor.
    #[must_use]
    pub fn new(setup: &Setup) -> Self {
        let is_mixed = setup.level == Level::FLOOR && !setup.profile.fault_interval.is_empty();
        let mut rng = Rng::new(setup.seed ^ (0x0b9d << 40));
        let machines = 0..setup.initial_nodes + setup.spares;
        let old_binaries = machines.filter(|_| is_mixed && rng.chance(700)).collect();
        Self { rng, old_binaries, is_finishing: false, is_finished: setup.level == Level::NEWEST }
    }
}

impl World {
    /// Upgrades a node, takes a node back, or tries to finish, sometimes too early.
    pub(super) fn upgrade_step(&mut self) {
        let upgrade = &mut self.upgrade;
        if self.is_healing || upgrade.is_finished {
            return;
        }
        let wait = upgrade.rng.within(&STEP_INTERVAL);
        let any = upgrade.rng.index(self.nodes.len());

        let goes_back = !upgrade.is_finishing && upgrade.rng.chance(300);
        let finishes_early = upgrade.rng.chance(100);
        match upgrade.old_binaries.first().copied() {
            _ if goes_back => self.restart_with_binary(any, Level::FLOOR),
            Some(old) if !finishes_early => self.restart_with_binary(old, Level::NEWEST),
            Some(_) | None => {
                if let Some((leader, view)) = self.group0_leader() {
                    self.finish_upgrade(leader, &view);
                }
            }
        }
        self.after(wait, SimEvent::Upgrade);
    }

    /// Restarts a node with the binary that supports levels up to `level`.
    pub fn restart_with_binary(&mut self, number: usize, level: Level) {
        let old_binaries = &mut self.upgrade.old_binaries;
        if level == Level::NEWEST {
            self.counters.nodes_upgraded += u64::from(old_binaries.remove(&number));
        } else {
            self.counters.nodes_downgraded += u64::from(old_binaries.insert(number));
        }

        let downtime = self.upgrade.rng.within(&RESTART_TIME);
        self.kill(number, downtime);
    }

    /// Asks group 0 for the newest level, on behalf of the nodes that support it.
    pub(super) fn finish_upgrade(&mut self, leader: usize, view: &ClusterState) {
        if view.level == Level::NEWEST {
            return;
        }
        self.upgrade.is_finishing = true;

        let nodes = view.nodes.keys().copied();
        let supported_by: BTreeSet<_> = nodes.filter(|node| !self.has_old_binary(*node)).collect();
        self.counters.early_finishes += u64::from(supported_by.len() < view.nodes.len());
        self.send_command(leader, ClusterCommand::RaiseLevel { to: Level::NEWEST, supported_by });
    }

    fn has_old_binary(&self, node: NodeId) -> bool {
        self.number_of(node).is_some_and(|number| self.upgrade.old_binaries.contains(&number))
    }

    /// Checks that a committed state has the newest level only if every registered node supports it.
    pub(super) fn audit_level(&mut self, state: &ClusterState) -> Result<(), Violation> {
        if self.upgrade.is_finished || state.level < Level::NEWEST {
            return Ok(());
        }

        let old = state.nodes.keys().find(|node| self.has_old_binary(**node));
        if old.is_some() || !self.upgrade.is_finishing {
            let details = format!("the level rises without a finish, or without {old:?}");
            return Err(Violation::new("levels", details));
        }

        // The other machines get the new binary before they register.
        self.upgrade.old_binaries.clear();
        self.upgrade.is_finished = true;
        self.counters.upgrades_finished += 1;
        Ok(())
    }

    /// Checks that no message exceeds the floor before the upgrade is finished.
    pub(super) fn check_message_level(
        &self,
        from: usize,
        message: &PeerMessage,
    ) -> Result<(), Violation> {
        if self.upgrade.is_finished || level_of(message) <= Level::FLOOR.get() {
            return Ok(());
        }
        let details = format!("n{from} sends what an older program cannot read: {message:?}");
        Err(Violation::new("levels", details))
    }

    /// Checks that the last release could open a starting node's disk, until the upgrade is finished.
    pub(super) fn check_disk_level(&self, number: usize) -> Result<(), Violation> {
        let tables = self.nodes[number].disk.visible();
        if self.upgrade.is_finished || level_of_tables(tables) <= Level::FLOOR.get() {
            return Ok(());
        }
        let details = format!("n{number} stores what an older program cannot read: {tables:?}");
        Err(Violation::new("levels", details))
    }
}

/// Returns the highest level of a disk's metadata and logs.
fn level_of_tables(tables: &Tables) -> u8 {
    let replicas = tables.replicas.values().map(|it| of(&it.record).max(of(&it.progress)));
    let states = tables.cluster.iter().chain(&tables.view).map(|state| of(state.as_ref()));
    let entries = tables.log.values().map(level_of_entry);
    replicas.chain(states).chain(entries).max().unwrap_or(0)
}

/// Returns the level of a value's encoding.
fn of<T: Serialize>(value: &T) -> u8 {
    first_byte(&codec::encode(value))
}

/// Returns the highest level of any value in a message.
fn level_of(message: &PeerMessage) -> u8 {
    match message {
        PeerMessage::Raft { group: _, message } => level_of_raft(message),
        PeerMessage::Heartbeat(heartbeat) => of(heartbeat),
        PeerMessage::View(state) => of(state.as_ref()),
        PeerMessage::ViewRequest { known } => of(known),
        PeerMessage::ViewChanges { .. }
        | PeerMessage::GroupHeartbeats { .. }
        | PeerMessage::GroupHeartbeatResponses { .. }
        | PeerMessage::LogSummaryRequest { .. }
        | PeerMessage::LogSummary { .. }
        | PeerMessage::DigestQuery { .. }
        | PeerMessage::DigestGone { .. }
        | PeerMessage::ComparisonRequest { .. }
        | PeerMessage::InstallationRequest { .. }
        | PeerMessage::Installation { .. } => Level::FLOOR.get(),
        PeerMessage::SleepHeartbeat(beat) => of(beat),
        PeerMessage::SleepResponse(response) => of(response),
        PeerMessage::SnapshotFailed { group, replica, reason } => of(&(group, replica, reason)),
        PeerMessage::ReceivingSnapshot { group, replica, progress } => {
            of(&(group, replica, progress))
        }
        PeerMessage::Report(reports) => of(reports),
        PeerMessage::Digest { group, replica, index, digest, origin } => {
            of(&(group, replica, index, digest, origin))
        }
        PeerMessage::ReplicaQuery { query, .. } => of(query),
        PeerMessage::ReplicaState { state, .. } => of(state),
        PeerMessage::Destroy { group, replica, index } => of(&(group, replica, index)),
        PeerMessage::Destroyed { group, replica } | PeerMessage::Orphan { group, replica } => {
            of(&(group, replica))
        }
    }
}

fn level_of_raft(message: &Message) -> u8 {
    let entries = message.get_entries().iter().map(level_of_entry).max().unwrap_or(0);
    entries.max(first_byte(&message.get_snapshot().data))
}

fn level_of_entry(entry: &Entry) -> u8 {
    match entry.get_entry_type() {
        EntryType::EntryNormal => first_byte(&entry.data),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            let mut change = ConfChangeV2::default();
            change.merge_from_bytes(&entry.data).expect("raft-rs wrote it");
            first_byte(&change.context)
        }
    }
}

/// Returns the level of an encoded value, which is its first byte.
fn first_byte(value: &[u8]) -> u8 {
    value.first().copied().unwrap_or(0)
}
