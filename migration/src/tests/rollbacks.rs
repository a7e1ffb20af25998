//! Tests that a rollback reuses the earlier gate only for the same generation, and only while no
//! mismatch is known.

use std::collections::BTreeSet;

use placement::PartitionId;

use super::harness::{Harness, member};
use crate::{
    Advance, AdvanceContext, EarlierGate, Gate, Installation, LogIndex, Move, Observed, Obstacle,
    ReplicaId, Stage, Step, Transition, Verification, installation_wanted, next_advance,
    verification_wanted,
};

const GATE: Gate = Gate { index: LogIndex(5), digest: 1 };

/// Returns a move in which replica 4 replaces replica 3 and is catching up to watermark 10.
fn catching_up(earlier_gate: Option<EarlierGate>) -> (Move, Observed) {
    let mv = Move::back_to(PartitionId::new(0), member(4), Some(member(3)), 0);
    let (stage, watermark) = (Stage::Running(Step::CatchingUp), Some(LogIndex(10)));
    (Move { stage, watermark, earlier_gate, ..mv }, Harness::new(&[1, 2, 3, 4], &[]).observed)
}

/// Returns the update to log, and whether the leader starts a comparison.
fn decide(mv: &Move, observed: &Observed) -> (Advance, bool) {
    let owners = [1, 2, 3].map(member);
    let (staying, down) = (&owners[..2], &BTreeSet::new());
    let context = AdvanceContext {
        owners: &owners,
        staying,
        down,
        full: &[].into(),
        grace_over: false,
        now_ms: 0,
    };
    (next_advance(mv, observed, &context), verification_wanted(mv, observed, &owners, staying))
}

#[test]
fn the_gate_records_the_generation_of_the_old_replica_only_if_it_was_compared() {
    for (compared, recorded) in [(vec![1, 2, 3, 4], Some(30)), (vec![1, 2, 4], None)] {
        let (mut mv, mut observed) = catching_up(None);
        let replicas = compared.iter().copied().map(ReplicaId).collect();
        let generations = compared.iter().map(|id| (ReplicaId(*id), 10 * id)).collect();
        observed.verification =
            Some(Verification::Agreed { index: LogIndex(10), digest: 1, replicas, generations });
        mv.advance(&decide(&mv, &observed).0, 0).unwrap();
        assert_eq!(mv.gate_of_old_replica().map(|it| it.generation), recorded);
        mv.restart(0);
        assert_eq!(mv.gate_of_old_replica(), None);
    }
}

#[test]
fn only_a_caught_up_replica_of_the_same_generation_passes_without_a_comparison() {
    let earlier = Some(EarlierGate { gate: GATE, generation: 7 });
    // Columns: the earlier gate, the reported generation and index, whether a mismatch is known,
    // and the expected (passes, is queried, is compared).
    for (record, reported, is_mismatch_known, expected) in [
        (earlier, Some((7, 10)), false, (true, false, false)),
        (earlier, None, false, (false, true, false)),
        (earlier, Some((7, 9)), false, (false, true, false)),
        (earlier, Some((8, 10)), false, (false, false, true)),
        (earlier, Some((7, 10)), true, (false, false, true)),
        (None, Some((7, 10)), false, (false, false, true)),
    ] {
        let (mv, mut observed) = catching_up(record);
        observed.is_mismatch_known = is_mismatch_known;
        observed.installations.extend(reported.map(|(generation, applied)| Installation {
            replica: ReplicaId(4),
            generation,
            applied: LogIndex(applied),
        }));
        let (advance, is_compared) = decide(&mv, &observed);
        let is_queried = installation_wanted(&mv, &observed).is_some();
        let passes = advance.transition == Some(Transition::Verified);
        assert_eq!((passes, is_queried, is_compared), expected, "{record:?} {reported:?}");
        assert_eq!(advance.gate, passes.then_some(GATE));
    }
}

#[test]
fn a_comparison_that_the_earlier_plan_started_does_not_replace_the_earlier_gate() {
    let (mv, mut observed) = catching_up(Some(EarlierGate { gate: GATE, generation: 7 }));
    let (index, replicas) = (LogIndex(10), [1, 2, 3, 4].map(ReplicaId).into());
    observed.verification =
        Some(Verification::Agreed { index, digest: 2, replicas, generations: Vec::new() });
    assert_eq!(decide(&mv, &observed).0.gate, None);
    observed.installations.push(Installation {
        replica: ReplicaId(4),
        generation: 7,
        applied: index,
    });
    assert_eq!(decide(&mv, &observed).0.gate, Some(GATE));
}

#[test]
fn a_mismatch_before_publication_revokes_a_reused_gate() {
    let (mv, mut observed) = catching_up(Some(EarlierGate { gate: GATE, generation: 7 }));
    let mv = Move { stage: Stage::Running(Step::Verified), gate: Some(GATE), ..mv };
    assert_eq!(decide(&mv, &observed).0.transition, None);
    observed.is_mismatch_known = true;
    assert_eq!(decide(&mv, &observed).0.transition, Some(Transition::FellBehind));
}

#[test]
fn a_mismatch_after_the_swap_leaves_no_gate_to_reuse() {
    let (stage, mv) = (Stage::Running(Step::Serving), catching_up(None).0);
    let mut mv = Move { stage, gate: Some(GATE), old_replica_generation: Some(7), ..mv };
    let mismatch = Obstacle::Mismatch { node: member(3).node, range: Default::default() };
    mv.advance(&Advance::to(Transition::Block(mismatch)), 0).unwrap();
    assert_eq!(mv.gate_of_old_replica(), None);
}
