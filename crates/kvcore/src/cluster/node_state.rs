//! A node's lifecycle state. It is not stored, but derived from the ring and the moves.

use migration::{Phase, Plan, Step};
use placement::{NodeId, NodeState};

use super::state::ClusterState;

/// Returns the lifecycle state of a node.
///
/// ```text
/// spare -> joining -> copying -> catching_up -> active -> draining -> removed
/// ```
///
/// A member stays active while it gains more replicas. A node that has left the ring is draining
/// until its last replica is destroyed.
#[must_use]
pub fn node_state(state: &ClusterState, node: NodeId) -> NodeState {
    if !state.nodes.contains_key(&node) || state.departed.get(&node).is_some_and(|it| it.is_evicted)
    {
        return NodeState::Removed;
    }
    let moving = state.plans.iter().find(|plan| matches!(plan.phase, Phase::Moving));
    let is_wanted = |plan: &&Plan| plan.topology.get(node).is_some();
    if state.ring.topology().get(node).is_some() {
        return match moving {
            Some(plan) if !is_wanted(&plan) => NodeState::Draining,
            Some(_) | None => NodeState::Active,
        };
    }
    if let Some(plan) = moving.filter(is_wanted) {
        return joining_state(plan, node);
    }
    let is_on_node = |member: Option<migration::Member>| member.is_some_and(|it| it.node == node);
    match state.open_moves().any(|mv| is_on_node(mv.lose) || is_on_node(mv.residue)) {
        true => NodeState::Draining,
        false => NodeState::Spare,
    }
}

/// Returns the state of a node that a plan is adding to the ring.
fn joining_state(plan: &Plan, node: NodeId) -> NodeState {
    let gains = plan.moves.iter().filter(|mv| mv.gain.is_some_and(|gain| gain.node == node));
    let steps: Vec<Option<Step>> = gains.map(|mv| mv.stage.step()).collect();
    let has = |step: Step| steps.contains(&Some(step));
    if steps.iter().all(|step| *step == Some(Step::Pending)) && !steps.is_empty() {
        NodeState::Joining
    } else if has(Step::Pending) || has(Step::Copying) {
        NodeState::Copying
    } else {
        NodeState::CatchingUp
    }
}

#[cfg(test)]
mod tests;
