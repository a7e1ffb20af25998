//! Golden-file tests of the complete transition relation and of every explanation.

use std::fmt::Write as _;

use super::harness::{member, node, plan_of};
use super::scenarios::{check, testdata};
use crate::ids::PlanId;
use crate::moves::Move;
use crate::stage::{AbortReason, Obstacle, Stage, Step, Transition};
use crate::why::why;

fn transitions() -> Vec<(&'static str, Transition)> {
    vec![
        ("admit", Transition::Admit),
        ("skip", Transition::Skip),
        ("installed", Transition::Installed),
        ("lost", Transition::Lost),
        ("fell behind", Transition::FellBehind),
        ("verified", Transition::Verified),
        ("published", Transition::Published),
        ("swapped", Transition::Swapped),
        ("retire", Transition::Retire),
        ("retired", Transition::Retired),
        ("ended", Transition::Ended),
        ("block", Transition::Block(Obstacle::TargetDown(node(4)))),
        ("unblock", Transition::Unblock),
        ("cancel", Transition::Abort(AbortReason::Cancelled)),
        ("supersede", Transition::Abort(AbortReason::Superseded(PlanId(2)))),
    ]
}

#[test]
fn the_transition_relation_matches_its_golden_file() {
    let mut stages: Vec<Stage> = Step::ALL.into_iter().map(Stage::Running).collect();
    stages.extend([Stage::Done, Stage::Aborted(AbortReason::Cancelled)]);
    let mut text = String::new();
    for stage in &stages {
        for (name, transition) in transitions() {
            let next = match stage.after(&transition) {
                Ok(next) => next.name(),
                Err(_) => "-",
            };
            writeln!(text, "{:<12} {name:<12} {next}", stage.name()).unwrap();
        }
    }
    check(&testdata().join("relation.txt"), &text);
}

#[test]
fn a_blocked_move_has_the_same_transitions_as_its_step() {
    for step in Step::ALL {
        let reason = Obstacle::VoterDown(node(2));
        let blocked = Stage::Blocked { at: step, reason };
        for (_, transition) in transitions() {
            let unblocked = Stage::Running(step).after(&transition);
            assert_eq!(blocked.after(&transition).ok(), unblocked.ok());
        }
    }
}

#[test]
fn a_partition_without_a_majority_does_not_block_publication() {
    for step in Step::ALL {
        let blocked = Stage::Blocked { at: step, reason: Obstacle::NoMajority };
        for (_, transition) in transitions() {
            let unblocked = Stage::Running(step).after(&transition).ok();
            let next = match transition == Transition::Published && step.is_before_publication() {
                true => Some(Stage::Blocked { at: Step::Swapping, reason: Obstacle::NoMajority }),
                false => unblocked,
            };
            assert_eq!(blocked.after(&transition).ok(), next);
        }
    }
}

#[test]
fn every_cause_is_explained_with_the_command_that_helps() {
    let range = "key hashes 00 to 3f".to_owned();
    let reasons = [
        Obstacle::TargetDown(node(4)),
        Obstacle::VoterDown(node(2)),
        Obstacle::OldOwnerDown(node(3)),
        Obstacle::TargetDiskFull(node(4)),
        Obstacle::TransferTooSlow(node(4), 3),
        Obstacle::TransferFailing(node(4), "the source is gone".to_owned()),
        Obstacle::Mismatch { node: node(4), range },
        Obstacle::NoMajority,
    ];
    let differs = AbortReason::Mismatch { node: node(4), range: "key hashes 00 to 3f".to_owned() };
    let blocked = reasons.map(|reason| Stage::Blocked { at: Step::Copying, reason });
    let running = Step::ALL.map(Stage::Running);
    let ended = [Stage::Done, Stage::Aborted(AbortReason::Cancelled), Stage::Aborted(differs)];
    let mut text = String::new();
    for stage in blocked.into_iter().chain(running).chain(ended) {
        let partition = placement::PartitionId::new(0);
        let mut mv = Move::new(partition, Some(member(4)), Some(member(3)), 0);
        mv.stage = stage;
        let name = |id: placement::NodeId| format!("n{}", id.as_u128());
        let plan = plan_of(vec![mv]);
        let explanation = why(&plan, &plan.moves[0], 1 << 20, name, |_| true);
        let command = explanation.command.as_deref().unwrap_or("-");
        writeln!(text, "{}\n  {}\n  {command}", plan.moves[0].stage.name(), explanation.reason)
            .unwrap();
    }
    check(&testdata().join("why.txt"), &text);
}
