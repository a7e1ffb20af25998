//! Text shared by `kvctl` and the web UI.

use placement::NodeState;

use crate::admin::{ClusterStatus, NodeStage, NodeStatus};
use crate::kv::Health;
use crate::plans::{Achieved, PlanPreview};

/// The condition of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeCondition {
    /// The node is healthy.
    Up,
    /// Some of the node's heartbeats are missing.
    Suspect,
    /// The node responds, but has no disk space for writes.
    DiskFull,
    /// The node does not respond.
    Down,
}

impl ClusterStatus {
    /// The node's current condition. The recorded health can be out of date, because it is not
    /// updated while the membership service has no leader.
    #[must_use]
    pub fn condition_of(&self, node: &NodeStatus) -> NodeCondition {
        match (&node.info, node.health) {
            (None, _) => NodeCondition::Down,
            (Some(info), _) if !info.disk_ok => NodeCondition::DiskFull,
            (Some(_), Health::Suspect | Health::Down)
                if self.availability.can_change_membership =>
            {
                NodeCondition::Suspect
            }
            (Some(_), Health::Up | Health::Suspect | Health::Down) => NodeCondition::Up,
        }
    }
}

impl NodeStatus {
    /// The node's membership state. If two nodes share a name, the new one is `replacement`.
    #[must_use]
    pub fn state_name(&self) -> String {
        match (self.stage, self.state) {
            (NodeStage::Replacement, NodeState::Spare) => "replacement".to_owned(),
            (_, state) => state.to_string(),
        }
    }
}

impl Achieved {
    /// Describes the failures that the ring tolerates.
    #[must_use]
    pub fn protection(&self) -> String {
        let tolerates = match (self.survives_zone_loss, self.survives_node_loss) {
            (true, _) => "tolerates the loss of any one zone",
            (false, true) => "tolerates the loss of any one node",
            (false, false) => "tolerates no loss",
        };
        let zones = match self.zones_covered_min {
            1 => "1 zone".to_owned(),
            zones => format!("{zones} zones"),
        };
        format!("{} replicas in {zones}, {tolerates}", self.copies)
    }
}

impl PlanPreview {
    /// The warnings to review before applying the plan.
    #[must_use]
    pub fn cautions(&self) -> Vec<String> {
        let mut cautions = self.ended_plans();
        cautions.extend(self.warnings.iter().map(|it| format!("{} ({})", it.detail, it.code)));
        if !self.silent.is_empty() {
            let names = self.silent.join(", ");
            cautions.push(format!("no response from {names}: the sizes above exclude that data"));
        }
        cautions
    }

    /// Describes how applying this plan affects earlier plans.
    #[must_use]
    pub fn ended_plans(&self) -> Vec<String> {
        let cancelled = self.cancels.map(|plan| {
            format!(
                "Plan {plan}, which is in progress, is cancelled; its other changes are staged again."
            )
        });
        let ended = self.ends_rollback_of.map(|plan| {
            format!(
                "The grace period of plan {plan} ends: its old replicas are deleted, and it can \
                 no longer be rolled back."
            )
        });
        cancelled.into_iter().chain(ended).collect()
    }
}
