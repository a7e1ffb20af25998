//! The node's control plane: group 0, the view, node health, plans and clocks. A node has one
//! control, however many shards it has.

mod health;
mod heartbeats;
mod histories;
mod plans;
mod recovery;
mod time;
mod view;
mod view_record;

use std::collections::VecDeque;
use std::sync::Arc;

use placement::{NodeId, PartitionId};

use self::plans::PlanController;
use self::view_record::ViewRecord;
use super::host::Host;
use crate::clocks::ClusterClock;
use crate::cluster::{ClusterCommand, ClusterState, HealthMonitor, SurvivingReplica, ViewChange};
use crate::decisions::floor;
use crate::event::Effect;
use crate::group::{GroupCommand, Replica, Turn};
use crate::health::{LinkMonitor, Monitor};
use crate::identity::IdentityState;
use crate::ids::{GroupId, Revision};
use crate::message::{GroupReport, PeerMessage};
use crate::shard_message::{Change, ControlMessage, ShardReport};
use crate::time::Time;

/// A node's knowledge of the cluster, and its decisions about it. It reaches partitions only
/// through [`ControlMessage`]s.
pub(super) struct Control<R> {
    pub host: Host<R>,
    /// The share of requests that reached this node by an outdated route.
    pub misrouted_per_mille: u32,
    identity: IdentityState,
    is_fenced: bool,
    clock: Arc<ClusterClock>,
    /// Whether the node led a partition at its last heartbeat.
    is_partition_leader: bool,
    view_record: ViewRecord,
    recovery_check: Option<RecoveryCheck>,
    /// When the outstanding view request was sent, if there is one.
    view_requested_at: Option<Time>,
    next_heartbeat: Time,
    /// The view revision in this node's last heartbeat.
    announced: Revision,
    /// The failure detector. Present only on group 0's leader.
    health: Option<HealthMonitor>,
    monitor: Monitor,
    links: LinkMonitor,
    plans: PlanController,
    to_shards: VecDeque<ControlMessage>,
}

/// Views with different recoveries, which wait until every shard has listed the replicas that they
/// might discard.
struct RecoveryCheck {
    views: Vec<OfferedView>,
    replicas: Vec<(PartitionId, SurvivingReplica)>,
    /// The number of shards that have yet to respond.
    shards_missing: usize,
}

/// A candidate view that has not been checked yet.
struct OfferedView {
    view: Arc<ClusterState>,
    /// The node that sent the view, if known.
    from: Option<NodeId>,
    /// The changes that produced the view, if known.
    changes: Vec<ViewChange>,
}

impl<R> Control<R> {
    pub fn new(
        host: Host<R>,
        identity: IdentityState,
        clock: Arc<ClusterClock>,
        now: Time,
    ) -> Self {
        let mut view_record = ViewRecord::default();
        host.view.iter().for_each(|view| view_record.loaded(view));
        Self {
            host,
            misrouted_per_mille: 0,
            identity,
            is_fenced: false,
            clock,
            is_partition_leader: false,
            view_record,
            recovery_check: None,
            view_requested_at: None,
            next_heartbeat: now,
            announced: Revision(0),
            health: None,
            monitor: Monitor::default(),
            links: LinkMonitor::default(),
            plans: PlanController::default(),
            to_shards: VecDeque::new(),
        }
    }

    /// Takes the next message for the shards.
    pub fn next_message(&mut self) -> Option<ControlMessage> {
        self.to_shards.pop_front()
    }

    pub fn handle(&mut self, report: ShardReport, turn: &mut Turn<'_, R>) {
        match report {
            ShardReport::Moves(reports) => self.send_reports(&reports, turn),
            ShardReport::Replicas(replicas) => self.replicas_listed(replicas, turn),
        }
    }

    /// Whether all shards but one have responded to [`ControlMessage::ListReplicas`].
    pub fn awaits_last_shard(&self) -> bool {
        self.recovery_check.as_ref().is_some_and(|check| check.shards_missing == 1)
    }

    /// Applies a change to group 0's host, and queues it for the shards.
    pub fn announce(&mut self, change: Change, turn: &mut Turn<'_, R>) {
        self.host.apply_change(change.clone(), turn);
        self.to_shards.push_back(ControlMessage::Changed(change));
    }

    /// Runs the periodic work that precedes the shard's reconciliation.
    pub fn begin_tick(&mut self, turn: &mut Turn<'_, R>) {
        self.persist_view(turn);
        self.host.tick_leaderships(turn);
        self.host.reconcile(turn);
    }

    /// Runs the periodic work that uses the shard's latest reports.
    pub fn end_tick(&mut self, turn: &mut Turn<'_, R>) {
        self.raise_to_floor(turn);
        self.advance_plans(turn);
        self.overtake_lost_views(turn);
    }

    /// Raises the replicated level to the floor, if this node leads group 0 and has applied its log.
    fn raise_to_floor(&mut self, turn: &mut Turn<'_, R>) {
        let Some(replica) = self.group0() else { return };
        let log = replica.raft.log();
        if !replica.raft.is_established_leader() || log.progress.applied.index != log.last() {
            return;
        }

        if let Some(raise) = replica.machine.cluster_state().and_then(|state| floor::raise(state)) {
            self.propose(raise, turn);
        }
    }

    /// Proposes the next steps of the plans, if this node leads group 0.
    pub fn advance_plans(&mut self, turn: &mut Turn<'_, R>) {
        let cluster_ms = turn.clocks.wall_ms(turn.now);
        for command in self.plans.tick(&self.host, cluster_ms, turn) {
            self.propose(command, turn);
        }
    }

    /// Returns whether a move has reached a milestone since the plans were last evaluated.
    pub fn has_unused_milestone(&self) -> bool {
        self.plans.has_new_milestone
    }

    /// Records reports from partition leaders, if this node leads group 0.
    pub fn note_reports(&mut self, reports: Vec<GroupReport>, now: Time) {
        if self.leads_group0() {
            self.plans.note_reports(reports, now);
        }
    }

    /// Sends the shard's reports to all members of group 0. Only the leader uses them.
    fn send_reports(&mut self, reports: &[GroupReport], turn: &mut Turn<'_, R>) {
        let Some(view) = self.host.view.clone() else { return };
        for member in view.participants(GroupId::CLUSTER) {
            if member.node == self.host.node {
                self.note_reports(reports.to_vec(), turn.now);
            } else {
                let message = PeerMessage::Report(reports.to_vec());
                turn.effects.push(Effect::Send { to: member.node, message });
            }
        }
    }

    fn group0(&self) -> Option<&Replica<R>> {
        self.host.replicas.get(GroupId::CLUSTER)
    }

    fn leads_group0(&self) -> bool {
        self.group0().is_some_and(|replica| replica.raft.is_leader())
    }

    /// Proposes a command to group 0, without a reply.
    fn propose(&mut self, command: ClusterCommand, turn: &mut Turn<'_, R>) {
        if let Some(replica) = self.host.touch(GroupId::CLUSTER) {
            replica.submit(GroupCommand::Cluster(command), None, turn);
        }
    }
}
