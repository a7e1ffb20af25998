//! What is forgotten after each step, so that states which behave alike are one.
//!
//! No order of steps is left out, and nodes are not taken to be interchangeable: the real code breaks ties by their order.

use kvcore::Revision;
use kvcore::cluster::ClusterState;
use migration::{Gate, LogIndex, ReplicaId, Step, Verification};

use super::group::{Group, WRITE_ENTRIES};
use super::state::{PARTITION, State};

/// Forgets what group 0 keeps only for the record.
pub fn simplify_cluster(state: &mut ClusterState) {
    state.directory_revision = 0;
    for recovery in &mut state.recoveries {
        recovery.revision = Revision::default();
    }
    // Group 0 drops them too, a few plans later. Until then commands about them are refused, as they are afterwards.
    state.plans.retain(|plan| !plan.is_over());
    // The model's operators stage their changes anew for each plan.
    state.draft.clear();
    for plan in &mut state.plans {
        // They are shown to operators. A plan is finished by the signals in the command.
        plan.signals = None;
        for moved in &mut plan.moves {
            // Whether replicas have agreed counts later on, and not where.
            let anywhere = |_| Gate { index: LogIndex(0), digest: 0 };
            moved.gate = moved.gate.map(anywhere);
            if let Some(earlier) = &mut moved.earlier_gate {
                earlier.gate = anywhere(earlier.gate);
            }
            moved.after_swap = moved.after_swap.map(anywhere);
            // Each way into this step sets it anew.
            moved.watermark =
                moved.watermark.filter(|_| moved.stage.step() == Some(Step::CatchingUp));
        }
    }
}

/// Forgets what nobody asks of the partition's group any more.
pub fn simplify(state: &mut State) {
    let State { cluster, group, ended, .. } = state;
    if let Some(leader) = &mut group.leader {
        // Every rule passes over a comparison that is older than the configuration.
        leader.verification.take_if(|it| *index_of(it) < group.configuration.changed_at);
    }
    // Old views, reports and commands may name other replicas and indexes.
    if state.behind.is_some() || state.deposed.is_some() || state.proposed.is_some() {
        return;
    }
    // Only replicas that group 0 names are created or waited for, and it never takes up an id that it has dropped.
    let is_named = |id: &ReplicaId| {
        let moved = cluster.open_moves().flat_map(|it| [it.gain, it.lose, it.residue]).flatten();
        moved.chain(cluster.replicas_of(PARTITION).iter().copied()).any(|it| it.replica == *id)
    };
    ended.retain(is_named);
    if let Some(leader) = &mut group.leader {
        leader.gone.retain(is_named);
    }
    if cluster.open_moves().all(|moved| moved.watermark.is_none()) {
        renumber(group);
    }
}

/// Closes the gaps between the log indexes that follow the same write. Rules ask which of two indexes is higher, and whether
/// they are more than `LAG_MAX` apart, which depends on the writes between them alone. Both answers stay the same.
fn renumber(group: &mut Group) {
    let compared = group.leader.as_mut().and_then(|it| it.verification.as_mut()).map(index_of);
    let held = group.replicas.iter_mut().flatten().map(|replica| &mut replica.has);
    let mut indexes = Vec::with_capacity(8);
    indexes.extend([&mut group.last, &mut group.configuration.changed_at]);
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
