//! The turn: events in, one batch, effects out.

use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;

use super::control::Control;
use super::disk::DiskWatch;
use super::election_timeout::ElectionTimeout;
use super::gauges::Gauges;
use super::host::{Host, Scope};
use super::parts::{ControlLink, Parts};
use super::remote::{RemoteControl, RemoteShards, ends_pause};
use super::shard::Shard;
use crate::clocks::{Clocks, ClusterClock};
use crate::cluster::{ClusterState, RecentChanges};
use crate::event::{Effect, Event};
use crate::faults::Faults;
use crate::flow::Flow;
use crate::group::{
    CopyState, Durable, GroupSummary, Heartbeats, LearnerMail, Origin, Replica, Turn,
};
use crate::identity::{Incarnation, Provenance};
use crate::ids::{GroupId, ReplicaId};
use crate::report::Vitals;
use crate::settings::{ELECTION_TIMEOUT, Settings};
use crate::shards::{ShardId, Shards};
use crate::storage::{Boot, Store, StoreError, WriteBatch};
use crate::time::Time;

/// Turns in which a group may be driven again before its rest waits for the next event.
const DRIVE_ROUNDS_MAX: usize = 4;
/// Room for the changes that an event leads to in most turns.
const OPS_PER_EVENT: usize = 2;
/// The part of the memory for log entries that caches applied entries.
const LOG_CACHE_ONE_IN: u64 = 4;

/// What a core is made with.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The node's identity.
    pub node: NodeId,
    /// Its incarnation, and what it knows of those of its peers.
    pub provenance: Provenance,
    /// Times and limits.
    pub settings: Settings,
    /// Deliberate faults; [`Faults::NONE`] but in tests.
    pub faults: Faults,
    /// The time of the start.
    pub now: Time,
    /// The same time by the wall clock, in unix milliseconds.
    pub unix_ms: u64,
    /// Told what time it is for the cluster.
    pub clock: Arc<ClusterClock>,
    /// Takes what the Raft library has to say, with the partition as a value; none for nobody.
    pub logger: Option<slog::Logger>,
}

/// The core of one node, or of one of its shards. `R` is the shell's handle for an answer.
pub struct Core<R> {
    parts: Parts<R>,
    settings: Settings,
    faults: Faults,
    incarnation: Incarnation,
    last_turn: Time,
    next_tick: Time,
    /// How much of the next Raft tick has passed.
    raft_tick_passed: Duration,
    /// Raft ticks since the last pulse.
    pulse_ticks: usize,
    election_timeout: ElectionTimeout,
    /// What each turn borrows for the replicas of both parts.
    clocks: Clocks,
    flow: Flow,
    durable: Durable,
    learner_mail: LearnerMail,
    view_changes: RecentChanges,
    warm_entries: u32,
    busy_turns: u64,
}

impl<R> Core<R> {
    /// The core of a node with one shard, from what is on disk. The effects tell the shell of the replicas and the view
    /// found.
    pub fn boot(config: CoreConfig, boot: Boot, effects: &mut Vec<Effect<R>>) -> Self {
        Self::boot_shards(&config, Shards::ONE, boot, effects).remove(0)
    }

    /// A core for each shard of a node. They make their turns independently, on the events that [`Shards::route`] gives
    /// them, and write to one store with one log.
    pub fn boot_shards(
        config: &CoreConfig,
        shards: Shards,
        mut boot: Boot,
        effects: &mut Vec<Effect<R>>,
    ) -> Vec<Self> {
        let start = |(shard, gauges)| {
            Self::boot_shard(config.clone(), (shard, shards, gauges), &mut boot, effects)
        };
        let cores = Gauges::of_all(shards).map(start).collect();
        effects.extend(boot.view.map(Effect::ViewChanged));
        cores
    }

    fn boot_shard(
        config: CoreConfig,
        (shard, shards, gauges): (ShardId, Shards, Gauges),
        boot: &mut Boot,
        effects: &mut Vec<Effect<R>>,
    ) -> Self {
        let CoreConfig { node, provenance, mut settings, faults, now, unix_ms, clock, logger } =
            config;
        settings.election_timeout = boot.election_timeout.unwrap_or(ELECTION_TIMEOUT);
        settings.turn_bytes_max = shards.share(settings.turn_bytes_max);
        settings.prefetch_bytes_max = shards.share(settings.prefetch_bytes_max);
        settings.log_memory_bytes /= shards.get() as u64;
        settings.catch_up_bytes_max /= shards.get() as u64;
        clock.set(unix_ms, now);
        #[cfg(feature = "faults")]
        std::hint::black_box(crate::faults::MARK);
        let logger = logger.unwrap_or_else(|| slog::Logger::root(slog::Discard, slog::o!()));
        let origin = Origin { now, settings: &settings, logger: &logger };
        let decisions = provenance.decisions.clone();
        let mut host = |shard| {
            let owner = (node, Scope { shard, shards }, decisions.clone());
            Host::boot(owner, boot, (&origin, faults), effects)
        };
        let incarnation = provenance.incarnation;
        let link = match shard {
            0 => ControlLink::Local(
                Box::new(Control::new(host(None), provenance, clock, now)),
                RemoteShards::new(shards),
            ),
            _ => ControlLink::Remote(RemoteControl::new(clock, provenance.admitted)),
        };
        let disk = DiskWatch::new(shard, shards, gauges.clone());
        let shard = Shard::new(host(Some(shard)), gauges.clone());
        Self {
            parts: Parts { link, shard, disk, gauges, group0_answer: None },
            incarnation,
            next_tick: now + settings.tick,
            raft_tick_passed: Duration::ZERO,
            pulse_ticks: 0,
            election_timeout: ElectionTimeout::new(settings.election_timeout),
            settings,
            faults,
            last_turn: now,
            clocks: Clocks::new(unix_ms, now),
            flow: Flow::default(),
            durable: Durable::default(),
            learner_mail: LearnerMail::default(),
            view_changes: RecentChanges::default(),
            warm_entries: 0,
            busy_turns: 0,
        }
    }

    /// When [`Core::turn`] wants to be called even if nothing happens.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        if self.parts.shard.is_paused() {
            return self.last_turn + self.settings.tick;
        }
        if self.parts.hosts().any(Host::is_dirty) {
            return self.last_turn;
        }
        if self.parts.hosts().any(Host::is_transferring) {
            // A transfer is given up after less than a tick.
            return self.next_tick.min(self.last_turn + self.settings.transfer_patience);
        }
        self.next_tick
    }

    /// The replicas here at a glance.
    #[must_use]
    pub fn summaries(&self) -> Vec<GroupSummary> {
        self.replicas().map(Replica::summary).collect()
    }

    /// How many turns have driven a group. While it stays the same, only timers change the summaries.
    #[must_use]
    pub fn busy_turns(&self) -> u64 {
        self.busy_turns
    }

    /// Bytes of this shard's log entries in memory, as of the last tick.
    #[must_use]
    pub fn log_memory_bytes(&self) -> u64 {
        self.parts.hosts().map(|host| host.log_usage.memory_bytes).sum()
    }

    /// Bytes of log that this shard keeps on disk for replicas that are behind, as of the last tick.
    #[must_use]
    pub fn retained_log_bytes(&self) -> u64 {
        self.parts.shard.host.log_usage.retained.bytes
    }

    /// How many replicas here are awake, group 0's among them.
    #[must_use]
    pub fn awake(&self) -> usize {
        self.parts.hosts().map(|host| host.replicas.awake().count()).sum()
    }

    /// How the copy to a replica stands; none if it needs none, or if its group is not led here.
    #[must_use]
    pub fn copy_of(&self, group: GroupId, replica: ReplicaId) -> Option<CopyState> {
        let leader = self.parts.hosts().find_map(|host| host.replicas.get(group))?;
        leader.transfers.to(&leader.raft, replica)
    }

    /// The copies to replicas of groups that are led here, under way or failed.
    #[must_use]
    pub fn copies(&self) -> Vec<(GroupId, ReplicaId, CopyState)> {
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

    /// What this node has measured of its disk, its links and its clock. Only this shard's replicas are counted.
    #[must_use]
    pub fn vitals(&self, now: Time) -> Vitals {
        let host = &self.parts.shard.host;
        let down = self.view().map(|view| view.down_or_lost()).unwrap_or_default();
        Vitals {
            sync: self.parts.disk.typical(now),
            slowest_link: self.clocks.slowest_link(now),
            clock_step: self.clocks.last_step(now),
            heard: down.into_iter().filter(|node| host.peers.is_fit(*node, now)).collect(),
            catching_up: self.replicas().map(|it| u32::from(it.is_catching_up())).sum(),
        }
    }

    /// The view in force.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<ClusterState>> {
        self.parts.shard.host.view.as_ref()
    }

    /// What time it is for group 0, in unix milliseconds.
    #[cfg(test)]
    pub(super) fn cluster_ms(&self, now: Time) -> u64 {
        self.parts.control().unwrap().cluster_ms(&self.clocks, now)
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica<R>> {
        self.parts.hosts().flat_map(|host| host.replicas.iter())
    }

    /// Makes one turn, in this order: handle the events, drive the groups they touched, write one
    /// batch, and leave effects that are to be carried out in order. Only a sync that the effects
    /// ask for makes the batch durable, and what depends on it is held until then.
    ///
    /// A shard that is paused leaves the events where they are. They belong at the start of those of its next turn.
    ///
    /// # Errors
    /// The store's error: the node must stop.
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
            // The control's decision comes before all that has waited for it.
            events.sort_by_key(|event| !matches!(event, Event::Fence | Event::ShardMessage { .. }));
        }
        if self.parts.is_fenced() {
            events.clear();
        } else {
            self.work((now, elapsed), events, store, effects)?;
        }
        if self.parts.is_fenced() {
            self.parts.hosts_mut().for_each(Host::fall_silent);
            self.next_tick = now + self.settings.tick;
        }
        Ok(())
    }

    fn work<S: Store>(
        &mut self,
        (now, elapsed): (Time, Duration),
        events: &mut Vec<Event<R>>,
        store: &mut S,
        effects: &mut Vec<Effect<R>>,
    ) -> Result<(), StoreError> {
        let Self { parts, settings, .. } = self;
        let mut batch = WriteBatch { ops: Vec::with_capacity(events.len() * OPS_PER_EVENT) };
        let replicas: usize = parts.hosts().map(|host| host.replicas.count()).sum();
        let mut turn = Turn {
            now,
            settings,
            faults: self.faults,
            batch: &mut batch,
            record_bytes: 0,
            prefetch_bytes: settings.prefetch_bytes_max / replicas.max(1),
            log_cache_bytes: (settings.log_memory_bytes
                / LOG_CACHE_ONE_IN
                / replicas.max(1) as u64)
                .min(settings.log_cache_bytes as u64),
            effects,
            learner_mail: &mut self.learner_mail,
            heartbeats: Heartbeats::default(),
            sync: parts.disk.next_sync(),
            sync_needed: false,
            durable: &mut self.durable,
            level: parts.shard.host.level(),
            incarnation: self.incarnation,
            clocks: &mut self.clocks,
            view: parts.shard.host.view.clone(),
            rooms: parts.shard.host.peers.rooms.clone(),
            flow: &mut self.flow,
            warm_entries: &mut self.warm_entries,
            view_changes: &mut self.view_changes,
            after_sync: Vec::new(),
            muted: parts.disk.waiting(now) >= settings.scaled(settings.disk_stall) * 2,
            is_disk_stalled: false,
            is_disk_slow: false,
            is_pulse: false,
        };

        // 1. Handle what happened.
        for event in events.drain(..) {
            if !parts.is_fenced() {
                parts.handle(event, &mut turn);
            }
        }
        if !parts.is_fenced() {
            // Ticks come once each, at least a tick apart: after a stall the missed ones are not made up.
            if now >= self.next_tick {
                let missed = now.since(self.next_tick).as_nanos() / settings.tick.as_nanos();
                self.next_tick = now + settings.tick;
                self.raft_tick_passed += settings.tick;
                let rest = self.raft_tick_passed.checked_sub(settings.raft_tick());
                self.raft_tick_passed =
                    rest.map_or(self.raft_tick_passed, |it| it.min(settings.tick));
                let burst = if self.faults.tick_bursts() { missed } else { 0 };
                if rest.is_some() {
                    self.pulse_ticks = (self.pulse_ticks + 1) % settings.heartbeat_ticks;
                    turn.is_pulse = self.pulse_ticks == 0;
                }
                parts.tick(u128::from(rest.is_some()) + burst, &mut turn);
                let host = &parts.shard.host;
                if host.peers.stalled(now).any(|node| node != host.node) {
                    self.election_timeout.note_stalls(parts.disk.typical(now), &turn);
                }
            } else {
                parts.hosts_mut().for_each(|host| host.end_overdue_transfers(&mut turn));
            }
        }

        // 2. Drive the groups that were touched.
        for _ in 0..DRIVE_ROUNDS_MAX {
            for host in parts.hosts_mut() {
                host.drive(&mut turn, store)?;
            }
        }
        self.busy_turns += u64::from(parts.after_drive(&mut turn));

        // 3. Write the batch; ask for the sync that makes it durable if something rests on it.
        parts.hosts_mut().for_each(|host| host.end_turn(&mut turn));
        let timeout = follow_timeout(parts, &mut self.election_timeout, elapsed, &mut turn);
        let Turn { sync, sync_needed, after_sync, .. } = turn;
        settings.election_timeout = timeout;
        write(batch, self.faults, store)?;
        if sync_needed || !after_sync.is_empty() {
            parts.disk.requested(sync, now, after_sync);
            effects.push(Effect::Sync { sync });
        }
        parts.written(effects);
        Ok(())
    }
}

/// Returns the election timeout of the next turn. The control decides it, and sends it with its news.
fn follow_timeout<R>(
    parts: &mut Parts<R>,
    recorded: &mut ElectionTimeout,
    elapsed: Duration,
    turn: &mut Turn<'_, R>,
) -> Duration {
    let current = turn.settings.election_timeout;
    match &mut parts.link {
        ControlLink::Local(control, remote_shards) => {
            let view = control.host.view.as_ref();
            let wanted = view.map_or(ELECTION_TIMEOUT, |view| view.settings.election_timeout());
            let timeout = recorded.follow(wanted, elapsed, (&parts.disk, &parts.gauges), turn);
            // Shards that are paused stay so if the node is fenced.
            if !control.is_fenced() {
                remote_shards.flush(timeout, turn);
            }
            timeout
        }
        ControlLink::Remote(control) => {
            let Some((timeout, as_of)) = control.timeout.take() else { return current };
            let promised_until = if timeout < current { turn.now + current } else { Time::ZERO };
            parts.gauges.show_timeout(as_of, promised_until);
            timeout
        }
    }
}

fn write<S: Store>(batch: WriteBatch, faults: Faults, store: &mut S) -> Result<(), StoreError> {
    if batch.is_empty() {
        return Ok(());
    }
    if !faults.applied_index_apart() {
        return store.write(batch);
    }
    let (progress, rest): (Vec<_>, Vec<_>) = batch
        .ops
        .into_iter()
        .partition(|op| matches!(op, crate::storage::WriteOp::Progress { .. }));
    store.write(WriteBatch { ops: rest })?;
    store.write(WriteBatch { ops: progress })
}
