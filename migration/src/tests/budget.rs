//! Which pending moves start, and with which transition.

use placement::PartitionId;

use super::harness::{member, node, plan_of};
use crate::budget::{Budget, admit};
use crate::moves::Move;
use crate::stage::Transition;

#[test]
fn a_departing_replica_skips_the_gate_only_if_it_needs_no_comparison() {
    for (compares_old_replica, expected) in [(true, Transition::Admit), (false, Transition::Skip)] {
        let departure = Move::new(PartitionId::new(0), None, Some(member(3)), 0);
        let plan = plan_of(vec![Move { compares_old_replica, ..departure }]);

        let admitted = admit(&plan, Budget { moves_per_node: 1 }, |_| vec![node(1)]);

        let transitions: Vec<_> = admitted.into_iter().map(|(_, transition)| transition).collect();
        assert_eq!(transitions, [expected]);
    }
}
