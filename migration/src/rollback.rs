//! Decides when a rollback may reuse the checksum gate of the plan that it undoes.
//!
//! An old replica that passed that gate has since applied the same log as the remaining voters, so
//! its data still matches. Installing a snapshot voids that argument, so the record includes the
//! replica's generation. The owners are still verified after the swap, before anything is deleted.

use serde::{Deserialize, Serialize};

use crate::advance::mismatch;
use crate::gate::Gate;
use crate::ids::Member;
use crate::moves::Move;
use crate::observed::Observed;
use crate::stage::Step;

/// A gate that a replica passed in an earlier plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierGate {
    pub gate: Gate,
    /// The generation of the replica's data that was compared.
    pub generation: u64,
}

/// Whether a move can reuse its earlier gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reuse {
    /// The replica has the same generation, and has applied the watermark.
    Yes(Gate),
    /// The leader has to query this replica first.
    Unknown(Member),
    /// The replicas must be compared again.
    No,
}

pub(crate) fn reuse(mv: &Move, observed: &Observed) -> Reuse {
    let (Some(earlier), Some(gain), Some(watermark)) = (mv.earlier_gate, mv.gain, mv.watermark)
    else {
        return Reuse::No;
    };
    if has_mismatch(observed) || gain.replica == observed.leader {
        return Reuse::No;
    }
    match observed.installations.iter().find(|it| it.replica == gain.replica) {
        Some(it) if it.generation != earlier.generation => Reuse::No,
        Some(it) if it.applied >= watermark => Reuse::Yes(earlier.gate),
        Some(_) | None => Reuse::Unknown(gain),
    }
}

/// Returns whether a move was verified with its earlier gate, and a mismatch has been found since.
pub(crate) fn is_reused_gate_refuted(mv: &Move, observed: &Observed) -> bool {
    mv.earlier_gate.is_some_and(|it| mv.gate == Some(it.gate)) && has_mismatch(observed)
}

fn has_mismatch(observed: &Observed) -> bool {
    observed.is_mismatch_known || mismatch(observed).is_some()
}

/// Returns the replica whose generation and applied index the move is waiting for.
#[must_use]
pub fn installation_wanted(mv: &Move, observed: &Observed) -> Option<Member> {
    match reuse(mv, observed) {
        Reuse::Unknown(member) if mv.stage.step() == Some(Step::CatchingUp) => Some(member),
        Reuse::Unknown(_) | Reuse::Yes(_) | Reuse::No => None,
    }
}
