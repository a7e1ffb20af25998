//! Explains a move's stage to an operator, and suggests the command that unblocks it.

use placement::NodeId;
pub use placement::units::format_bytes_rounded_down as readable_bytes;

use crate::moves::Move;
use crate::plan::Plan;
use crate::stage::{AbortReason, Obstacle, Stage, Step};

/// Returns the commands available to an operator during a plan's grace period.
#[must_use]
pub fn grace_period_commands(plan: &Plan, can_roll_back: bool) -> String {
    let effect = if plan.has_old_replicas() {
        "deletes the old replicas now"
    } else {
        "finishes the plan now"
    };
    match can_roll_back {
        true => format!(
            "kvctl migrate end-grace ({effect}), or {} (undoes this plan)",
            plan.rollback_command()
        ),
        false => format!("kvctl migrate end-grace ({effect})"),
    }
}

/// An explanation for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// What the move waits for.
    pub reason: String,
    /// The command that unblocks the move, if any.
    pub command: Option<String>,
}

/// A command that an explanation can suggest, if the cluster would currently accept it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    Cancel,
    Rollback,
    /// Evicts a node.
    Remove(NodeId),
}

/// Explains what a move is waiting for.
///
/// `bytes_per_second` is the current transfer rate limit, and `name` returns a node's display name.
/// A remedy is suggested only if `is_allowed` accepts it.
pub fn why(
    plan: &Plan,
    mv: &Move,
    bytes_per_second: u64,
    name: impl Fn(NodeId) -> String,
    is_allowed: impl Fn(Remedy) -> bool,
) -> Explanation {
    let explain = |reason: String, command: Option<String>| Explanation { reason, command };
    match &mv.stage {
        Stage::Done => explain("the move is complete".to_owned(), None),
        Stage::Aborted(AbortReason::Mismatch { node, range }) => {
            let node = name(*node);
            let reason = format!("the move was aborted: the replica on {node} differs in {range}");
            let command = format!("check the disk of {node}, or use another node");
            explain(reason, Some(command))
        }
        Stage::Aborted(AbortReason::Returned(node)) => {
            explain(format!("the move was cancelled: {} is back", name(*node)), None)
        }
        Stage::Aborted(
            reason @ (AbortReason::Cancelled
            | AbortReason::PlanAborted
            | AbortReason::Superseded(_)),
        ) => explain(format!("the move was aborted: {reason}"), None),
        Stage::Blocked { at: _, reason } => {
            let (reason, command) = blocked(reason, name, is_allowed);
            explain(reason, command)
        }
        Stage::Running(step) => {
            let (reason, command) = running(plan, mv, *step, bytes_per_second, name, is_allowed);
            explain(reason, command)
        }
    }
}

fn blocked(
    reason: &Obstacle,
    name: impl Fn(NodeId) -> String,
    is_allowed: impl Fn(Remedy) -> bool,
) -> (String, Option<String>) {
    let or_cancel = if is_allowed(Remedy::Cancel) { ", or kvctl migrate cancel" } else { "" };
    let start = |node: NodeId| match is_allowed(Remedy::Remove(node)) {
        true => format!("start {0}, or kvctl remove {0}", name(node)),
        false => format!("start {} if it is down", name(node)),
    };

    match reason {
        Obstacle::TargetDown(node) => {
            let node = name(*node);
            let command = format!("start {node}{or_cancel}");
            (format!("the target {node} is down"), Some(command))
        }
        Obstacle::VoterDown(node) => {
            (format!("the replica on {} is down or far behind", name(*node)), Some(start(*node)))
        }
        Obstacle::OldOwnerDown(node) => {
            (format!("{} is down and still holds an old replica", name(*node)), Some(start(*node)))
        }
        Obstacle::TargetDiskFull(node) => {
            let node = name(*node);
            let command = format!("free space on {node}{or_cancel}");
            (format!("the disk of the target {node} is full"), Some(command))
        }
        Obstacle::VoterDiskFull(node) => {
            let node = name(*node);
            let command = format!("free space on {node}");
            (
                format!("the replica on {node} cannot catch up, because its disk is full"),
                Some(command),
            )
        }
        Obstacle::TransferTooSlow(node, times) => {
            let node = name(*node);
            let reason = format!(
                "the transfer to {node} fell behind the retained log, and starts over (failed \
                 attempts: {times})"
            );
            let command =
                format!("check that {node} is up, and that its source nodes have free disk space");
            (reason, Some(command))
        }
        Obstacle::TransferFailing(node, message) => {
            let node = name(*node);
            let command = format!(
                "check the disk, memory and network of {node} and of its source nodes{or_cancel}"
            );
            (format!("the transfer to {node} is failing: {message}"), Some(command))
        }
        Obstacle::Mismatch { node, range } => {
            let node = name(*node);
            let reason = format!("the replica on {node} differs in {range}");
            // A rollback would abort at its gate.
            (reason, Some("kvctl scrub".to_owned()))
        }
        Obstacle::NoMajority => {
            let reason =
                "a majority of the partition's replicas is down, and nothing can be copied"
                    .to_owned();
            let command =
                "start the nodes that hold them; if they are lost for good, kvctl recover";
            (reason, Some(command.to_owned()))
        }
    }
}

fn running(
    plan: &Plan,
    mv: &Move,
    step: Step,
    bytes_per_second: u64,
    name: impl Fn(NodeId) -> String,
    is_allowed: impl Fn(Remedy) -> bool,
) -> (String, Option<String>) {
    if plan.paused && step.is_before_publication() {
        return ("the plan is paused".to_owned(), Some("kvctl migrate resume".to_owned()));
    }

    let target = mv.gain.map(|gain| name(gain.node)).unwrap_or_default();
    // Transfers that restore lost replicas have a separate budget.
    let throttled = bytes_per_second == 0 && plan.lost().next().is_none();
    let raise = || Some("kvctl migrate throttle --bytes-per-second N".to_owned());
    let step = if mv.is_transferred_late() { Step::Copying } else { step };

    match step {
        Step::Copying | Step::CatchingUp if mv.gain.is_none() => {
            ("the replicas that stay are being compared with those that leave".to_owned(), None)
        }
        Step::Pending | Step::Copying if throttled => {
            ("copying is paused: the throttle is 0".to_owned(), raise())
        }
        Step::Pending => ("waiting for other moves to finish copying".to_owned(), None),
        Step::Copying => {
            let progress = &mv.progress;
            let mut reason = match progress.bytes_total {
                0 => format!("the transfer to {target} is about to start"),
                total => format!(
                    "copying to {target}: {} of {}, {}/s; the throttle allows an average of {}/s per node",
                    readable_bytes(progress.bytes_done),
                    readable_bytes(total),
                    readable_bytes(progress.bytes_per_second),
                    readable_bytes(bytes_per_second),
                ),
            };
            if let Some(error) = &progress.last_error {
                reason.push_str(&match progress.failures {
                    0 | 1 => format!("; an earlier attempt failed: {error}"),
                    count => format!("; {count} earlier attempts failed, last error: {error}"),
                });
            }
            (reason, None)
        }
        Step::CatchingUp if mv.earlier_gate.is_some() => (format!("{target} is catching up"), None),
        Step::CatchingUp => (
            format!("{target} is catching up and will then be compared with the other replicas"),
            None,
        ),
        Step::Verified => {
            let left =
                plan.moves.iter().filter(|mv| mv.stage != Stage::Running(Step::Verified)).count();
            let waits = match left {
                0 => "verified; the new ring is about to be published".to_owned(),
                1 => "verified; waiting for another move of the plan".to_owned(),
                left => format!("verified; waiting for {left} other moves of the plan"),
            };
            (waits, None)
        }
        Step::Swapping => ("the partition is switching to its new replicas".to_owned(), None),
        Step::Serving if mv.lose.is_none() || mv.is_old_node_lost => {
            ("waiting until all replicas are up, caught up and compared".to_owned(), None)
        }
        Step::Serving if plan.has_grace() => {
            let reason = "complete; the old replica is kept until the grace period ends".to_owned();
            (reason, Some(grace_period_commands(plan, is_allowed(Remedy::Rollback))))
        }
        Step::Serving => (
            "complete; the old replica is deleted when all replicas are up, caught up and compared"
                .to_owned(),
            None,
        ),
        Step::Retiring => ("the old replica is being deleted".to_owned(), None),
    }
}
