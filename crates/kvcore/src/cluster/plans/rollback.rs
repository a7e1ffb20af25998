//! Returns to the ring from before a plan.

use std::collections::BTreeMap;
use std::sync::Arc;

use migration::{Member, Plan, PlanId, PlanKind};
use placement::{Checksum, Ring, RingSnapshot};

use crate::cluster::command::{ClusterRejection, PlanProposal};
use crate::cluster::rules::{check_nodes, check_redundancy};
use crate::cluster::state::ClusterState;

/// Returns the proposal that restores the ring from before a plan.
///
/// # Errors
/// Returns [`ClusterRejection`] if the plan is finished or unpublished, if the previous ring has
/// nodes that have since left, or if it protects data less well than the current ring.
pub fn rollback_proposal(
    state: &ClusterState,
    of: PlanId,
    at_ms: u64,
) -> Result<PlanProposal, ClusterRejection> {
    let plan = state.plan(of).ok_or(ClusterRejection::NoSuchPlan { plan: of })?;
    let Some(base) = &plan.base else {
        let phase = plan.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan: of, phase });
    };
    check_nodes(state, base.topology())?;
    let ring = |snapshot: &RingSnapshot| Ring::new(Arc::new(snapshot.clone()));
    check_redundancy(&ring(&state.ring), &ring(base), &[])?;
    let named = [state.ring.checksum(), base.checksum()].map(|it| it.as_u128().to_be_bytes());
    Ok(PlanProposal {
        kind: PlanKind::Rollback(of),
        base_epoch: state.epoch(),
        digest: Checksum::of(&named.concat()),
        changes: Vec::new(),
        topology: base.topology().clone(),
        tokens: base.tokens().collect(),
        copies_min: 0,
        at_ms,
        snapshot_bytes: BTreeMap::new(),
        may_lower_factor: false,
        is_direct: false,
    })
}

/// Copies to a rollback's moves the checksum gates (matching digests) that their returning replicas
/// passed in the undone plan. Other plans can reuse old replicas too, but compare digests again.
pub(super) fn inherit_gates(state: &ClusterState, plan: &mut Plan) {
    let PlanKind::Rollback(of) = plan.kind else { return };
    let undone = state.plan(of).into_iter().flat_map(|undone| &undone.moves);
    let gates: BTreeMap<Member, _> =
        undone.filter_map(|mv| mv.lose.zip(mv.gate_of_old_replica())).collect();
    for mv in plan.moves.iter_mut().filter(|it| !it.compares_old_replica) {
        mv.earlier_gate = mv.gain.and_then(|gain| gates.get(&gain).copied());
    }
}
