//! Fuzzes cluster states, which come from peers or from disk, and the commands applied to them.
#![no_main]

use std::collections::BTreeSet;

use fuzz::{parts, sealed};
use kvcore::cluster::{
    ClusterCommand, ClusterState, apply, check_successor, node_state, recover_cluster_state,
    rollback_proposal,
};
use kvcore::identity::Incarnation;
use kvcore::{Revision, codec};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let mut parts = parts(input);
    let first = parts.next().unwrap_or_default();
    let Ok(mut state) = codec::decode::<ClusterState>(&sealed(first)) else { return };
    if state.check().is_err() {
        return;
    }
    let before = state.clone();
    let commands = parts.filter_map(|it| codec::decode::<ClusterCommand>(&sealed(it)).ok());
    for command in commands {
        let next = Revision(state.revision.get().saturating_add(1));
        let _ = apply(&mut state, next, command);
        look_at(&state);
    }
    let _ = check_successor(&before, &state);
});

/// Runs the queries that a node makes on its view.
fn look_at(state: &ClusterState) {
    for group in state.groups() {
        let _ = (state.participants(group), state.members(group));
    }
    for node in state.nodes.keys() {
        let _ = (node_state(state, *node), state.predecessor(*node), state.awaited_nodes());
    }
    for plan in &state.plans {
        let _ = rollback_proposal(state, plan.id, 0);
    }
    if let Some(node) = state.nodes.keys().next() {
        let _ = recover_cluster_state(state, (*node, Incarnation::default()), &BTreeSet::new(), 0);
    }
}
