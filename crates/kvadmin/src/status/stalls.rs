//! Describes the moves that their leaders report as stalled.

use kvcore::group::GroupSummary;
use kvcore::report::Reports;
use migration::{Awaited, Explanation, Move, Stage};

use super::plans::with_names;
use super::words::format_partitions;
use crate::view::View;

/// Returns the detail of the alarm for this node's partitions. It names one cause, and `why` lists all.
pub fn alarm(view: &View, summaries: &[GroupSummary]) -> Option<String> {
    let awaited =
        summaries.iter().filter_map(|it| it.stalled_on).find(|it| is_on_live_nodes(view, *it))?;
    let stalled = summaries.iter().filter(|it| it.stalled_on == Some(awaited));
    let partitions =
        format_partitions(&Vec::from_iter(stalled.filter_map(|it| it.group.partition())));
    let cause = with_names(&awaited, view);
    Some(format!("moves are stalled in {partitions}, because {cause}: `kvctl migrate why`"))
}

pub(super) fn explain(view: &View, mv: &Move, reports: &Reports) -> Option<Explanation> {
    let mut replicas = reports.values().filter_map(|report| report.replica(mv.partition));
    let awaited =
        replicas.find_map(|it| it.raft.stalled_on).filter(|it| is_on_live_nodes(view, *it))?;
    matches!(mv.stage, Stage::Running(_)).then(|| Explanation {
        reason: format!("stalled: {}", with_names(&awaited, view)),
        command: Some(
            "check that node's disk and network; if the node is broken, stop it".to_owned(),
        ),
    })
}

/// A move that waits for a dead node is blocked, and has advice of its own.
fn is_on_live_nodes(view: &View, awaited: Awaited) -> bool {
    let is_live = |node| !view.state.is_down(node) && !view.state.is_evicted(node);
    match awaited {
        Awaited::Snapshot { from, to } => is_live(from) && is_live(to),
        Awaited::CatchUp(node)
        | Awaited::Digest(node)
        | Awaited::Swap(node)
        | Awaited::Deletion(node) => is_live(node),
    }
}

#[cfg(test)]
mod tests {
    use kvcore::cluster::Health;
    use placement::NodeId;

    use super::*;
    use crate::test_cluster::{first_view, view_of};

    #[test]
    fn a_move_that_waits_for_a_dead_node_is_not_stalled() {
        let source = NodeId::from_u128(1);
        let target = NodeId::from_u128(2);
        let healthy = first_view();
        let mut state = (*healthy.state).clone();
        state.nodes.get_mut(&target).unwrap().health = Health::Down;
        let with_dead_target = view_of(state);

        for awaited in [Awaited::Snapshot { from: source, to: target }, Awaited::CatchUp(target)] {
            assert!(is_on_live_nodes(&healthy, awaited));
            assert!(!is_on_live_nodes(&with_dead_target, awaited));
        }
        assert!(is_on_live_nodes(&with_dead_target, Awaited::Digest(source)));
    }
}
