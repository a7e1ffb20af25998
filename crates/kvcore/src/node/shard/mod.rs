//! A shard: a subset of a node's partition replicas, and the work that only partitions need
//! (expiry, scrubbing and recovery).

mod checkpoint;
mod expiry;
mod load;
mod recovery;
mod scrub;
pub(super) mod waves;

use self::checkpoint::TimeCheckpoints;
use self::expiry::ExpiryRound;
use self::load::{BUSY_REQUESTS_PER_TICK, ClientLoad};
use self::recovery::Survivors;
use self::scrub::Scrubber;
use self::waves::Waves;
use super::gauges::Gauges;
use super::host::Host;
use crate::event::Reply;
use crate::group::{Replica, Turn};
use crate::message::LedPartitions;
use crate::rejection::Rejection;
use crate::shard_message::{Change, ControlMessage, ShardReport};
use crate::time::Time;

/// A subset of a node's partition replicas. It learns of the rest of the node only through
/// [`ControlMessage`]s.
pub(super) struct Shard<R> {
    pub host: Host<R>,
    pub load: ClientLoad,
    pub waves: Waves<R>,
    survivors: Survivors,
    scrubber: Scrubber,
    expiry: ExpiryRound,
    checkpoints: TimeCheckpoints,
    gauges: Gauges,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running,
    /// The control is waiting for [`ShardReport::Replicas`].
    ListRequested,
    /// The shard has listed its replicas, and handles no events until [`ControlMessage::Resume`].
    Paused,
}

impl<R> Shard<R> {
    pub fn new(host: Host<R>, gauges: Gauges) -> Self {
        let survivors = host.view.as_ref().map(|view| Survivors::of(view, &host));
        let survivors = survivors.unwrap_or_default();
        let scrubber = Scrubber::default();
        let expiry = ExpiryRound::default();
        let load = ClientLoad::default();
        let checkpoints = TimeCheckpoints::default();
        let waves = Waves::default();
        Self {
            host,
            load,
            waves,
            survivors,
            scrubber,
            expiry,
            checkpoints,
            gauges,
            state: State::Running,
        }
    }

    pub fn handle(&mut self, message: ControlMessage, turn: &mut Turn<'_, R>) {
        match message {
            ControlMessage::Changed(change) => {
                if let Change::View(view) = &change {
                    self.survivors = Survivors::of(view, &self.host);
                }
                self.host.apply_change(change, turn);
            }
            ControlMessage::ListReplicas => self.state = State::ListRequested,
            ControlMessage::Resume => self.state = State::Running,
        }
    }

    /// Responds to [`ControlMessage::ListReplicas`], if the control is waiting for that. The shard
    /// is then paused.
    pub fn list_replicas(&mut self) -> Option<ShardReport> {
        if self.state != State::ListRequested {
            return None;
        }
        self.state = State::Paused;
        let survivor = |it: &Replica<R>| Some((it.raft.group.partition()?, it.surviving_replica()));
        Some(ShardReport::Replicas(self.host.replicas.iter().filter_map(survivor).collect()))
    }

    pub fn is_paused(&self) -> bool {
        self.state == State::Paused
    }

    /// Rejects the client writes that have waited through a stall.
    pub fn reject_stale_writes(&mut self, turn: &mut Turn<'_, R>) {
        turn.reply_all(self.waves.take_waiting(), &Reply::Rejected(Rejection::DeadlineExceeded));
        self.host.reject_stale_writes(turn);
    }

    /// Advances scrubs and expiry.
    pub fn tick(&mut self, turn: &mut Turn<'_, R>) {
        self.load.tick(self.host.shards().share(BUSY_REQUESTS_PER_TICK), turn.now);
        let cluster_ms = turn.clocks.wall_ms(turn.now);
        self.scrubber.tick(&mut self.host, &self.gauges, cluster_ms, turn);
        self.expiry.tick(&mut self.host, &self.load, turn);
        self.checkpoints.tick(&self.host, turn);
    }

    /// Returns whether [`Shard::continue_scrub`] has something to do.
    pub fn can_continue_scrub(&self, now: Time) -> bool {
        self.scrubber.can_continue(&self.host, now)
    }

    /// Starts the next partition of a requested scrub, between two ticks.
    pub fn continue_scrub(&mut self, turn: &mut Turn<'_, R>) {
        if self.can_continue_scrub(turn.now) {
            let cluster_ms = turn.clocks.wall_ms(turn.now);
            self.scrubber.start_next(&mut self.host, &self.gauges, cluster_ms, turn);
        }
    }

    /// Advances the replicas by `ticks` Raft ticks, and sends the deferred messages to learners
    /// that are due. Returns the bytes of committed but unapplied entries.
    pub fn tick_replicas(&mut self, ticks: u128, turn: &mut Turn<'_, R>) -> u64 {
        self.host.tick_sleep(ticks, turn);
        self.host.tick_replicas(ticks, turn);
        self.gauges.set_retained(self.host.log_usage.retained);
        turn.heartbeats.flush(turn.now, turn.effects);
        if turn.is_disk_hung {
            turn.learner_batches.clear();
        }
        turn.learner_batches.note_commits(|group, term| {
            let raft = &self.host.replicas.get(group)?.raft;
            (raft.is_leader() && raft.term() == term).then(|| raft.committed())
        });
        turn.learner_batches.release_due(turn.now, turn.effects);
        self.host.unapplied_bytes()
    }

    /// Brings leaderships and configurations in line with the view, and reports the progress of
    /// moves.
    pub fn reconcile(&mut self, turn: &mut Turn<'_, R>) -> Option<ShardReport> {
        self.host.tick_leaderships(turn);
        let view = self.host.view.clone()?;
        self.survivors.recover(&mut self.host, &view, turn);
        let reports = self.host.reconcile(turn);
        (!reports.is_empty()).then_some(ShardReport::Moves(reports))
    }

    /// Like [`Shard::reconcile`], between two ticks and only for the partitions that are moving.
    pub fn advance_moves(&mut self, turn: &mut Turn<'_, R>) -> Option<ShardReport> {
        let view = self.host.view.clone()?;
        self.survivors.recover(&mut self.host, &view, turn);
        let reports = self.host.reconcile_moving(turn);
        (!reports.is_empty()).then_some(ShardReport::Moves(reports))
    }

    /// Returns the totals over the partitions that this shard leads.
    pub fn led_partitions(&self, now: Time) -> LedPartitions {
        // Sleeping groups only add to the count, because a group sleeps only while all of its
        // members are healthy.
        let count = u32::try_from(self.host.led_asleep()).expect("there are thousands of groups");
        let mut led = LedPartitions { count, ..LedPartitions::default() };
        let Some(view) = &self.host.view else { return led };
        for replica in self.host.replicas.awake().filter(|replica| replica.raft.is_leader()) {
            let is_healthy = |node| node == self.host.node || self.host.peers.is_healthy(node, now);
            let voters = replica.raft.voter_stats(is_healthy, now);
            led.count += 1;
            led.backlog += voters.backlog;
            let short = voters.healthy < view.members(replica.raft.group).len();
            led.under_replicated += u32::from(short);
        }
        led
    }
}
