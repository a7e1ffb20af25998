use super::explore::Coverage;
use super::invariants::Invariant;
use super::state::{Action, State};
use super::{Bounds, MoveModel, Rule};

const PLAN: Bounds = Bounds { plans: 1, ..Bounds::NOTHING };

const PROPOSE: Action = Action::Propose { by_deposed: false, is_late: false };

/// The steps of a plan until group 0's leader has proposed to retire the old replica.
const UNTIL_RETIREMENT: [Action; 16] = [
    Action::Replace { old: 0, new: 3 },
    Action::Elect(2),
    PROPOSE,
    Action::Reconcile,
    Action::Transfer { slot: 3, is_corrupt: false },
    PROPOSE,
    Action::Compare,
    PROPOSE,
    PROPOSE,
    Action::Reconcile,
    Action::Reconcile,
    Action::EndGrace,
    PROPOSE,
    Action::Compare,
    PROPOSE,
    Action::Propose { by_deposed: false, is_late: true },
];

fn holds(bounds: Bounds) -> Coverage {
    let explored = MoveModel::new(bounds, None).explore();
    println!("{bounds:?}: {explored}");
    assert!(explored.violation.is_none(), "{explored}");
    explored.coverage
}

/// Asserts that disabling a rule violates an invariant, which shows that the model can fail.
fn fails_without(rule: Rule, bounds: Bounds, invariant: Invariant) {
    fails_after(&[], rule, bounds, invariant);
}

fn fails_after(path: &[Action], rule: Rule, bounds: Bounds, invariant: Invariant) {
    let explored =
        MoveModel::new(bounds, Some(rule)).after(path).checking_only(invariant).explore();
    println!("{rule:?}: {explored}");
    assert!(explored.violation.is_some(), "no violation without the rule");
    let (all, path) = (MoveModel::new(bounds, None), [path, &explored.path()].concat());
    let mut state = State::bootstrapped(&bounds);
    for action in &path {
        state = all.next(&state, action).unwrap_or(state);
        assert!(all.converges(&state), "the same steps also fail with the rule");
    }
}

#[test]
fn a_plan_keeps_all_invariants_while_clients_write() {
    holds(Bounds { writes: 2, ..PLAN });
}

#[test]
fn a_plan_ends_whenever_a_node_stops() {
    holds(Bounds { stops: 1, ..PLAN });
}

#[test]
fn a_plan_ends_whenever_a_node_is_lost() {
    holds(Bounds { losses: 1, ..PLAN });
}

#[test]
fn a_partition_is_repaired_or_recovered_whenever_two_nodes_are_lost() {
    let coverage = holds(Bounds { losses: 2, ..PLAN });
    assert!(coverage.repairs > 0 && coverage.recoveries > 0, "{coverage:?}");
}

#[test]
fn a_corrupt_replica_never_counts() {
    holds(Bounds { wrong_copies: 1, ..PLAN });
}

#[test]
fn a_stale_view_does_no_harm() {
    holds(Bounds { old_views: 1, ..PLAN });
}

#[test]
fn a_deposed_leader_does_no_harm() {
    holds(Bounds { depositions: 1, ..PLAN });
}

#[test]
fn delayed_commands_and_destroy_requests_do_no_harm() {
    holds(Bounds { delays: 2, ..PLAN });
}

#[test]
fn a_second_plan_or_a_rollback_may_follow_at_any_time() {
    assert!(holds(Bounds { plans: 2, ..PLAN }).rollbacks > 0);
}

const POLICY: Bounds = Bounds { policy_plans: true, ..PLAN };

#[test]
fn a_new_factor_or_a_rebalance_keeps_all_invariants_through_faults() {
    for first in
        [Action::SetFactor(1), Action::SetFactor(2), Action::Rebalance(0), Action::Rebalance(1)]
    {
        let bounds = Bounds { writes: 1, stops: 1, ..POLICY };
        let model = MoveModel::new(bounds, None);
        // One of the nodes may be the primary already.
        if model.next(&State::bootstrapped(&bounds), &first).is_some() {
            let explored = model.after(&[first]).explore();
            assert!(explored.violation.is_none(), "{explored}");
        }
    }
}

#[test]
fn any_plan_or_a_rollback_may_follow_a_lower_factor() {
    for factor in [1, 2] {
        let explored = MoveModel::new(Bounds { plans: 2, ..POLICY }, None)
            .after(&[Action::SetFactor(factor)])
            .explore();
        assert!(explored.violation.is_none() && explored.coverage.rollbacks > 0, "{explored}");
    }
}

#[test]
fn a_lower_factor_ends_whenever_a_node_is_lost() {
    let explored = MoveModel::new(Bounds { losses: 1, ..POLICY }, None)
        .after(&[Action::SetFactor(2)])
        .explore();
    assert!(explored.violation.is_none(), "{explored}");
}

#[test]
fn without_rule_departing_replicas_are_compared() {
    fails_after(&[Action::SetFactor(1)], Rule::DepartingReplicasAreCompared, POLICY, Invariant::I8);
}

#[test]
fn without_rule_replicas_are_compared() {
    fails_without(Rule::ReplicasAreCompared, Bounds { wrong_copies: 1, ..PLAN }, Invariant::I8);
}

/// Returns the steps of a plan until its new owner is serving and the old replica is in its grace
/// period.
fn until_serving() -> Vec<Action> {
    [&UNTIL_RETIREMENT[..11], &[PROPOSE]].concat()
}

#[test]
fn a_rollback_publishes_without_a_comparison_and_deletes_nothing_without_one() {
    let bounds = Bounds { plans: 2, ..PLAN };
    let (model, mut state) = (MoveModel::new(bounds, None), State::bootstrapped(&bounds));
    let rollback = [Action::RollBack, PROPOSE, PROPOSE, PROPOSE];
    for action in [&until_serving()[..], &rollback].concat() {
        state = model.next(&state, &action).unwrap_or_else(|| panic!("{action:?} is impossible"));
    }
    assert_eq!(state.cluster.epoch().get(), 3);
    let (path, _) = model.healing(&state);
    let position = |is_wanted: fn(&Action) -> bool| path.iter().position(is_wanted).unwrap();
    assert!(
        position(|it| *it == Action::Compare)
            < position(|it| matches!(it, Action::RequestDestroy { .. }))
    );
}

#[test]
fn a_rollback_never_reuses_an_old_replica_that_installed_a_corrupt_snapshot() {
    let bounds = Bounds { plans: 2, wrong_copies: 1, ..PLAN };
    let path = [until_serving(), vec![Action::Reinstall(0)]].concat();
    let explored = MoveModel::new(bounds, None).after(&path).explore();
    assert!(explored.violation.is_none() && explored.coverage.rollbacks > 0, "{explored}");
    fails_after(&path, Rule::GenerationsAreChecked, bounds, Invariant::I8);
}

#[test]
fn without_rule_transfers_come_first() {
    fails_without(Rule::TransfersComeFirst, PLAN, Invariant::I8);
}

#[test]
fn without_rule_new_voters_are_caught_up() {
    fails_without(Rule::NewVotersAreCaughtUp, Bounds { losses: 1, ..PLAN }, Invariant::I8);
}

#[test]
fn without_rule_old_owners_follow() {
    fails_without(Rule::OldOwnersFollow, PLAN, Invariant::I9);
}

#[test]
fn without_rule_leaders_hand_over() {
    fails_without(Rule::LeadersHandOver, PLAN, Invariant::I12);
}

#[test]
fn without_rule_old_views_keep_still() {
    fails_without(Rule::OldViewsKeepStill, Bounds { old_views: 1, ..PLAN }, Invariant::I9);
}

#[test]
fn without_rule_grace_is_kept() {
    fails_without(Rule::GraceIsKept, PLAN, Invariant::Grace);
}

#[test]
fn without_rule_owners_are_compared_again() {
    fails_without(Rule::OwnersAreComparedAgain, PLAN, Invariant::I9);
}

#[test]
fn without_rule_group_0_goes_first() {
    fails_without(Rule::Group0GoesFirst, PLAN, Invariant::I9);
}

#[test]
fn without_rule_removal_is_proven() {
    fails_without(Rule::RemovalIsProven, PLAN, Invariant::I9);
}

#[test]
fn without_rule_orders_are_repeated() {
    fails_without(Rule::OrdersAreRepeated, Bounds { stops: 1, ..PLAN }, Invariant::I12);
}

#[test]
fn without_rule_the_lost_are_not_waited_for() {
    fails_without(Rule::TheLostAreNotWaitedFor, Bounds { losses: 1, ..PLAN }, Invariant::I12);
}

#[test]
fn without_rule_targets_are_learners() {
    fails_without(Rule::TargetsAreLearners, PLAN, Invariant::I8);
}

#[test]
fn without_rule_mismatch_aborts() {
    fails_without(Rule::MismatchAborts, Bounds { wrong_copies: 1, ..PLAN }, Invariant::I12);
}

#[test]
fn without_rule_staying_voters_are_healthy() {
    fails_without(Rule::StayingVotersAreHealthy, Bounds { stops: 1, ..PLAN }, Invariant::Gate);
}

#[test]
fn without_rule_lag_is_checked_again() {
    fails_without(Rule::LagIsCheckedAgain, Bounds { writes: 2, ..PLAN }, Invariant::Gate);
}

#[test]
fn without_rule_publication_is_conditional() {
    fails_without(Rule::PublicationIsConditional, Bounds { delays: 1, ..PLAN }, Invariant::I8);
}

#[test]
fn without_rule_majorities_are_recovered() {
    fails_without(
        Rule::MajoritiesAreRecovered,
        Bounds { plans: 0, losses: 2, ..PLAN },
        Invariant::I12,
    );
}

#[test]
fn without_rule_swaps_are_joint() {
    fails_without(Rule::SwapsAreJoint, Bounds { writes: 1, losses: 1, ..PLAN }, Invariant::I1);
}

#[test]
fn without_rule_owners_are_healthy() {
    fails_without(Rule::OwnersAreHealthy, Bounds { losses: 1, ..PLAN }, Invariant::I9);
}

#[test]
fn without_rule_orders_name_the_replica() {
    fails_without(Rule::OrdersNameTheReplica, Bounds { plans: 2, ..PLAN }, Invariant::I9);
}

#[test]
fn without_rule_cancel_comes_before_publication() {
    fails_without(Rule::CancelComesBeforePublication, PLAN, Invariant::I7);
}

#[test]
fn without_rule_cancel_drops_learners() {
    fails_without(Rule::CancelDropsLearners, PLAN, Invariant::I12);
}

#[test]
fn without_rule_repairs_go_first() {
    fails_without(Rule::RepairsGoFirst, Bounds { losses: 1, ..PLAN }, Invariant::I12);
}

#[test]
fn without_rule_steps_are_expected() {
    fails_after(
        &UNTIL_RETIREMENT,
        Rule::StepsAreExpected,
        Bounds { plans: 2, stops: 2, delays: 1, ..PLAN },
        Invariant::I9,
    );
}
