//! The context of one turn, which is one iteration of the core's event loop.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use placement::{Epoch, NodeId};

use super::replication::heartbeats::Heartbeats;
use super::replication::learner_batches::LearnerBatches;
use crate::clocks::Clocks;
use crate::cluster::ClusterState;
use crate::cluster::RecentChanges;
use crate::event::{Effect, Reply};
use crate::faults::Faults;
use crate::flow::Flow;
use crate::identity::Incarnation;
use crate::ids::SyncId;
use crate::level::Level;
use crate::message::FreeSpace;
use crate::rejection::Rejection;
use crate::settings::Settings;
use crate::storage::{WriteBatch, WriteOp};
use crate::time::Time;

/// The inputs and outputs of the current turn. All groups share one write batch, one sync and one
/// list of effects.
pub(crate) struct Turn<'a, R> {
    pub now: Time,
    pub settings: &'a Settings,
    pub faults: Faults,
    pub batch: &'a mut WriteBatch,
    /// The memory used by the rows in the batch.
    pub record_bytes: usize,
    /// The work that counts against [`Settings::turn_work_max`].
    pub applied_work: usize,
    /// The value bytes that each partition may prefetch.
    pub prefetch_bytes: usize,
    /// The bytes of applied entries that each group may keep in memory.
    pub log_cache_bytes: u64,
    /// The number of further appended entries for which the store's cache is warmed.
    pub entries_to_warm: &'a mut u32,
    pub effects: &'a mut Vec<Effect<R>>,
    /// The appends that are held for learners.
    pub learner_batches: &'a mut LearnerBatches,
    /// The coalesced heartbeats to send at the end of the tick.
    pub heartbeats: Heartbeats,
    /// The sync that this turn requests if `sync_needed` is set.
    pub sync: SyncId,
    pub sync_needed: bool,
    pub completed_syncs: &'a mut CompletedSyncs,
    /// Whether the disk has hung for so long that local leaders stop sending. Other replicas then
    /// take over even if a leadership transfer has failed.
    pub is_disk_hung: bool,
    /// Set during a tick if a sync has taken so long that the node should lead no group.
    pub is_disk_stalled: bool,
    /// Set during a tick if the disk is stalled and its recent syncs were slow too, as opposed to a
    /// sudden hang.
    pub is_disk_slow: bool,
    pub heartbeats_due: HeartbeatsDue,
    /// The current feature level.
    pub level: Level,
    pub incarnation: Incarnation,
    /// The wall clocks of the cluster's nodes.
    pub clocks: &'a mut Clocks,
    /// The view at the start of the turn.
    pub view: Option<Arc<ClusterState>>,
    pub free_space: ClusterFreeSpace,
    /// The flow control state: how well the nodes keep up with writes.
    pub flow: &'a mut Flow,
    /// The recent changes that led to the newest cluster state.
    pub view_changes: &'a mut RecentChanges,
    /// The effects that wait until this turn is durable.
    pub after_sync: Vec<Effect<R>>,
}

/// The most recent completed syncs, newest first, each with the time at which its completion was
/// reported.
#[derive(Debug, Default)]
pub(crate) struct CompletedSyncs(VecDeque<(SyncId, Time)>);

impl CompletedSyncs {
    /// A short history is enough, because the times serve only to show clients where a slow write
    /// waited.
    const KEPT: usize = 64;

    pub fn note(&mut self, sync: SyncId, now: Time) {
        self.0.truncate(Self::KEPT - 1);
        self.0.push_front((sync, now));
    }

    /// Returns when a sync completed, or `None` while it is in progress.
    pub fn completed_at(&self, sync: SyncId) -> Option<Time> {
        self.0.iter().take_while(|(complete, _)| *complete >= sync).last().map(|(_, at)| *at)
    }
}

/// The free space on each node's disk, as last reported. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterFreeSpace {
    /// The free space on this node.
    pub local: FreeSpace,
    /// The nodes that are short of space, which may include this node.
    low_nodes: Arc<BTreeMap<NodeId, FreeSpace>>,
}

impl ClusterFreeSpace {
    /// Records a node's free space.
    pub fn note(&mut self, node: NodeId, space: FreeSpace) {
        if self.of(node) == space {
            return;
        }
        let low_nodes = Arc::make_mut(&mut self.low_nodes);
        match space {
            FreeSpace::Enough => low_nodes.remove(&node),
            FreeSpace::Low | FreeSpace::Full => low_nodes.insert(node, space),
        };
    }

    /// Returns the free space that a node last reported.
    pub fn of(&self, node: NodeId) -> FreeSpace {
        self.low_nodes.get(&node).copied().unwrap_or_default()
    }
}

/// The groups whose heartbeats the core sends in this turn. raft-rs times those of the other groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeartbeatsDue {
    None,
    Idle,
    /// The thread has skipped ticks, so raft-rs's heartbeats are late too.
    All,
}

impl<R> Turn<'_, R> {
    pub fn has_reached_work_limit(&self) -> bool {
        self.applied_work >= self.settings.turn_work_max
    }

    /// All periodic messages share this tick, so that an idle node and its peers wake rarely.
    pub fn is_heartbeat_tick(&self) -> bool {
        self.heartbeats_due != HeartbeatsDue::None
    }

    pub fn write(&mut self, op: WriteOp) {
        self.batch.ops.push(op);
    }

    pub fn reply(&mut self, to: R, reply: Reply) {
        self.effects.push(Effect::Reply { to, reply, commit_times: None });
    }

    /// The reply of a replica that does not lead its group.
    pub fn not_leader(&self, leader: Option<NodeId>) -> Reply {
        Reply::Rejected(Rejection::NotLeader { leader, epoch: self.epoch() })
    }

    /// The reply to a request for a group that has no replica on this node.
    pub fn no_replica(&self) -> Reply {
        Reply::Rejected(Rejection::NoReplica { epoch: self.epoch() })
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
