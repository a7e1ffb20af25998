//! What one turn of the core gathers from all groups.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use placement::{Epoch, NodeId};

use super::heartbeats::Heartbeats;
use super::learner_mail::LearnerMail;
use crate::clocks::Clocks;
use crate::cluster::ClusterState;
use crate::cluster::RecentChanges;
use crate::event::{Effect, Reply};
use crate::faults::Faults;
use crate::flow::Flow;
use crate::identity::Incarnation;
use crate::ids::SyncId;
use crate::level::Level;
use crate::message::DiskRoom;
use crate::rejection::Rejection;
use crate::settings::Settings;
use crate::storage::{WriteBatch, WriteOp};
use crate::time::Time;

/// The turn that is being made: one batch, one sync, one list of effects for all groups.
pub(crate) struct Turn<'a, R> {
    pub now: Time,
    pub settings: &'a Settings,
    pub faults: Faults,
    pub batch: &'a mut WriteBatch,
    /// The memory of the rows in the batch.
    pub record_bytes: usize,
    /// Bytes of values that each partition may read ahead.
    pub prefetch_bytes: usize,
    /// Bytes of applied entries that each group may keep in memory.
    pub log_cache_bytes: u64,
    /// For how many more entries the store's cache is warmed as they are appended.
    pub warm_entries: &'a mut u32,
    pub effects: &'a mut Vec<Effect<R>>,
    /// What leaves for learners with the next tick.
    pub learner_mail: &'a mut LearnerMail,
    /// Heartbeats that leave at the end of the tick.
    pub heartbeats: Heartbeats,
    /// The sync that this turn asks for if anything in it must be durable.
    pub sync: SyncId,
    pub sync_needed: bool,
    /// The syncs that are complete.
    pub durable: &'a mut Durable,
    /// The disk has hung for so long that leaders here fall silent, so that others take over even
    /// where a transfer of leadership did not succeed.
    pub muted: bool,
    /// During a tick: a sync has taken so long that the node should lead nothing.
    pub is_disk_stalled: bool,
    /// During a tick: the disk stalls, and its last syncs were slow too. Otherwise it hangs all of a sudden.
    pub is_disk_slow: bool,
    /// Whether this is the tick with which idle groups send their heartbeats. All that is periodic leaves with it, so
    /// that an idle node and its peers wake seldom.
    pub is_pulse: bool,
    /// The feature level in force.
    pub level: Level,
    /// This start of the node.
    pub incarnation: Incarnation,
    /// The wall clocks of the cluster.
    pub clocks: &'a mut Clocks,
    /// The view in force when the turn began.
    pub view: Option<Arc<ClusterState>>,
    /// Room on the disks of the cluster.
    pub rooms: Rooms,
    /// How well the nodes keep up with writes.
    pub flow: &'a mut Flow,
    /// What led to the newest cluster state.
    pub view_changes: &'a mut RecentChanges,
    /// Effects that wait until this turn is durable.
    pub after_sync: Vec<Effect<R>>,
}

/// The last syncs that are complete, each with the time at which that was learnt.
#[derive(Debug, Default)]
pub(crate) struct Durable(VecDeque<(SyncId, Time)>);

impl Durable {
    /// The times only serve to tell clients where a slow write has waited.
    const KEPT: usize = 64;

    pub fn note(&mut self, sync: SyncId, now: Time) {
        self.0.truncate(Self::KEPT - 1);
        self.0.push_front((sync, now));
    }

    /// When a sync was complete; none while it is under way.
    pub fn since(&self, sync: SyncId) -> Option<Time> {
        self.0.iter().take_while(|(complete, _)| *complete >= sync).last().map(|(_, at)| *at)
    }
}

/// Room on the disks of the cluster, as this node knows it. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rooms {
    /// On this node.
    pub here: DiskRoom,
    /// Nodes that lack room; this one among them.
    lacking: Arc<BTreeMap<NodeId, DiskRoom>>,
}

impl Rooms {
    /// Notes what a node has.
    pub fn note(&mut self, node: NodeId, room: DiskRoom) {
        if self.of(node) == room {
            return;
        }
        let lacking = Arc::make_mut(&mut self.lacking);
        match room {
            DiskRoom::Enough => lacking.remove(&node),
            DiskRoom::Low | DiskRoom::Full => lacking.insert(node, room),
        };
    }

    /// What a node has, by its last word.
    pub fn of(&self, node: NodeId) -> DiskRoom {
        self.lacking.get(&node).copied().unwrap_or_default()
    }
}

impl<R> Turn<'_, R> {
    pub fn write(&mut self, op: WriteOp) {
        self.batch.ops.push(op);
    }

    pub fn reply(&mut self, to: R, reply: Reply) {
        self.effects.push(Effect::Reply { to, reply, steps: None });
    }

    /// The reply of a replica that does not lead its group.
    pub fn not_leader(&self, leader: Option<NodeId>) -> Reply {
        Reply::Refused(Rejection::NotLeader { leader, epoch: self.epoch() })
    }

    /// The reply to a request for a group that has no replica on this node.
    pub fn no_replica(&self) -> Reply {
        Reply::Refused(Rejection::NoReplica { epoch: self.epoch() })
    }

    fn epoch(&self) -> Epoch {
        self.view.as_ref().map_or(Epoch::ZERO, |view| view.epoch())
    }

    pub fn reply_all(&mut self, to: impl IntoIterator<Item = R>, reply: &Reply) {
        for to in to {
            self.reply(to, reply.clone());
        }
    }
}
