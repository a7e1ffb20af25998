//! Tests of automatic eviction and repair.

use std::assert_matches;
use std::time::Duration;

use super::*;

fn down_for(nodes: &[(u128, u64)]) -> BTreeMap<NodeId, Duration> {
    nodes.iter().map(|(node, seconds)| (id(*node), Duration::from_secs(*seconds))).collect()
}

fn one(node: u128) -> BTreeSet<NodeId> {
    BTreeSet::from([id(node)])
}

#[test]
fn overdue_nodes_are_evicted_one_at_a_time_and_never_a_whole_zone() {
    let mut log = Log::new(6);
    let six = down_for(&[(4, 600), (5, 700), (1, 900)]);
    assert_eq!(overdue(&log.state, &six), None, "all are up again");
    log.set_health(4, Health::Down);
    assert_eq!(overdue(&log.state, &down_for(&[(4, 599)])), None);
    assert_eq!(overdue(&log.state, &six), Some((one(4), Ok(()))));

    log.set_health(1, Health::Down);
    let zone = RepairObstacle::ZoneDown("a".parse().unwrap());
    assert_eq!(overdue(&log.state, &six), Some((one(1), Err(zone))));
    log.set_health(1, Health::Up);

    let maintenance = |on| ClusterCommand::SetMaintenance { node: id(4), on };
    assert_eq!(log.submit(maintenance(true)), done());
    assert_eq!(overdue(&log.state, &six), None, "it is expected back");
    assert_eq!(log.submit(maintenance(false)), done());
    let off = SettingsChange { repair_after_ms: Some(0), ..SettingsChange::default() };
    assert_eq!(log.submit(ClusterCommand::Configure(off)), done());
    assert_eq!(overdue(&log.state, &six), None);
    let sooner = SettingsChange { repair_after_ms: Some(1000), ..SettingsChange::default() };
    assert_eq!(log.submit(ClusterCommand::Configure(sooner)), done());
    assert_eq!(overdue(&log.state, &down_for(&[(4, 1)])), Some((one(4), Ok(()))));

    let proposal = log.automatic(&[Change::Remove(id(4))]);
    assert_matches!(log.apply(proposal), ClusterOutcome::Planned(_));
    assert_eq!(overdue(&log.state, &six), None, "an eviction is in progress");
    log.set_health(5, Health::Down);
    assert_eq!(overdue(&log.state, &down_for(&[(4, 9), (5, 0)])), None, "it may come back");
    assert_eq!(log.state.pending_evictions(), [Change::Remove(id(4))]);
    let both = BTreeSet::from([id(4), id(5)]);
    assert_eq!(
        overdue(&log.state, &six),
        Some((both, Ok(()))),
        "the repair is stalled on the second node"
    );
    let second = log.automatic(&[Change::Remove(id(4)), Change::Remove(id(5))]);
    log.state.level = Level::RECOVERY_HISTORY;
    let rejected = log.apply(second.clone());
    assert_matches!(rejected, ClusterOutcome::Rejected(ClusterRejection::PlanInProgress { .. }));
    log.state.level = Level::STALLED_PLAN_DETECTION;
    assert_matches!(log.apply(second), ClusterOutcome::Planned(_));
}

/// Blocks the moves of partitions without a majority, and verifies the other moves.
fn verify_the_rest(log: &mut Log, plan: PlanId, stuck: &BTreeSet<PartitionId>) {
    let block = Advance::to(Transition::Block(Obstacle::NoMajority));
    let numbered = log.state.plan(plan).unwrap().numbered();
    let moves = numbered.filter(|(_, mv)| stuck.contains(&mv.partition));
    let moves: Vec<_> = moves.map(|(id, _)| (id, Some(Step::Pending), block.clone())).collect();
    let epoch = log.state.epoch();
    assert_eq!(log.submit(ClusterCommand::Advance { epoch, moves, at_ms: 6_000 }), done());
    assert_matches!(log.publish(plan), ClusterOutcome::Rejected(ClusterRejection::NotReady { .. }));
    log.verify(plan);
}

#[test]
fn partitions_without_a_majority_do_not_block_the_repair_of_others() {
    let (mut log, stuck) = two_dead();
    for node in [4, 5] {
        let proposal = log.automatic(&[Change::Remove(id(node))]);
        let ClusterOutcome::Planned(repair) = log.apply(proposal) else {
            panic!("it was rejected")
        };
        verify_the_rest(&mut log, repair, &stuck);
        assert_eq!(log.publish(repair), done());
        assert!(!log.state.is_evicted(id(node)), "its return would help");
        let is_stuck = |partition: &PartitionId| stuck.contains(partition);
        assert!(
            log.state.without_majority().keys().all(is_stuck),
            "no other partition lost its majority"
        );
        log.advance(repair, Step::Swapping, &Advance::to(Transition::Swapped));
        assert!(log.state.plan(repair).unwrap().is_serving());
    }
    assert_eq!(log.state.without_majority().len(), stuck.len());
    let needed = ClusterOutcome::Rejected(ClusterRejection::StillNeeded { node: id(4) });
    assert_eq!(log.submit(ClusterCommand::Evict(id(4))), needed);
    log.set_health(4, Health::Up);
    assert!(log.state.without_majority().is_empty());
}

#[test]
fn a_node_that_returns_to_restore_a_majority_leaves_like_a_drained_node() {
    let (mut log, stuck) = two_dead();
    let plan = log.plan(&[Change::Remove(id(4)), Change::Remove(id(5))]);
    verify_the_rest(&mut log, plan, &stuck);
    assert_eq!(log.publish(plan), done());
    log.set_health(4, Health::Up);
    assert_eq!(node_state(&log.state, id(4)), NodeState::Draining);
    log.advance_if(plan, &Advance::to(Transition::Unblock), Stage::lacks_majority);
    log.advance(plan, Step::Swapping, &Advance::to(Transition::Swapped));
    log.finish(plan);
    assert!(matches!(log.phase(plan), Phase::Finished { .. }), "{:?}", log.phase(plan));
    assert!(!log.state.is_evicted(id(4)) && log.state.is_evicted(id(5)));
}

#[test]
fn no_node_is_evicted_if_the_others_cannot_hold_all_replicas() {
    let mut log = Log::new(3);
    log.set_health(3, Health::Down);
    let proposal = log.automatic(&[Change::Remove(id(3))]);
    let rejected = log.apply(proposal);
    let is_redundancy = |rule: &String| rule == "redundancy";
    assert_matches!(
        &rejected,
        ClusterOutcome::Rejected(ClusterRejection::Unprotected { rule, .. }) if is_redundancy(rule)
    );
    assert!(log.state.plans.is_empty());
}

#[test]
fn a_repair_preserves_the_draft_and_the_grace_period_of_an_earlier_plan() {
    let mut log = Log::new(6);
    let joined = log.plan(&[Change::Join(log.spec(11))]);
    log.serve(joined);
    assert!(log.state.plan(joined).unwrap().has_grace());
    log.stage(&[Change::Drain(id(5))]);
    log.set_health(3, Health::Down);
    let proposal = log.automatic(&[Change::Remove(id(3))]);
    let ClusterOutcome::Planned(repair) = log.apply(proposal) else { panic!("it was rejected") };
    assert_eq!(log.state.draft, [Change::Drain(id(5))]);
    log.verify(repair);
    assert_eq!(log.publish(repair), done());
    assert!(log.state.is_evicted(id(3)));
    assert!(log.state.plan(joined).unwrap().has_grace(), "its old replicas still exist");
}

#[test]
fn a_node_with_a_full_disk_is_the_last_choice_for_a_voter_in_its_zone() {
    for (full, chosen) in [(vec![], 5), (vec![5], 8), (vec![5, 8], 5)] {
        let full: BTreeSet<NodeId> = full.into_iter().map(id).collect();
        let votes = |log: &Log| log.state.group0.iter().any(|member| member.node == id(chosen));

        let mut log = Log::new(9);
        log.state.level = Level::FLOOR;
        log.set_health(2, Health::Down);
        let choose = ClusterCommand::ChooseGroup0 { without: [id(2)].into(), full: full.clone() };
        assert_eq!(log.submit(choose), done());
        assert!(votes(&log), "after a failure, with {full:?}");

        let mut log = Log::new(9);
        log.state.level = Level::FLOOR;
        let plan = log.plan(&[Change::Drain(id(2))]);
        log.verify(plan);
        let base_epoch = log.state.epoch();
        assert_eq!(
            log.submit(ClusterCommand::Publish { plan, base_epoch, at_ms: 7_000, full }),
            done()
        );
        assert!(votes(&log), "after a drain");
    }
}

#[test]
fn group_0_replaces_a_down_voter_and_can_choose_it_again() {
    let voters = |log: &Log| -> BTreeSet<u128> {
        log.state.group0.iter().map(|member| member.node.as_u128()).collect()
    };
    let choose = |log: &mut Log, without: &[u128]| {
        let without = without.iter().copied().map(id).collect();
        log.submit(ClusterCommand::ChooseGroup0 { without, full: [].into() })
    };
    let mut log = Log::new(6);
    assert_eq!(voters(&log), [1, 2, 3].into());
    assert_eq!(outdated_group0(&log.state, &down_for(&[(2, 900)])), None);
    let rejected = choose(&mut log, &[2]);
    assert_eq!(rejected, ClusterOutcome::Rejected(ClusterRejection::NotDown { node: id(2) }));
    log.set_health(2, Health::Down);
    assert_eq!(outdated_group0(&log.state, &down_for(&[(2, 900)])), Some([id(2)].into()));
    assert_eq!(choose(&mut log, &[2]), done());
    assert_eq!(voters(&log), [1, 3, 5].into(), "n5 is in the same zone");
    assert_eq!(outdated_group0(&log.state, &down_for(&[(2, 900)])), None, "one at a time");
    log.set_health(1, Health::Down);
    assert_eq!(choose(&mut log, &[1, 2]), done());
    assert_eq!(voters(&log), [1, 3, 5].into(), "the last change is still in progress");
    let retired = ClusterCommand::RetireGroup0 { epoch: log.state.epoch() };
    assert_eq!(log.submit(retired), done());
    assert_eq!(choose(&mut log, &[1, 2]), done());
    assert_eq!(voters(&log), [3, 4, 5].into());

    let five = SettingsChange { group0_voters: Some(5), ..SettingsChange::default() };
    assert_eq!(log.submit(ClusterCommand::Configure(five)), done());
    log.set_health(1, Health::Up);
    log.state.group0_former.clear();
    assert_eq!(choose(&mut log, &[2]), done());
    assert_eq!(voters(&log), [1, 3, 4, 5, 6].into());

    let mut three = Log::new(3);
    three.set_health(2, Health::Down);
    assert_eq!(choose(&mut three, &[2]), done());
    assert_eq!(voters(&three), [1, 2, 3].into(), "no node can replace it");
}

#[test]
fn a_retired_replica_is_not_a_member_even_if_the_move_that_added_it_is_open() {
    let mut log = Log::new(3);
    let first = log.plan(&[log.replace(1, 11)]);
    log.serve(first);
    log.advance(first, Step::Serving, &Advance::to(Transition::Retire));
    let second = log.plan(&[log.replace(11, 1)]);
    log.serve(second);
    let mv = &log.state.plan(second).unwrap().moves[0];
    let (group, old) = (GroupId::of_partition(mv.partition), mv.lose.unwrap());
    assert!(log.state.may_be_member(group, old.replica));
    log.advance(second, Step::Serving, &Advance::to(Transition::Retire));
    // If n1 is lost now, the first plan waits for a repair, which must be able to place a new
    // replica on n11.
    assert!(!log.state.may_be_member(group, old.replica));
}

#[test]
fn nodes_that_may_form_a_majority_after_a_swap_are_not_evicted() {
    for level in [Level::BACKUPS_AND_MIRRORS, Level::OVERLAPPING_PLAN_RECOVERY] {
        let mut log = Log::new(3);
        log.state.level = level;
        let both = vec![Change::Remove(id(2)), Change::Remove(id(11))];
        for changes in [vec![log.replace(1, 11)], both] {
            let plan = log.plan(&changes);
            log.verify(plan);
            assert_eq!(log.publish(plan), done());
        }
        for node in [2, 11] {
            assert_eq!(
                log.state.is_evicted(id(node)),
                level == Level::BACKUPS_AND_MIRRORS,
                "n{node} at {level}"
            );
        }
    }
}
