//! `kvctl migrate why`: explains what a plan and its moves are waiting for, and suggests a command.

use std::collections::BTreeSet;

use kvapi::plans::{WHY_PATH, WhyAnswer};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, unwrapped_entry as entry};

pub async fn run(
    globals: &Globals,
    partition: Option<u32>,
    plan: Option<u64>,
) -> Result<(), Failure> {
    let partition = partition.map(|partition| format!("partition={partition}"));
    let plan = plan.map(|plan| format!("plan={plan}"));
    let query: Vec<String> = partition.iter().cloned().chain(plan).collect();
    let path = format!("{WHY_PATH}?{}", query.join("&"));
    let why: WhyAnswer = globals.client().ask(&path).await?;
    if globals.output == Format::Json {
        return output::json(&why);
    }
    if partition.is_some() && why.moves.is_empty() {
        return output::text("no recent plan moves this partition\n");
    }
    output::text(&describe(&why))
}

fn describe(why: &WhyAnswer) -> String {
    let mut text = String::new();
    let mut suggested = BTreeSet::new();
    let mut suggest = |command: &Option<String>| match command {
        Some(command) if suggested.insert(command.clone()) => entry("", &format!("try: {command}")),
        Some(_) | None => String::new(),
    };

    if let Some(plan) = &why.plan {
        let label = format!("plan {}", plan.plan);
        text.push_str(&entry(&label, &plan.reason));
        text.push_str(&suggest(&plan.command));
    }

    for cause in &why.causes {
        let named: Vec<String> = cause.partitions.iter().map(ToString::to_string).collect();
        let more = if cause.moves as usize > named.len() { ", ..." } else { "" };
        let named = named.join(", ");
        let moves = if cause.moves == 1 { "move (partition" } else { "moves (partitions" };
        let waiting = format!("{} {moves} {named}{more}): {}", cause.moves, cause.reason);
        text.push_str(&entry(&cause.stage.to_string(), &waiting));
        text.push_str(&suggest(&cause.command));
    }

    for waiting in &why.moves {
        let partition = waiting.record.partition;
        let stage = waiting.record.stage;
        let reason = format!("partition {partition} ({stage}): {}", waiting.reason);
        text.push_str(&entry(&format!("plan {}", waiting.plan), &reason));
        text.push_str(&suggest(&waiting.command));
    }
    text
}

#[cfg(test)]
mod tests {
    use kvapi::plans::{Cause, MoveStage, PlanPhase, PlanWhy};
    use placement::PartitionId;

    use super::*;

    #[test]
    fn causes_are_printed_with_their_partitions_and_the_command() {
        let why = WhyAnswer {
            plan: Some(PlanWhy {
                plan: 3,
                phase: PlanPhase::Moving,
                reason: "moves are blocked".to_owned(),
                command: None,
            }),
            causes: vec![Cause {
                plan: 3,
                stage: MoveStage::Blocked,
                reason: "the target n4 is down".to_owned(),
                command: Some("start n4, or: kvctl migrate cancel".to_owned()),
                moves: 9,
                partitions: (0..8).map(PartitionId::new).collect(),
            }],
            ..WhyAnswer::default()
        };
        let want = "plan 3       moves are blocked\n\
                    blocked      9 moves (partitions 0, 1, 2, 3, 4, 5, 6, 7, ...): the target n4 is down\n\
                    \x20            try: start n4, or: kvctl migrate cancel\n";
        assert_eq!(describe(&why), want);

        let twice = WhyAnswer { causes: [&why.causes[..], &why.causes].concat(), ..why };
        assert_eq!(describe(&twice).matches("try:").count(), 1);
    }
}
