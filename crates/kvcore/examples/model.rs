//! Runs the model in `tests/model` with larger bounds than a unit test has time for.
//!
//! Without arguments, `model` explores two plans with two crashes, and the other bounds listed in
//! docs/testing.md. `model plans=2 stops=1` explores the given bounds. `without=GraceIsKept`
//! disables a rule and prints the counterexample.
//!
//! The large scenarios of transactions follow the default bounds. `model transactions` explores
//! only those scenarios.

#[path = "../tests/model/main.rs"]
pub mod model;

use std::process::ExitCode;

use model::transactions::{TransactionModel, scenarios};
use model::{Bounds, MoveModel, Rule};

/// The default bounds, explored one after another.
const LARGE: [Bounds; 11] = [
    Bounds { plans: 2, wrong_copies: 1, ..Bounds::NOTHING },
    Bounds { plans: 2, stops: 2, ..Bounds::NOTHING },
    Bounds { plans: 2, stops: 1, losses: 1, ..Bounds::NOTHING },
    Bounds { plans: 2, losses: 2, ..Bounds::NOTHING },
    Bounds { plans: 2, delays: 1, ..Bounds::NOTHING },
    Bounds { plans: 2, old_views: 1, ..Bounds::NOTHING },
    Bounds { plans: 2, depositions: 1, ..Bounds::NOTHING },
    Bounds { plans: 1, losses: 2, delays: 1, ..Bounds::NOTHING },
    Bounds { plans: 1, stops: 2, writes: 1, ..Bounds::NOTHING },
    Bounds { plans: 1, stops: 1, losses: 1, writes: 1, ..Bounds::NOTHING },
    Bounds { plans: 2, losses: 2, writes: 1, ..Bounds::NOTHING },
];

const RULES: [Rule; 27] = [
    Rule::TargetsAreLearners,
    Rule::ReplicasAreCompared,
    Rule::GenerationsAreChecked,
    Rule::MismatchAborts,
    Rule::StayingVotersAreHealthy,
    Rule::LagIsCheckedAgain,
    Rule::TransfersComeFirst,
    Rule::PublicationIsConditional,
    Rule::MajoritiesAreRecovered,
    Rule::SwapsAreJoint,
    Rule::NewVotersAreCaughtUp,
    Rule::OldOwnersFollow,
    Rule::LeadersHandOver,
    Rule::OldViewsKeepStill,
    Rule::GraceIsKept,
    Rule::OwnersAreComparedAgain,
    Rule::OwnersAreHealthy,
    Rule::ReplicasComeBack,
    Rule::StepsAreExpected,
    Rule::Group0GoesFirst,
    Rule::RemovalIsProven,
    Rule::OrdersNameTheReplica,
    Rule::OrdersAreRepeated,
    Rule::TheLostAreNotWaitedFor,
    Rule::CancelComesBeforePublication,
    Rule::CancelDropsLearners,
    Rule::RepairsGoFirst,
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments == ["transactions"] {
        return if explore_transactions() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let (mut bounds, mut without) = (Bounds::NOTHING, None);
    for argument in &arguments {
        let is_valid = match argument.split_once('=') {
            Some(("without", name)) => {
                without = RULES.into_iter().find(|rule| format!("{rule:?}") == name);
                without.is_some()
            }
            Some((name, count)) => set(&mut bounds, name, count).is_some(),
            None => false,
        };
        if !is_valid {
            eprintln!("{argument} is no bound and no rule: see tests/model/bounds.rs");
            return ExitCode::from(2);
        }
    }
    let all = if bounds == Bounds::NOTHING { LARGE.to_vec() } else { vec![bounds] };
    let mut holds = true;
    for bounds in all {
        let explored = MoveModel::new(bounds, without).explore();
        println!("{bounds:?}\n{explored}");
        holds &= explored.violation.is_none();
    }
    if arguments.is_empty() {
        holds &= explore_transactions();
    }
    if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns whether every large scenario of transactions keeps the invariants and reaches its goals.
fn explore_transactions() -> bool {
    let mut holds = true;
    for scenario in scenarios::large() {
        let explored = TransactionModel::new(scenario, None).explore();
        println!("{explored}");
        holds &= explored.is_success();
    }
    holds
}

/// Sets the named bound. Returns `None` if the name is unknown or the count is invalid.
fn set(bounds: &mut Bounds, name: &str, count: &str) -> Option<()> {
    let bound = match name {
        "plans" => &mut bounds.plans,
        "writes" => &mut bounds.writes,
        "stops" => &mut bounds.stops,
        "losses" => &mut bounds.losses,
        "wrong_copies" => &mut bounds.wrong_copies,
        "old_views" => &mut bounds.old_views,
        "depositions" => &mut bounds.depositions,
        "delays" => &mut bounds.delays,
        _ => return None,
    };
    *bound = count.parse().ok()?;
    Some(())
}
