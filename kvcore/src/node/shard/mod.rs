//! The replicas of partitions, and the work that only they need.

mod expiry;
mod recovery;
mod scrub;

use placement::PartitionId;

use self::expiry::ExpiryRound;
use self::recovery::Survivors;
use self::scrub::Scrubber;
use super::gauges::Gauges;
use super::host::Host;
use super::link::{ShardEffect, ShardEvent};
use crate::cluster::Remnant;
use crate::group::{Replica, Turn};
use crate::mail::Change;
use crate::message::LedPartitions;
use crate::time::Time;

/// Some of a node's replicas of partitions. It learns of the rest of the node through [`ShardEvent`]s alone.
pub(super) struct Shard<R> {
    pub host: Host<R>,
    survivors: Survivors,
    scrubber: Scrubber,
    expiry: ExpiryRound,
    gauges: Gauges,
}

impl<R> Shard<R> {
    pub fn new(host: Host<R>, gauges: Gauges) -> Self {
        let survivors = host.view.as_ref().map(|view| Survivors::of(view, &host));
        let (survivors, scrubber, expiry) =
            (survivors.unwrap_or_default(), Scrubber::default(), ExpiryRound::default());
        Self { host, survivors, scrubber, expiry, gauges }
    }

    /// Takes an event of the control, and returns what the control has to know in turn.
    pub fn handle(&mut self, event: ShardEvent, turn: &mut Turn<'_, R>) -> Option<ShardEffect> {
        match event {
            ShardEvent::Changed(change) => {
                if let Change::View(view) = &change {
                    self.survivors = Survivors::of(view, &self.host);
                }
                self.host.follow(change, turn);
                None
            }
            ShardEvent::Reconcile => self.reconcile(turn),
            ShardEvent::Tick { cluster_ms } => {
                self.scrubber.tick(&mut self.host, &self.gauges, cluster_ms, turn);
                self.expiry.tick(&mut self.host, turn);
                None
            }
            // They are taken once the other shards have answered.
            ShardEvent::RemnantsWanted => None,
            ShardEvent::LedWanted => Some(ShardEffect::Led(self.led_partitions(turn.now))),
        }
    }

    /// What a recovery would find of the replicas.
    pub fn remnants(&self) -> Vec<(PartitionId, Remnant)> {
        let remnant = |it: &Replica<R>| Some((it.raft.group.partition()?, it.remnant()));
        self.host.replicas.iter().filter_map(remnant).collect()
    }

    /// Advances the replicas by so many ticks, and sends the learners what is due. Returns the bytes of the committed
    /// entries that wait to be applied.
    pub fn tick_replicas(&mut self, ticks: u128, turn: &mut Turn<'_, R>) -> u64 {
        self.host.tick_sleep(ticks, turn);
        self.host.tick_replicas(ticks, turn);
        self.gauges.show_retained(self.host.log_usage.retained);
        turn.heartbeats.release(turn.now, turn.effects);
        if turn.muted {
            turn.learner_mail.clear();
        }
        turn.learner_mail.note_commits(|group, term| {
            let raft = &self.host.replicas.get(group)?.raft;
            (raft.is_leader() && raft.term() == term).then(|| raft.committed())
        });
        turn.learner_mail.release_due(turn.now, turn.effects);
        self.host.unapplied_bytes()
    }

    fn reconcile(&mut self, turn: &mut Turn<'_, R>) -> Option<ShardEffect> {
        self.host.tick_leaderships(turn);
        let view = self.host.view.clone()?;
        self.survivors.recover(&mut self.host, &view, turn);
        let reports = self.host.reconcile(turn);
        (!reports.is_empty()).then_some(ShardEffect::Reports(reports))
    }

    /// How the partitions do that this shard leads.
    pub fn led_partitions(&self, now: Time) -> LedPartitions {
        // A group sleeps only while all of its members are well.
        let count = u32::try_from(self.host.led_asleep()).expect("there are thousands of groups");
        let mut led = LedPartitions { count, ..LedPartitions::default() };
        let Some(view) = &self.host.view else { return led };
        for replica in self.host.replicas.awake().filter(|replica| replica.raft.is_leader()) {
            let is_fit = |node| node == self.host.node || self.host.peers.is_fit(node, now);
            let voters = replica.raft.voters_at_a_glance(is_fit, now);
            led.count += 1;
            led.backlog += voters.backlog;
            let short = voters.healthy < view.members(replica.raft.group).len();
            led.under_replicated += u32::from(short);
        }
        led
    }
}
