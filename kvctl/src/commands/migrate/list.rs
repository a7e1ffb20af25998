//! `kvctl migrate ls`: lists recent plans.

use comfy_table::Cell;
use kvapi::plans::{MIGRATIONS_PATH, Migrations, MoveRecord, MoveStage, PlanRecord};

use super::purpose;
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};

pub async fn run(globals: &Globals) -> Result<(), Failure> {
    let migrations: Migrations = globals.client().ask(MIGRATIONS_PATH).await?;
    match globals.output {
        Format::Json => output::json(&migrations),
        Format::Table if migrations.plans.is_empty() => output::text("no plans\n"),
        Format::Table => {
            let columns = ["plan", "phase", "epoch", "applied", "moved", "changes"];
            let rows = migrations.plans.iter().map(row).collect();
            output::text(&globals.text_table(&columns, rows))
        }
    }
}

fn row(plan: &PlanRecord) -> Vec<Cell> {
    let is_blocked = plan.moves.iter().any(|mv| mv.stage == MoveStage::Blocked);
    let phase = match (plan.paused, is_blocked) {
        (true, _) => format!("{} (paused)", plan.phase),
        (false, true) => format!("{} (blocked)", plan.phase),
        (false, false) => plan.phase.to_string(),
    };
    let is_done = |mv: &&MoveRecord| mv.is_serving() && mv.stage != MoveStage::Aborted;
    let done = plan.moves.iter().filter(is_done).count();
    vec![
        Cell::new(plan.id),
        Cell::new(phase),
        Cell::new(plan.epoch.map_or("-".to_owned(), |epoch| epoch.to_string())),
        Cell::new(output::utc(plan.applied_at)),
        Cell::new(format!("{done}/{}", plan.moves.len())),
        Cell::new(purpose(plan)),
    ]
}
