//! Which pending moves start, and with which transition.

use placement::PartitionId;

use super::harness::{member, node, plan_of};
use crate::budget::{MoveBudget, admit};
use crate::moves::Move;
use crate::plan::Plan;
use crate::stage::{Obstacle, Stage, Step, Transition};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

#[test]
fn a_departing_replica_skips_the_gate_only_if_it_needs_no_comparison() {
    for (compares_old_replica, expected) in [(true, Transition::Admit), (false, Transition::Skip)] {
        let departure = Move::new(PartitionId::new(0), None, Some(member(3)), 0);
        let plan = plan_of(vec![Move { compares_old_replica, ..departure }]);

        let admitted =
            admit(&plan, MoveBudget { moves_per_node: 1, bytes_per_second: u64::MAX }, |_| {
                vec![node(1)]
            });

        let transitions: Vec<_> = admitted.into_iter().map(|(_, transition)| transition).collect();
        assert_eq!(transitions, [expected]);
    }
}

/// Returns twelve pending moves to node 9, each of `bytes`.
fn pending(bytes: u64) -> Plan {
    let moves = (0..12).map(|partition| {
        let mut mv = Move::new(PartitionId::new(partition), Some(member(9)), None, 0);
        mv.progress.bytes_total = bytes;
        mv
    });
    plan_of(moves.collect())
}

/// Returns a plan whose first move is copying at `bytes_per_second`.
fn one_copying(bytes: u64, bytes_done: u64, bytes_per_second: u64) -> Plan {
    let mut plan = pending(bytes);
    plan.moves[0].stage = Stage::Running(Step::Copying);
    plan.moves[0].progress.bytes_done = bytes_done;
    plan.moves[0].progress.bytes_per_second = bytes_per_second;
    plan
}

/// Returns how many moves start, if `sources` nodes lead the partitions in turn.
fn started(plan: &Plan, bytes_per_second: u64, sources: usize) -> usize {
    let budget = MoveBudget { moves_per_node: 8, bytes_per_second };
    admit(plan, budget, |mv| vec![node((mv.partition.as_usize() % sources) as u64 + 1)]).len()
}

#[test]
fn small_moves_run_side_by_side_and_large_moves_one_after_another() {
    assert_eq!(started(&pending(MIB), GIB, 1), 8);
    assert_eq!(started(&pending(100 * MIB), GIB, 1), 3);
    assert_eq!(started(&pending(100 * MIB), 8 * MIB, 3), 1);
    assert_eq!(started(&pending(6 * GIB), GIB, 3), 1);
}

#[test]
fn the_next_large_move_starts_shortly_before_the_running_move_ends() {
    assert_eq!(started(&one_copying(6 * GIB, 5 * GIB, 200 * MIB), GIB, 1), 0);
    assert_eq!(started(&one_copying(6 * GIB, 6 * GIB - MIB, 200 * MIB), GIB, 1), 1);
}

#[test]
fn a_target_adds_a_source_only_while_neither_it_nor_the_throttle_is_the_limit() {
    assert_eq!(started(&one_copying(6 * GIB, GIB, 32 * MIB), GIB, 3), 1);
    assert_eq!(started(&one_copying(6 * GIB, GIB, 10 * MIB), GIB, 3), 0);
    assert_eq!(started(&one_copying(6 * GIB, GIB, 32 * MIB), 40 * MIB, 3), 0);
}

#[test]
fn a_blocked_large_move_does_not_hold_up_its_source() {
    let mut plan = pending(6 * GIB);
    plan.moves[0].gain = Some(member(8));
    plan.moves[0].stage =
        Stage::Blocked { at: Step::Copying, reason: Obstacle::TargetDown(node(8)) };

    assert_eq!(started(&plan, GIB, 1), 1);
}
