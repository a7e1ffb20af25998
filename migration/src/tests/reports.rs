//! Reports from partition leaders are untrusted input. Group 0's leader must handle any values in
//! them.

use std::collections::BTreeSet;

use placement::PartitionId;

use super::harness::{Harness, member};
use crate::ids::LogIndex;
use crate::{AdvanceContext, Move, Stage, Step, Verification, next_advance};

#[test]
fn maximal_values_in_a_report_do_not_overflow() {
    let mut harness = Harness::new(&[1, 2, 3], &[(Some(4), Some(3))]);
    for round in 0..20 {
        for it in &mut harness.observed.followers {
            (it.matched, it.transfer.retry_in_ms) = (LogIndex(u64::MAX), Some(u64::MAX));
            it.needs_snapshot = round < 5;
        }
        harness.advance_moves();
        harness.step();
        harness.verify();
        harness.publish();
    }
    assert!(harness.owners.contains(&member(4)), "{}", harness.show());
}

#[test]
fn a_comparison_verifies_a_move_only_if_it_is_recent_and_covers_all_required_replicas() {
    let mut observed = Harness::new(&[1, 2, 3, 4], &[]).observed;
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
    let mut mv = Move::new(PartitionId::new(0), Some(member(4)), Some(member(3)), 0);
    mv.stage = Stage::Running(Step::CatchingUp);
    for (watermark, changed_at, compared, verifies) in [
        (7, 7, [1, 2, 4], true),
        (8, 7, [1, 2, 4], false),
        (7, 8, [1, 2, 4], false),
        (7, 7, [1, 2, 3], false),
        (7, 7, [1, 3, 4], false),
    ] {
        let replicas = compared.map(|it| member(it).replica).into();
        observed.verification = Some(Verification::Agreed {
            index: LogIndex(7),
            digest: 1,
            replicas,
            generations: Vec::new(),
        });
        observed.conf_change_index = LogIndex(changed_at);
        mv.watermark = Some(LogIndex(watermark));
        let gate = next_advance(&mv, &observed, &context).gate;
        assert_eq!(gate.is_some(), verifies, "{watermark}, {changed_at}, {compared:?}");
    }
}

#[test]
fn progress_resets_when_a_transfer_restarts_but_not_under_a_new_leader() {
    let mut observed = Harness::new(&[1, 2, 3, 4], &[]).observed;
    observed.voters.retain(|it| *it != member(4).replica);
    let owners = [1, 2, 3].map(member);
    let (staying, down) = (&owners[..2], &BTreeSet::new());
    let context = AdvanceContext {
        owners: &owners,
        staying,
        down,
        full: &[].into(),
        grace_over: false,
        now_ms: 5000,
    };
    let mut mv = Move::new(PartitionId::new(0), Some(member(4)), Some(member(3)), 0);
    mv.stage = Stage::Running(Step::Copying);
    (mv.progress.bytes_done, mv.progress.bytes_total) = (500, 700);
    for (reported, recorded) in [((8, 700), Some(8)), ((0, 0), None)] {
        for it in &mut observed.followers {
            (it.matched, it.needs_snapshot) = (LogIndex(0), true);
            (it.transfer.bytes_done, it.transfer.bytes_total) = reported;
        }
        let progress = next_advance(&mv, &observed, &context).progress;
        assert_eq!(progress.map(|it| it.bytes_done), recorded);
    }
}
