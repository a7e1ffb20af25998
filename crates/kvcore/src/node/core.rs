//! `Core` and its turn: handle events, drive the affected groups, write one batch, and return
//! effects.
//!
//! The core is a state machine that its caller, the driver, runs. Each core has one shard, which is
//! a subset of the node's partitions. The first core also has the control, which runs group 0 (the
//! membership service). The shard and the control each keep their replicas in a `Host`. The view is
//! the node's copy of the cluster state.

use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;

use super::control::Control;
use super::disk::DiskMonitor;
use super::election_timeout::ElectionTimeout;
use super::follow_up::FollowUp;
use super::gauges::Gauges;
use super::host::{Host, Scope};
use super::parts::{ControlLink, Parts};
use super::remote::{RemoteControl, RemoteShards, ends_pause};
use super::shard::Shard;
use super::shard::waves::Waves;
use super::ticker::Ticker;
use crate::clocks::{Clocks, ClusterClock};
use crate::cluster::{ClusterState, RecentChanges};
use crate::event::{Effect, Event};
use crate::faults::Faults;
use crate::flow::Flow;
use crate::group::{
    BootContext, CompletedSyncs, GroupSummary, Heartbeats, HeartbeatsDue, LearnerBatches, Replica,
    TransferState, Turn,
};
use crate::identity::{IdentityState, Incarnation};
use crate::ids::{GroupId, ReplicaId};
use crate::report::NodeStats;
use crate::settings::{ELECTION_TIMEOUT, Settings};
use crate::shards::{ShardId, Shards};
use crate::storage::{Boot, Store, StoreError, WriteBatch};
use crate::time::Time;

/// How many times a group may be driven in one turn. Remaining work is left to the next turn.
const DRIVE_ROUNDS_MAX: usize = 4;
/// The typical number of write operations per event or peer message, used to size the batch.
const OPS_PER_EVENT: usize = 2;
/// Applied entries may be cached in up to `log_memory_bytes` divided by this.
const LOG_CACHE_DIVISOR: u64 = 4;

/// The configuration that a core starts with.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    pub node: NodeId,
    /// The incarnations of this node and its peers, and the operator's decisions.
    pub identity: IdentityState,
    pub settings: Settings,
    /// Injected faults; [`Faults::NONE`] outside tests.
    pub faults: Faults,
    /// The start time, on the monotonic clock.
    pub now: Time,
    /// The start time, on the wall clock.
    pub unix_ms: u64,
    /// Where the core publishes the cluster time.
    pub clock: Arc<ClusterClock>,
    /// The logger for raft-rs, whose records carry the partition as a value. `None` discards them.
    pub logger: Option<slog::Logger>,
}

/// The core of a node, or of one of its shards. `R` is the driver's reply handle.
pub struct Core<R> {
    parts: Parts<R>,
    settings: Settings,
    faults: Faults,
    incarnation: Incarnation,
    last_turn: Time,
    ticker: Ticker,
    election_timeout: ElectionTimeout,
    /// This and the following fields, except `busy_turns`, are lent to each `Turn`. The control's
    /// and the shard's replicas share them.
    clocks: Clocks,
    flow: Flow,
    completed_syncs: CompletedSyncs,
    learner_batches: LearnerBatches,
    view_changes: RecentChanges,
    entries_to_warm: u32,
    busy_turns: u64,
}

impl<R> Core<R> {
    /// Starts the core of a single-shard node from the state on disk. The effects report the loaded
    /// replicas and view to the driver.
    pub fn boot(config: CoreConfig, boot: Boot, effects: &mut Vec<Effect<R>>) -> Self {
        Self::boot_shards(&config, Shards::ONE, boot, effects).remove(0)
    }

    /// Starts one core per shard. The cores run their turns independently, on the events that
    /// [`Shards::route`] assigns to them. They share one store and its write-ahead log.
    pub fn boot_shards(
        config: &CoreConfig,
        shards: Shards,
        mut boot: Boot,
        effects: &mut Vec<Effect<R>>,
    ) -> Vec<Self> {
        let clocks = Clocks::new(config.unix_ms, boot.logged_times(), boot.time, config.now);
        config.clock.publish(&clocks, config.now);

        let start = |(shard, gauges)| {
            let shard = (shard, shards, gauges);
            Self::boot_shard(config.clone(), shard, clocks.clone(), &mut boot, effects)
        };
        let cores = Gauges::of_all(shards).map(start).collect();
        effects.extend(boot.view.map(Effect::ViewChanged));
        cores
    }

    fn boot_shard(
        config: CoreConfig,
        (shard, shards, gauges): (ShardId, Shards, Gauges),
        clocks: Clocks,
        boot: &mut Boot,
        effects: &mut Vec<Effect<R>>,
    ) -> Self {
        let CoreConfig { node, identity, mut settings, faults, now, clock, logger, .. } = config;

        settings.election_timeout = boot.election_timeout.unwrap_or(ELECTION_TIMEOUT);
        settings.turn_bytes_max = shards.share(settings.turn_bytes_max);
        settings.prefetch_bytes_max = shards.share(settings.prefetch_bytes_max);
        settings.log_memory_bytes /= shards.get() as u64;
        settings.catch_up_bytes_max /= shards.get() as u64;

        // Keep the marker string in the binary, so that a build with faults can be detected.
        #[cfg(feature = "faults")]
        std::hint::black_box(crate::faults::MARK);

        let logger = logger.unwrap_or_else(|| slog::Logger::root(slog::Discard, slog::o!()));
        let boot_context = BootContext { now, settings: &settings, logger: &logger };
        let decisions = identity.decisions.clone();
        let mut host = |shard| {
            let owner = (node, Scope { shard, shards }, decisions.clone());
            Host::boot(owner, boot, (&boot_context, faults), effects)
        };

        let incarnation = identity.incarnation;
        let link = match shard {
            0 => ControlLink::Local(
                Box::new(Control::new(host(None), identity, clock, now)),
                RemoteShards::new(shards),
            ),
            _ => ControlLink::Remote(RemoteControl::new(identity.admitted)),
        };

        let disk = DiskMonitor::new(shard, shards, gauges.clone());
        let shard = Shard::new(host(Some(shard)), gauges.clone());
        Self {
            parts: Parts {
                link,
                shard,
                disk,
                gauges,
                follow_up: FollowUp::default(),
                group0_response: None,
            },
            incarnation,
            ticker: Ticker::new(now + settings.tick),
            election_timeout: ElectionTimeout::new(settings.election_timeout),
            settings,
            faults,
            last_turn: now,
            clocks,
            flow: Flow::default(),
            completed_syncs: CompletedSyncs::default(),
            learner_batches: LearnerBatches::default(),
            view_changes: RecentChanges::default(),
            entries_to_warm: 0,
            busy_turns: 0,
        }
    }

    /// Returns when [`Core::turn`] must be called next, even if no event arrives.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        if self.parts.shard.is_paused() {
            return self.last_turn + self.settings.tick;
        }
        if self.parts.hosts().any(Host::is_dirty) {
            return self.last_turn;
        }
        let next = self.ticker.next.min(self.parts.shard.host.lock_deadline());
        let next = next.min(self.parts.follow_up.due_at()).min(self.parts.shard.waves.deadline());
        if self.parts.hosts().any(Host::is_transferring_leadership) {
            // A leadership transfer can time out in less than a tick.
            return next.min(self.last_turn + self.settings.leader_transfer_timeout_min);
        }
        next
    }

    /// Returns until when the writes that [may wait](super::may_wait_for_wave) need no turn. The driver
    /// can keep them until then, or until another event arrives.
    #[must_use]
    pub fn holds_writes_until(&self) -> Time {
        self.parts.shard.waves.holds_until()
    }

    /// Returns a summary of each replica in this core.
    #[must_use]
    pub fn summaries(&self) -> Vec<GroupSummary> {
        let now_ms = self.clocks.is_settled().then(|| self.clocks.wall_ms(self.last_turn));
        self.replicas().map(|replica| replica.summary(now_ms)).collect()
    }

    /// Returns the number of turns that have driven a group. While it is unchanged, only timers
    /// change the summaries.
    #[must_use]
    pub fn busy_turns(&self) -> u64 {
        self.busy_turns
    }

    /// Returns the bytes of this shard's log entries in memory, as of the last tick.
    #[must_use]
    pub fn log_memory_bytes(&self) -> u64 {
        self.parts.hosts().map(|host| host.log_usage.memory_bytes).sum()
    }

    /// Returns the bytes of log that this shard retains on disk for lagging replicas, as of the
    /// last tick.
    #[must_use]
    pub fn retained_log_bytes(&self) -> u64 {
        self.parts.shard.host.log_usage.retained.bytes
    }

    /// Returns the number of replicas that are awake, including group 0's.
    #[must_use]
    pub fn awake_replicas(&self) -> usize {
        self.parts.hosts().map(|host| host.replicas.awake().count()).sum()
    }

    /// Returns the state of the snapshot transfer to a replica. `None` if the replica needs no
    /// snapshot, or if this core does not lead its group.
    #[must_use]
    pub fn transfer_to(&self, group: GroupId, replica: ReplicaId) -> Option<TransferState> {
        let leader = self.parts.hosts().find_map(|host| host.replicas.get(group))?;
        leader.transfers.state_for(&leader.raft, replica)
    }

    /// Returns the running and failed snapshot transfers of all groups that this core leads.
    #[must_use]
    pub fn transfers(&self) -> Vec<(GroupId, ReplicaId, TransferState)> {
        let of = |replica: &Replica<R>| {
            let group = replica.raft.group;
            replica
                .transfers
                .all(&replica.raft)
                .into_iter()
                .map(move |(to, state)| (group, to, state))
        };
        self.replicas().flat_map(of).collect()
    }

    /// Returns this node's measurements of its disk, links and clock. Only this shard's replicas
    /// are counted.
    #[must_use]
    pub fn node_stats(&self, now: Time) -> NodeStats {
        let host = &self.parts.shard.host;
        let down = self.view().map(|view| view.down_or_evicted()).unwrap_or_default();
        // A replica that waits for its first snapshot does not know yet that it is a learner.
        let is_owner = |it: &&Replica<R>| {
            self.view().is_some_and(|view| {
                view.members(it.raft.group).iter().any(|owner| owner.replica == it.raft.id)
            })
        };
        NodeStats {
            typical_sync: self.parts.disk.typical_sync(now),
            slowest_link: self.clocks.slowest_link(now),
            round_trips: self.clocks.round_trips(now).collect(),
            clock_step: self.clocks.last_step(now),
            down_but_reachable: down
                .into_iter()
                .filter(|node| host.peers.is_healthy(*node, now))
                .collect(),
            catching_up: self
                .replicas()
                .filter(is_owner)
                .map(|it| u32::from(it.is_catching_up()))
                .sum(),
        }
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<ClusterState>> {
        self.parts.shard.host.view.as_ref()
    }

    /// Returns the cluster time, in unix milliseconds.
    #[cfg(test)]
    pub(super) fn cluster_ms(&self, now: Time) -> u64 {
        self.clocks.wall_ms(now)
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica<R>> {
        self.parts.hosts().flat_map(|host| host.replicas.iter())
    }

    /// Runs one turn: handles the events, drives the groups that they touched, writes one batch,
    /// and appends the effects that the driver must execute in order.
    ///
    /// The batch becomes durable only through an `Effect::Sync`. Messages that depend on the batch
    /// are held until that sync completes.
    ///
    /// A paused shard leaves `events` unconsumed. The driver must pass them again, ahead of any new
    /// events, in the next turn.
    ///
    /// # Errors
    ///
    /// Fails if the store fails or has lost log entries. The node must then stop.
    pub fn turn<S: Store>(
        &mut self,
        now: Time,
        events: &mut Vec<Event<R>>,
        store: &mut S,
        effects: &mut Vec<Effect<R>>,
    ) -> Result<(), StoreError> {
        let elapsed = now.since(std::mem::replace(&mut self.last_turn, now));
        if self.parts.shard.is_paused() && !self.parts.is_fenced() {
            if !events.iter().any(ends_pause) {
                return Ok(());
            }
            // Handle the control's decision before the events that waited for it.
            events.sort_by_key(|event| !matches!(event, Event::Fence | Event::ShardMessage { .. }));
        }
        if self.parts.is_fenced() {
            events.clear();
        } else {
            self.run_turn((now, elapsed), events, store, effects)?;
        }
        if self.parts.is_fenced() {
            self.parts.hosts_mut().for_each(Host::stop_serving);
            self.parts.follow_up = FollowUp::default();
            self.parts.shard.waves = Waves::default();
            self.ticker.next = now + self.settings.tick;
        }
        Ok(())
    }

    fn run_turn<S: Store>(
        &mut self,
        (now, elapsed): (Time, Duration),
        events: &mut Vec<Event<R>>,
        store: &mut S,
        effects: &mut Vec<Effect<R>>,
    ) -> Result<(), StoreError> {
        let Self { parts, settings, .. } = self;
        let lateness = now.since(self.ticker.next);
        parts.disk.note_late_turn(lateness.min(elapsed), now);

        let mut batch = WriteBatch { ops: Vec::with_capacity(expected_ops(events)) };
        let replicas: usize = parts.hosts().map(|host| host.replicas.count()).sum();
        let mut turn = Turn {
            now,
            settings,
            faults: self.faults,
            batch: &mut batch,
            record_bytes: 0,
            applied_work: 0,
            prefetch_bytes: settings.prefetch_bytes_max / replicas.max(1),
            log_cache_bytes: (settings.log_memory_bytes
                / LOG_CACHE_DIVISOR
                / replicas.max(1) as u64)
                .min(settings.log_cache_bytes as u64),
            effects,
            learner_batches: &mut self.learner_batches,
            heartbeats: Heartbeats::default(),
            sync: parts.disk.next_sync(),
            sync_needed: false,
            completed_syncs: &mut self.completed_syncs,
            level: parts.shard.host.level(),
            incarnation: self.incarnation,
            clocks: &mut self.clocks,
            view: parts.shard.host.view.clone(),
            free_space: parts.shard.host.peers.free_space.clone(),
            flow: &mut self.flow,
            entries_to_warm: &mut self.entries_to_warm,
            view_changes: &mut self.view_changes,
            after_sync: Vec::new(),
            is_disk_hung: parts.disk.oldest_sync_wait(now)
                >= settings.scaled(settings.disk_stall) * 2,
            is_disk_stalled: false,
            is_disk_slow: false,
            heartbeats_due: HeartbeatsDue::None,
        };

        // 1. Handle the events.
        for event in events.drain(..) {
            if !parts.is_fenced() {
                parts.handle(event, &mut turn);
            }
        }
        if !parts.is_fenced() {
            parts.shard.waves.start_if_due(&mut parts.shard.host, &mut turn);
            parts.shard.host.end_lock_waits(&mut turn);
            if let Some(tick) = self.ticker.tick(now, settings) {
                let missed = lateness.as_nanos() / settings.tick.as_nanos();
                let burst = if self.faults.tick_bursts() { missed } else { 0 };
                turn.heartbeats_due = tick.heartbeats;
                parts.tick(u128::from(tick.is_raft_tick) + burst, &mut turn);

                let host = &parts.shard.host;
                if host.peers.stalled(now).any(|node| node != host.node) {
                    self.election_timeout.note_stalls(parts.disk.typical_sync(now), &turn);
                }
            } else {
                parts.hosts_mut().for_each(|host| host.abort_overdue_leader_transfers(&mut turn));
                if now >= parts.follow_up.due_at() {
                    parts.follow_up(&mut turn);
                }
            }
        }

        // 2. Drive the groups that were touched.
        for _ in 0..DRIVE_ROUNDS_MAX {
            for host in parts.hosts_mut() {
                host.drive(&mut turn, store)?;
            }
        }
        parts.shard.waves.end_turn(&parts.shard.host, &turn);
        self.busy_turns += u64::from(parts.after_drive(&mut turn));

        // 3. Write the batch, and request a sync if anything depends on its durability.
        parts.hosts_mut().for_each(|host| host.end_turn(&mut turn));
        let timeout =
            update_election_timeout(parts, &mut self.election_timeout, elapsed, &mut turn);
        let Turn { sync, sync_needed, after_sync, .. } = turn;
        settings.election_timeout = timeout;
        write(batch, self.faults, store)?;
        if sync_needed || !after_sync.is_empty() {
            parts.disk.note_sync_requested(sync, now, after_sync);
            effects.push(Effect::Sync { sync });
        }
        parts.batch_written(effects);
        Ok(())
    }
}

/// Returns the election timeout for the next turn. The control decides the timeout, and sends it to
/// the other shards.
fn update_election_timeout<R>(
    parts: &mut Parts<R>,
    election_timeout: &mut ElectionTimeout,
    elapsed: Duration,
    turn: &mut Turn<'_, R>,
) -> Duration {
    let current = turn.settings.election_timeout;
    match &mut parts.link {
        ControlLink::Local(control, remote_shards) => {
            let view = control.host.view.as_ref();
            let wanted = view.map_or(ELECTION_TIMEOUT, |view| view.settings.election_timeout());
            let timeout =
                election_timeout.update(wanted, elapsed, (&parts.disk, &parts.gauges), turn);
            // If the node is fenced, paused shards must stay paused.
            if !control.is_fenced() {
                remote_shards.flush(timeout, turn);
            }
            timeout
        }
        ControlLink::Remote(control) => {
            let Some((timeout, as_of)) = control.timeout.take() else { return current };
            // Promises not to vote that were made under the longer timeout still hold.
            let promised_until = if timeout < current { turn.now + current } else { Time::ZERO };
            parts.gauges.set_timeout(as_of, promised_until);
            timeout
        }
    }
}

/// Estimates the size of a turn's batch.
fn expected_ops<R>(events: &[Event<R>]) -> usize {
    let items = |event: &Event<R>| {
        if let Event::Peer { messages, .. } = event { messages.len() } else { 1 }
    };
    events.iter().map(items).sum::<usize>() * OPS_PER_EVENT
}

fn write<S: Store>(batch: WriteBatch, faults: Faults, store: &mut S) -> Result<(), StoreError> {
    if batch.is_empty() {
        return Ok(());
    }
    if !faults.applied_index_apart() {
        return store.write(batch);
    }
    // Injected fault: write the data and the applied index in separate batches.
    let (progress, rest): (Vec<_>, Vec<_>) = batch
        .ops
        .into_iter()
        .partition(|op| matches!(op, crate::storage::WriteOp::Progress { .. }));
    store.write(WriteBatch { ops: rest })?;
    store.write(WriteBatch { ops: progress })
}
