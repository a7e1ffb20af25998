//! `kvctl migrate show`: a plan with its moves.

use comfy_table::Cell;
use kvapi::plans::{GateRecord, MoveRecord, MoveStage, PlanPhase, PlanRecord, SignalsRecord};

use super::watch::verification;
use super::{find, purpose};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes, entry, note, span, utc};

/// Runs the command.
pub async fn run(globals: &Globals, id: Option<u64>) -> Result<(), Failure> {
    let plan = find(&globals.client(), id).await?;
    if globals.output == Format::Json {
        return output::json(&plan);
    }
    output::text(&summary(&plan))?;
    if globals.is_wide() {
        return output::text(&all_columns(&plan.moves));
    }
    let columns = ["partition", "from", "to", "stage", "progress", "eta"];
    let rows = plan.moves.iter().map(|it| {
        let [partition, from, to, stage] = place(it);
        vec![partition, from, to, stage, Cell::new(part_copied(it)), left(it)]
    });
    output::text(&globals.table(&columns, rows.collect()))?;
    note("`kvctl migrate why` explains waiting moves; `-o wide` shows all columns.");
    Ok(())
}

fn all_columns(moves: &[MoveRecord]) -> String {
    let columns = [
        "partition",
        "from",
        "to",
        "stage",
        "since",
        "transferred",
        "rate",
        "eta",
        "failures",
        "watermark",
        "digest before",
        "digest after",
        "note",
    ];
    let row = |moved: &MoveRecord| {
        let [partition, from, to, stage] = place(moved);
        let rate = match moved.stage {
            MoveStage::Copying => format!("{}/s", bytes(moved.bytes_per_second)),
            _ => "-".to_owned(),
        };
        let watermark = moved.watermark.map_or("-".to_owned(), |index| index.to_string());
        vec![
            partition,
            from,
            to,
            stage,
            Cell::new(utc(moved.since)),
            copied(moved),
            Cell::new(rate),
            left(moved),
            Cell::new(moved.failures),
            Cell::new(watermark),
            Cell::new(gate(moved.gate.as_ref())),
            Cell::new(gate(moved.after_swap.as_ref())),
            Cell::new(remark(moved)),
        ]
    };
    output::whole_table(&columns, moves.iter().map(row).collect())
}

fn place(it: &MoveRecord) -> [Cell; 4] {
    let stage = match (it.stage, it.step) {
        (MoveStage::Blocked, Some(step)) => format!("blocked ({step})"),
        (stage, _) => stage.to_string(),
    };
    [
        Cell::new(it.partition),
        Cell::new(it.lose.as_deref().unwrap_or("-")),
        Cell::new(it.gain.as_deref().unwrap_or("-")),
        Cell::new(stage),
    ]
}

/// In percent: the amounts have no room beside the names of nodes.
fn part_copied(it: &MoveRecord) -> String {
    match it.bytes_total {
        0 => "-".to_owned(),
        total => format!("{}%", it.bytes_done.min(total).saturating_mul(100) / total),
    }
}

fn copied(it: &MoveRecord) -> Cell {
    Cell::new(format!("{} of {}", bytes(it.bytes_done), bytes(it.bytes_total)))
}

fn left(it: &MoveRecord) -> Cell {
    Cell::new(it.eta_ms.map_or("-".to_owned(), span))
}

/// The first digits of a digest, enough to see that two agree, and the log index that it is of.
fn gate(gate: Option<&GateRecord>) -> String {
    gate.map_or("-".to_owned(), |it| {
        format!("{}@{}", it.digest.get(..8).unwrap_or(&it.digest), it.index)
    })
}

fn remark(it: &MoveRecord) -> String {
    let retry = it.retry_at.map(|at| format!("next attempt at {}", utc(at)));
    let residue = it.residue.then(|| "its new replica is being deleted".to_owned());
    let parts = [it.reason.clone(), it.last_error.clone(), retry, residue];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

fn summary(plan: &PlanRecord) -> String {
    let phase = match plan.phase {
        phase if plan.paused => format!("{phase} (paused)"),
        phase @ PlanPhase::Moving if plan.copies_paused => format!("{phase} (transfers paused)"),
        phase => phase.to_string(),
    };
    let epochs = match plan.epoch {
        Some(epoch) => format!("{} -> {epoch}", plan.base_epoch),
        None => format!("{}, the new ring is not published", plan.base_epoch),
    };
    let mut copied = format!("{} of {}", bytes(plan.bytes_done), bytes(plan.bytes_total));
    if plan.bytes_per_second > 0 {
        copied.push_str(&format!(", {}/s", bytes(plan.bytes_per_second)));
    }
    if let Some(left) = plan.eta_ms.filter(|_| plan.phase == PlanPhase::Moving) {
        copied.push_str(&format!(", {} left", span(left)));
    }
    // A rollback moves replicas without transferring them.
    let fewest = match plan.copies_min {
        0 => String::new(),
        fewest => format!(" (fewest possible: {fewest})"),
    };
    let moves = format!("{}{fewest}: {}", plan.moves.len(), plan.stages());
    let mut text = [
        entry("plan", &format!("{}: {}", plan.id, purpose(plan))),
        entry("phase", &phase),
        entry("epoch", &epochs),
        entry("moves", &moves),
        entry("copied", &copied),
        entry("applied", &utc(plan.applied_at)),
    ]
    .concat();
    if let Some(verified) = verification(plan) {
        text.push_str(&entry("verified", &format!("{verified}, after the cut-over")));
    }
    let moments = [
        ("published", plan.published_at),
        ("ended", plan.ended_at),
        ("grace ends", plan.grace_ends_at),
    ];
    for (what, at) in moments {
        if let Some(at) = at {
            text.push_str(&entry(what, &utc(at)));
        }
    }
    if let Some(reason) = &plan.reason {
        text.push_str(&entry("reason", reason));
    }
    if let Some(signals) = &plan.signals {
        text.push_str(&entry("checks", &signals_in_words(signals)));
    }
    text.push('\n');
    text
}

fn signals_in_words(signals: &SignalsRecord) -> String {
    if signals.pass {
        return "passed".to_owned();
    }
    let counts = [
        (signals.nodes_behind.into(), "node", "to use the new ring"),
        (signals.under_replicated.into(), "partition", "to be fully replicated"),
        (signals.backlog, "write", "(including internal ones) to reach all replicas"),
        (signals.unverified.into(), "move", "to be verified"),
        (signals.copies_left.into(), "old replica", "to be deleted after the grace period"),
    ];
    let open = counts.into_iter().filter(|(count, ..)| *count > 0);
    let mut open: Vec<String> =
        open.map(|(count, noun, what)| format!("{} {what}", output::count(count, noun))).collect();
    if signals.misrouted_per_mille > 0 {
        let percent = f64::from(signals.misrouted_per_mille) / 10.0;
        open.push(format!("clients to use the new ring ({percent:.1}% of requests are misrouted)"));
    }
    format!("waiting for {}", open.join(", "))
}
