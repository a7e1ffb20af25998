//! `kvctl migrate why`: explains what a plan and its moves are waiting for, and suggests a command.

use std::collections::BTreeSet;

use kvapi::plans::{WHY_PATH, WhyAnswer};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, unbroken_entry as entry};

pub async fn run(
    globals: &Globals,
    partition: Option<u32>,
    plan: Option<u64>,
) -> Result<(), Failure> {
    let partition = partition.map(|partition| format!("partition={partition}"));
    let plan = plan.map(|plan| format!("plan={plan}"));
    let query: Vec<String> = partition.iter().cloned().chain(plan).collect();
    let path = format!("{WHY_PATH}?{}", query.join("&"));
    let told: WhyAnswer = globals.client().ask(&path).await?;
    if globals.output == Format::Json {
        return output::json(&told);
    }
    if partition.is_some() && told.moves.is_empty() {
        return output::text("no recent plan moves this partition\n");
    }
    output::text(&in_words(&told))
}

fn in_words(told: &WhyAnswer) -> String {
    let mut text = String::new();
    let mut suggested = BTreeSet::new();
    let mut tried = |command: &Option<String>| match command {
        Some(command) if suggested.insert(command.clone()) => entry("", &format!("try: {command}")),
        Some(_) | None => String::new(),
    };
    if let Some(plan) = &told.plan {
        let label = format!("plan {}", plan.plan);
        text.push_str(&entry(&label, &plan.reason));
        text.push_str(&tried(&plan.command));
    }
    for cause in &told.causes {
        let named: Vec<String> = cause.partitions.iter().map(ToString::to_string).collect();
        let more = if cause.moves as usize > named.len() { ", ..." } else { "" };
        let named = named.join(", ");
        let moves = if cause.moves == 1 { "move (partition" } else { "moves (partitions" };
        let waiting = format!("{} {moves} {named}{more}): {}", cause.moves, cause.reason);
        text.push_str(&entry(&cause.stage.to_string(), &waiting));
        text.push_str(&tried(&cause.command));
    }
    for it in &told.moves {
        let (partition, stage) = (it.record.partition, it.record.stage);
        let waiting = format!("partition {partition} ({stage}): {}", it.reason);
        text.push_str(&entry(&format!("plan {}", it.plan), &waiting));
        text.push_str(&tried(&it.command));
    }
    text
}

#[cfg(test)]
mod tests {
    use kvapi::plans::{Cause, MoveStage, PlanPhase, PlanWhy};
    use placement::PartitionId;

    use super::*;

    #[test]
    fn causes_are_told_with_their_partitions_and_the_command() {
        let told = WhyAnswer {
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
        assert_eq!(in_words(&told), want);

        let twice = WhyAnswer { causes: [&told.causes[..], &told.causes].concat(), ..told };
        assert_eq!(in_words(&twice).matches("try:").count(), 1);
    }
}
