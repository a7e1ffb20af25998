//! State reductions, applied after each step, that merge equivalent states.
//!
//! No interleaving is pruned, and there is no symmetry reduction, because the real code breaks ties
//! by node order.

use kvcore::Revision;
use kvcore::cluster::ClusterState;
use migration::{Gate, LogIndex, ReplicaId, Step, Verification};

use super::group::{Group, WRITE_ENTRIES};
use super::state::{PARTITION, State};

/// Clears the parts of the cluster state that no decision depends on.
pub fn simplify_cluster(state: &mut ClusterState) {
    state.directory_revision = 0;
    for recovery in &mut state.recoveries {
        recovery.revision = Revision::default();
    }
    // Group 0 also drops ended plans, a few plans later. Commands for such a plan are rejected
    // either way.
    state.plans.retain(|plan| !plan.is_over());
    // The model's operators stage their changes again for each plan.
    state.draft.clear();
    for plan in &mut state.plans {
        // Recorded signals are only displayed. The signals in the command decide whether a plan
        // finishes.
        plan.signals = None;
        for moved in &mut plan.moves {
            // Later steps depend on whether a gate was passed, not on its index.
            let anywhere = |_| Gate { index: LogIndex(0), digest: 0 };
            moved.gate = moved.gate.map(anywhere);
            if let Some(earlier) = &mut moved.earlier_gate {
                earlier.gate = anywhere(earlier.gate);
            }
            moved.after_swap = moved.after_swap.map(anywhere);
            // Every transition into `CatchingUp` sets a new watermark.
            moved.watermark =
                moved.watermark.filter(|_| moved.stage.step() == Some(Step::CatchingUp));
        }
    }
}

/// Clears the parts of the group's state that can no longer affect a decision.
pub fn simplify(state: &mut State) {
    let State { cluster, group, tombstones, .. } = state;
    if let Some(leader) = &mut group.leader {
        // Every rule ignores a comparison that is older than the configuration.
        leader.verification.take_if(|it| *index_of(it) < group.configuration.conf_change_index);
    }
    // Stale views, reports and commands may refer to other replicas and indexes.
    if state.stale_node.is_some() || state.deposed.is_some() || state.proposed.is_some() {
        return;
    }
    // Only replicas in group 0's records are created or waited for, and group 0 never reuses an ID
    // that it has dropped.
    let is_named = |id: &ReplicaId| {
        let moved = cluster.open_moves().flat_map(|it| [it.gain, it.lose, it.residue]).flatten();
        moved.chain(cluster.replicas_of(PARTITION).iter().copied()).any(|it| it.replica == *id)
    };
    tombstones.retain(is_named);
    if let Some(leader) = &mut group.leader {
        leader.destroyed.retain(is_named);
    }
    if cluster.open_moves().all(|moved| moved.watermark.is_none()) {
        renumber(group);
    }
}

/// Closes the gaps between the log indexes that follow the same write.
///
/// Rules depend only on the order of two indexes, and on whether they are more than `LAG_MAX`
/// apart, which depends only on the writes between them. Renumbering preserves both.
fn renumber(group: &mut Group) {
    let compared = group.leader.as_mut().and_then(|it| it.verification.as_mut()).map(index_of);
    let held = group.replicas.iter_mut().flatten().map(|replica| &mut replica.matched);
    let mut indexes = Vec::with_capacity(8);
    indexes.extend([&mut group.last, &mut group.configuration.conf_change_index]);
    indexes.extend(held.chain(compared));
    indexes.sort_unstable();
    let (mut old, mut new) = (0, 0);
    for index in indexes {
        if index.get() != old {
            old = index.get();
            new = (new + 1).max(old / WRITE_ENTRIES * WRITE_ENTRIES);
        }
        *index = LogIndex(new);
    }
}

fn index_of(verification: &mut Verification) -> &mut LogIndex {
    let (Verification::Agreed { index, .. } | Verification::Differs { index, .. }) = verification;
    index
}
