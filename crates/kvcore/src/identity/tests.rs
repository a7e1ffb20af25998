use std::collections::BTreeSet;

use placement::PartitionId;

use super::*;
use crate::cluster::tests::bootstrapped;
use crate::cluster::{Recovery, recover_cluster_state};
use crate::codec;
use crate::ids::ReplicaId;

fn started(lineage: &Lineage, random: u64) -> (Lineage, Incarnation) {
    let mut lineage = lineage.clone();
    let incarnation = lineage.start(random);
    (lineage, incarnation)
}

fn verdict(admitted: Incarnation, (lineage, offered): &(Lineage, Incarnation)) -> Verdict {
    classify_peer(Some(admitted), *offered, lineage.includes(admitted))
}

#[test]
fn a_descendant_is_new_however_many_starts_later_and_anything_else_is_outdated() {
    let first = started(&Lineage::default(), 1);
    let (second, sibling) = (started(&first.0, 2), started(&first.0, 3));
    let later = |from: &(Lineage, Incarnation)| {
        (10..10_000).fold(from.clone(), |(mut lineage, _), random| {
            let incarnation = lineage.start(random);
            (lineage, incarnation)
        })
    };
    assert_eq!(verdict(second.1, &second), Verdict::Known);
    assert_eq!(verdict(second.1, &later(&second)), Verdict::New);
    for other in [&first, &sibling, &later(&sibling)] {
        assert_eq!(verdict(second.1, other), Verdict::Outdated);
    }
}

#[test]
fn a_declared_directory_outranks_its_rival_even_with_a_clock_that_is_behind() {
    let mut rival = Lineage::default();
    rival.declare(5_000, Incarnation::default());
    let rival = started(&rival, 1);
    let mut declared = Lineage::default();
    declared.declare(10, rival.1);
    let declared = started(&declared, 2);
    assert_eq!(verdict(rival.1, &declared), Verdict::New);
    assert_eq!(verdict(declared.1, &started(&rival.0, 3)), Verdict::Outdated);
}

#[test]
fn where_two_sides_reject_each_other_the_weaker_one_stops() {
    use Verdict::{Duplicate, Known, New, Outdated};
    // Each row has the verdicts of the dialer and the acceptor, whether each has a majority, and
    // whether each stops.
    for (verdicts, majorities, stops) in [
        ((Known, New), (false, false), (false, false)),
        ((Duplicate, Outdated), (false, true), (false, true)),
        ((Outdated, Duplicate), (true, true), (true, false)),
        ((Outdated, Known), (false, true), (false, true)),
        ((Outdated, New), (false, false), (false, true)),
        ((Outdated, New), (false, true), (true, false)),
        ((Outdated, New), (true, true), (true, false)),
        ((Outdated, Outdated), (true, false), (false, true)),
        ((Outdated, Outdated), (true, true), (true, false)),
    ] {
        let introduction = |has_majority| Introduction { has_majority, ..Introduction::default() };
        let (one, other) = (introduction(majorities.0), introduction(majorities.1));
        let dialler = HandshakeSide { introduction: &one, verdict: verdicts.0 };
        let acceptor = HandshakeSide { introduction: &other, verdict: verdicts.1 };
        let is_stop = |outcome| matches!(outcome, HandshakeOutcome::Stop(_));
        let found = (
            is_stop(HandshakeOutcome::of(dialler, acceptor, true)),
            is_stop(HandshakeOutcome::of(acceptor, dialler, false)),
        );
        assert_eq!(found, stops, "{verdicts:?} {majorities:?}");
    }
}

const PARTITION: PartitionId = PartitionId::new(1);

/// Returns a recovery of group 0, the first replica ID that the recovery did not know, and a
/// replica ID allocated after it.
fn recovery() -> (Recovery, ReplicaId, ReplicaId) {
    let before = bootstrapped(&["a", "b", "c"]);
    let after = recover_cluster_state(
        &before,
        (NodeId::from_u128(1), Incarnation::default()),
        &BTreeSet::new(),
        0,
    );
    (after.recoveries[0].clone(), before.next_replica, after.next_replica)
}

fn discarded(recovery: &Recovery, replicas: Vec<ReplicaId>) -> OperatorDecisions {
    let mut decisions = OperatorDecisions::default();
    let fence = Fence::LeftOut { recovery: recovery.info(), partitions: vec![PARTITION], replicas };
    assert!(decisions.discard(&fence));
    decisions
}

#[test]
fn only_the_replicas_that_a_fence_lists_are_discarded() {
    let (recovery, unknown, later) = recovery();
    let decisions = discarded(&recovery, vec![unknown]);
    assert_eq!(codec::decode::<OperatorDecisions>(&codec::encode(&decisions)).unwrap(), decisions);
    assert!(decisions.may_discard(&recovery, PARTITION, unknown));
    for (partition, replica) in [
        (PARTITION, ReplicaId(unknown.get() + 1)),
        (PARTITION, later),
        (PartitionId::new(2), unknown),
    ] {
        assert!(!decisions.accepts(recovery.id(), partition, replica));
        assert!(!decisions.may_discard(&recovery, partition, replica));
    }
}

#[test]
fn below_level_14_an_accepted_recovery_discards_only_the_replicas_that_it_dropped() {
    let (recovery, unknown, later) = recovery();
    let decisions = discarded(&recovery, Vec::new());
    assert_eq!(codec::encode(&decisions)[0], 1, "older versions read it");
    let may_discard = |replica| decisions.may_discard(&recovery, PARTITION, replica);
    assert_eq!([ReplicaId(1), unknown, later].map(may_discard), [false, true, false]);
    assert!(!OperatorDecisions::default().may_discard(&recovery, PARTITION, unknown));
}
