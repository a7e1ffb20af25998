//! The invariants of overlapping plans.
//!
//! Plans overlap because an earlier plan keeps its old replicas, or is still swapping voters, while a later plan runs.

use std::collections::BTreeSet;

use migration::{Member, Move, Phase, Plan, Step};

use super::has_only_evicted_nodes;
use crate::cluster::state::ClusterState;

impl ClusterState {
    /// Checks the invariants that every command keeps. The model and the simulator check them in every state, and group 0
    /// checks them before it accepts an operator's plan.
    ///
    /// # Errors
    /// Returns the first invariant that does not hold.
    pub fn check_plans(&self) -> Result<(), &'static str> {
        let require = |holds: bool, invariant| if holds { Ok(()) } else { Err(invariant) };
        // An unpublished plan whose nodes were all evicted can only be cancelled.
        let live =
            || self.plans.iter().filter(|it| !it.is_moving() || !has_only_evicted_nodes(self, it));
        let moving = || live().filter(|it| it.is_moving());
        let ids = self.plans.iter().map(|it| it.id).chain([self.next_plan]);
        require(ids.is_sorted_by(|one, next| one < next), "plans are in the order of their IDs")?;
        require(moving().count() <= 1, "at most one plan is unpublished")?;
        require(
            moving().all(|it| it.base_epoch == self.epoch()),
            "an unpublished plan starts from the current ring",
        )?;

        let mut outgoing = BTreeSet::new();
        for plan in live() {
            let is_published = matches!(plan.phase, Phase::Published { .. });
            require(
                plan.base.is_some() == is_published,
                "a plan keeps its base ring while it is published",
            )?;
            for mv in &plan.moves {
                let is_owner = |it: Member| self.replicas_of(mv.partition).contains(&it);
                require(is_in_phase(mv, plan), "a move is in a step of its plan's phase")?;
                if plan.is_moving() {
                    require(
                        !mv.gain.is_some_and(is_owner),
                        "a new replica is no owner before its ring is published",
                    )?;
                    require(
                        mv.lose.is_none_or(is_owner),
                        "an old replica is an owner until its ring is replaced",
                    )?;
                } else if let Some(replica) = if mv.stage.is_ended() { mv.residue } else { mv.lose }
                {
                    require(!is_owner(replica), "no move deletes an owner")?;
                    require(outgoing.insert(replica), "only one move deletes a replica")?;
                }
            }
        }
        Ok(())
    }
}

fn is_in_phase(mv: &Move, plan: &Plan) -> bool {
    let is_unpublished = mv.stage.step().is_some_and(Step::is_before_publication);
    match plan.phase {
        Phase::Moving => is_unpublished,
        Phase::Published { .. } => !is_unpublished,
        Phase::Finished { .. } | Phase::Aborted { .. } => mv.stage.is_ended(),
    }
}
