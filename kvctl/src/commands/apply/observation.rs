//! The state of a running cluster that `apply` compares with a file.

use kvapi::plans::{
    ClusterSettings, MIGRATIONS_PATH, Migrations, PlanPhase, PlanRecord, SETTINGS_PATH,
};
use kvapi::{Client, ClusterStatus, Health, NodeStatus};
use placement::{NodeId, NodeName, NodeSpec, NodeState};

use crate::exit::{Exit, Failure};

/// The status, ring, plans and settings of a cluster, in one epoch.
#[derive(Debug)]
pub struct Observation {
    pub status: ClusterStatus,
    /// The nodes of the current ring, sorted by zone and name.
    pub members: Vec<NodeSpec>,
    /// Newest first.
    pub plans: Vec<PlanRecord>,
    pub settings: ClusterSettings,
}

impl Observation {
    /// The epoch changes rarely, and a node adopts it within moments.
    const ATTEMPTS_MAX: usize = 5;

    pub async fn fetch(client: &Client) -> Result<Self, Failure> {
        for _ in 0..Self::ATTEMPTS_MAX {
            let status = client.status().await?;
            let settings = client.ask(SETTINGS_PATH).await?;
            let migrations: Migrations = client.ask(MIGRATIONS_PATH).await?;
            let ring = client.ring().await?.snapshot;

            let is_later = |plan: &PlanRecord| plan.epoch.is_some_and(|it| it > status.epoch);
            if ring.epoch() == status.epoch && !migrations.plans.iter().any(is_later) {
                let mut members = ring.nodes().to_vec();
                members
                    .sort_by(|one, other| (&one.zone, &one.name).cmp(&(&other.zone, &other.name)));
                return Ok(Self { status, members, plans: migrations.plans, settings });
            }
        }
        Err(Failure::new(Exit::Unreachable, "the nodes have not adopted the same epoch yet"))
    }

    pub fn member(&self, name: &NodeName) -> Option<&NodeSpec> {
        self.members.iter().find(|member| member.name == *name)
    }

    /// Returns whether a node responds.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.status.nodes.iter().any(|it| it.id == node && it.info.is_some())
    }

    /// Returns whether the cluster has marked a node of this name as down.
    pub fn has_down(&self, name: &NodeName) -> bool {
        self.status.nodes.iter().any(|it| it.name == *name && it.health == Health::Down)
    }

    /// Returns the registered nodes that are neither in the ring nor evicted.
    pub fn non_members(&self) -> impl Iterator<Item = &NodeStatus> {
        self.status.nodes.iter().filter(|node| {
            node.state != NodeState::Removed && self.members.iter().all(|it| it.id != node.id)
        })
    }

    /// Returns the responding node outside the ring that has this name.
    pub fn spare(&self, name: &NodeName) -> Option<&NodeStatus> {
        self.non_members().find(|node| node.name == *name && node.info.is_some())
    }

    /// Returns whether a plan in effect has given a node's replicas to a replacement.
    pub fn is_replaced(&self, name: &NodeName) -> bool {
        let replacement = format!("replace {name} with ");
        let in_effect = self.plans.iter().filter(|plan| plan.phase == PlanPhase::Published);
        in_effect.flat_map(|plan| &plan.changes).any(|change| change.starts_with(&replacement))
    }

    /// Returns the plan that must take effect before another plan starts.
    pub fn plan_in_progress(&self) -> Option<&PlanRecord> {
        self.plans.iter().find(|plan| match plan.phase {
            PlanPhase::Moving | PlanPhase::Published => !plan.is_serving(),
            PlanPhase::Finished | PlanPhase::Aborted => false,
        })
    }
}
