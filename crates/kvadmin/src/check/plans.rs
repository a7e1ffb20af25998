//! Checks of plans and their checksums.

use std::collections::BTreeSet;

use kvapi::ClusterStatus;
use kvapi::moment::utc;
use kvapi::plans::{Migrations, MoveRecord, MoveStage, PlanPhase, PlanRecord};
use kvapi::words::count;

use super::{Line, Verdict};

/// Returns whether a plan may still add or remove replicas.
pub(super) fn is_open(plan: &PlanRecord) -> bool {
    let is_over = plan.phase == PlanPhase::Finished
        || (plan.phase == PlanPhase::Aborted && plan.moves.iter().all(|moved| !moved.residue));
    !is_over
}

/// Checks that no plan is stuck. A running plan or a grace period passes. A paused plan is a
/// warning, or a failure while partitions are under-replicated.
pub(super) fn plans(status: &ClusterStatus, migrations: &Migrations) -> Line {
    let paused = match status.availability.partitions_under_replicated {
        0 => Verdict::Warn,
        _ => Verdict::Fail,
    };

    let mut findings = Vec::new();
    let mut in_progress = Vec::new();
    for plan in migrations.plans.iter().filter(|plan| is_open(plan)) {
        let id = plan.id;
        // Once the new owner serves, a blocked move only delays deleting the old replica. That is
        // harmless during the grace period.
        let is_blocked = |moved: &&MoveRecord| moved.stage == MoveStage::Blocked;
        let old_replicas = plan.at(MoveStage::Retiring).filter(is_blocked).count();
        let kept = plan.at(MoveStage::Serving).filter(is_blocked).count();
        let blocked = plan.moves.iter().filter(is_blocked).count() - old_replicas - kept;

        if old_replicas > 0 {
            let detail = format!(
                "plan {id} cannot delete its old replicas yet ({old_replicas}): `kvctl migrate why`"
            );
            findings.push((Verdict::Warn, detail));
        }

        if blocked > 0 {
            let detail = format!("{blocked} moves of plan {id} are blocked: `kvctl migrate why`");
            findings.push((Verdict::Fail, detail));
        } else if plan.paused && plan.phase != PlanPhase::Aborted {
            let detail = format!("plan {id} is paused: `kvctl migrate resume`");
            findings.push((paused, detail));
        } else if plan.phase == PlanPhase::Moving && plan.copies_paused {
            let detail = format!(
                "transfers of plan {id} are paused: `kvctl migrate throttle --bytes-per-second 1GiB`"
            );
            findings.push((paused, detail));
        }

        in_progress.push(describe_open(plan, kept));
    }

    if !status.staged.is_empty() {
        findings.push((
            Verdict::Warn,
            "changes are staged, but not applied: `kvctl plan show`".to_owned(),
        ));
    }

    let pass_detail = match in_progress.is_empty() {
        true => "none in progress".to_owned(),
        false => in_progress.join("; "),
    };
    Line::new("plans", findings, pass_detail)
}

/// Describes what an open plan is doing. `kept` counts the moves that are blocked while serving.
fn describe_open(plan: &PlanRecord, kept: usize) -> String {
    let id = plan.id;
    match (plan.phase, plan.grace_ends_at) {
        (PlanPhase::Moving, _) => format!("plan {id} is transferring data"),
        (PlanPhase::Published, Some(_)) if kept > 0 => format!(
            "plan {id} is in effect, but cannot delete its old replicas yet ({kept}): `kvctl migrate why`"
        ),
        (PlanPhase::Published, Some(at)) => {
            format!("plan {id} is in effect, old replicas are kept until {}", utc(at))
        }
        (PlanPhase::Aborted, _) => {
            format!("plan {id} was aborted and is deleting its new replicas")
        }
        (PlanPhase::Published | PlanPhase::Finished, _) => {
            format!("plan {id} is finishing")
        }
    }
}

/// Counts the moves whose replicas were compared after the voter swap, or were not, according to
/// `is_compared`.
fn compared_after(plan: &PlanRecord, is_compared: bool) -> u64 {
    plan.moves.iter().filter(|moved| moved.after_swap.is_some() == is_compared).count() as u64
}

pub(super) fn digests(migrations: &Migrations) -> Line {
    let mut findings = Vec::new();
    let mut compared = 0_u64;
    let mut pending = 0_u64;

    // Plans are listed newest first. If a later plan took a move's old replica back, the move ends
    // without a comparison, and the later plan covers the partition.
    let mut covered = BTreeSet::new();
    for plan in &migrations.plans {
        // An aborted plan keeps the old voters, so it has nothing left to compare.
        if is_open(plan) && plan.phase != PlanPhase::Aborted {
            pending += compared_after(plan, false);
        }
        compared += compared_after(plan, true);

        for moved in plan.moves.iter().filter(|_| plan.phase == PlanPhase::Finished) {
            let swapped =
                moved.stage == MoveStage::Done && moved.lose.is_some() && moved.gain.is_some();
            if swapped && moved.after_swap.is_none() && !covered.contains(&moved.partition) {
                let detail = format!(
                    "the checksums of partition {} were not compared after plan {}",
                    moved.partition, plan.id
                );
                findings.push((Verdict::Fail, detail));
            }
        }

        covered.extend(plan.moves.iter().map(|moved| moved.partition));
    }

    let pass_detail = match (compared, pending) {
        (0, 0) => "no replicas have moved yet".to_owned(),
        (compared, 0) => format!("checksums match for {}", count(compared, "moved replica")),
        (0, pending) => {
            format!("checksums are not compared yet for {}", count(pending, "moved replica"))
        }
        (compared, pending) => format!(
            "checksums match for {}; {pending} not compared yet",
            count(compared, "moved replica")
        ),
    };
    Line::new("digests", findings, pass_detail)
}
