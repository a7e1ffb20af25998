//! `kvctl migrate show`: a plan with its moves.

use std::collections::{BTreeMap, BTreeSet};

use comfy_table::Cell;
use kvapi::plans::{GateRecord, MoveRecord, MoveStage, PlanPhase, PlanRecord, SignalsRecord};

use super::watch::verification;
use super::{find, purpose};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes, entry, note, span, utc};

/// A plan with more moves is summarised, so that the output fits on a screen.
const MOVES_LISTED_MAX: usize = 12;
/// Number of rows in a summary for moves with the same stage, target and problem.
const SIMILAR_MOVES_MAX: usize = 5;
/// A longer list of node names is replaced by a count.
const NAMES_WIDTH_MAX: usize = 22;

pub async fn run(globals: &Globals, id: Option<u64>, lists_all: bool) -> Result<(), Failure> {
    let plan = find(&globals.client(), id).await?;
    if globals.output == Format::Json {
        return output::json(&plan);
    }
    output::text(&summary(&plan))?;
    if globals.is_wide() {
        return output::text(&all_columns(&plan.moves));
    }
    if !lists_all && plan.moves.len() > MOVES_LISTED_MAX {
        return summarise_moves(globals, &plan);
    }
    let columns = ["partition", "from", "to", "stage", "progress", "eta"];
    let rows = plan.moves.iter().map(|it| {
        let [partition, from, to, stage] = move_cells(it);
        vec![partition, from, to, stage, Cell::new(percent_copied(it)), left(it)]
    });
    output::text(&globals.table(&columns, rows.collect()))?;
    note("`kvctl migrate why` explains waiting moves; `-o wide` shows all columns.");
    Ok(())
}

/// Prints a row for each stage, then the moves that have a problem or are transferring data.
fn summarise_moves(globals: &Globals, plan: &PlanRecord) -> Result<(), Failure> {
    let columns = ["stage", "moves", "from", "to", "transferred"];
    output::text(&globals.table(&columns, stage_rows(&plan.moves)))?;
    let (listed, omitted) = notable_moves(&plan.moves);
    if !listed.is_empty() {
        let columns = ["partition", "from", "to", "stage", "progress", "eta", "note"];
        let rows = listed.into_iter().map(|it| {
            let details = [Cell::new(percent_copied(it)), left(it), Cell::new(remark(it))];
            move_cells(it).into_iter().chain(details).collect::<Vec<_>>()
        });
        output::text(&format!("\n{}", globals.text_table(&columns, rows.collect())))?;
    }
    if omitted > 0 {
        output::text(&format!("and {}\n", output::count(omitted, "similar move")))?;
    }
    note(&format!("`kvctl migrate show {} --moves` lists every move.", plan.id));
    note("`kvctl migrate why` explains waiting moves; `-o wide` shows all columns.");
    Ok(())
}

fn stage_rows(moves: &[MoveRecord]) -> Vec<Vec<Cell>> {
    let mut stages: BTreeMap<MoveStage, Vec<&MoveRecord>> = BTreeMap::new();
    for mv in moves {
        stages.entry(mv.stage).or_default().push(mv);
    }
    let rows = stages.into_iter().map(|(stage, moves)| {
        let done = moves.iter().map(|it| it.bytes_done).fold(0, u64::saturating_add);
        vec![
            Cell::new(stage.to_string()),
            Cell::new(moves.len()),
            Cell::new(node_names(moves.iter().filter_map(|it| it.lose.as_deref()).collect())),
            Cell::new(node_names(moves.iter().filter_map(|it| it.gain.as_deref()).collect())),
            Cell::new(bytes(done)),
        ]
    });
    rows.collect()
}

fn node_names(names: BTreeSet<&str>) -> String {
    let list = names.iter().copied().collect::<Vec<_>>().join(", ");
    match names.len() {
        0 => "-".to_owned(),
        count if count > 1 && list.len() > NAMES_WIDTH_MAX => format!("{count} nodes"),
        _ => list,
    }
}

/// The moves to list in a summary, problems first, and the number of similar moves that are
/// omitted.
fn notable_moves(moves: &[MoveRecord]) -> (Vec<&MoveRecord>, u64) {
    let problems = moves.iter().filter(|it| needs_attention(it));
    let transfers =
        moves.iter().filter(|it| it.stage == MoveStage::Copying && !needs_attention(it));
    let mut counts = BTreeMap::new();
    let mut listed = Vec::new();
    let mut omitted = 0;

    for mv in problems.chain(transfers) {
        let problem = (&mv.reason, &mv.last_error, mv.lacks_majority, mv.residue);
        let count = counts.entry((mv.stage, &mv.gain, problem)).or_insert(0_usize);
        *count += 1;
        match *count <= SIMILAR_MOVES_MAX {
            true => listed.push(mv),
            false => omitted += 1,
        }
    }
    (listed, omitted)
}

fn needs_attention(mv: &MoveRecord) -> bool {
    matches!(mv.stage, MoveStage::Blocked | MoveStage::Aborted)
        || mv.lacks_majority
        || mv.residue
        || mv.retry_at.is_some()
        || (mv.failures > 0 && !mv.is_serving())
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

    let row = |mv: &MoveRecord| {
        let [partition, from, to, stage] = move_cells(mv);
        let rate = match mv.stage {
            MoveStage::Copying => format!("{}/s", bytes(mv.bytes_per_second)),
            _ => "-".to_owned(),
        };
        let watermark = mv.watermark.map_or("-".to_owned(), |index| index.to_string());
        vec![
            partition,
            from,
            to,
            stage,
            Cell::new(utc(mv.since)),
            copied(mv),
            Cell::new(rate),
            left(mv),
            Cell::new(mv.failures),
            Cell::new(watermark),
            Cell::new(gate(mv.gate.as_ref())),
            Cell::new(gate(mv.after_swap.as_ref())),
            Cell::new(remark(mv)),
        ]
    };

    output::whole_table(&columns, moves.iter().map(row).collect())
}

fn move_cells(it: &MoveRecord) -> [Cell; 4] {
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

/// Formats the transfer progress as a percentage, because byte counts do not fit next to the node
/// names.
fn percent_copied(it: &MoveRecord) -> String {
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

/// Formats a gate as a digest prefix, long enough to compare by eye, and its log index.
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
    let copied = describe_transfer(plan);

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

    let timestamps = [
        ("published", plan.published_at),
        ("ended", plan.ended_at),
        ("grace ends", plan.grace_ends_at),
    ];
    for (what, at) in timestamps {
        if let Some(at) = at {
            text.push_str(&entry(what, &utc(at)));
        }
    }

    if let Some(reason) = &plan.reason {
        text.push_str(&entry("reason", reason));
    }
    if let Some(signals) = &plan.signals {
        text.push_str(&entry("checks", &describe_signals(signals)));
    }

    text.push('\n');
    text
}

/// Describes the bytes that a plan has transferred, with the rate and the time left if known.
fn describe_transfer(plan: &PlanRecord) -> String {
    let mut copied = format!("{} of {}", bytes(plan.bytes_done), bytes(plan.bytes_total));
    if plan.bytes_per_second > 0 {
        copied.push_str(&format!(", {}/s", bytes(plan.bytes_per_second)));
    }
    if let Some(left) = plan.eta_ms.filter(|_| plan.phase == PlanPhase::Moving) {
        copied.push_str(&format!(", {} left", span(left)));
    }
    copied
}

fn describe_signals(signals: &SignalsRecord) -> String {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// 384 moves in one stage, from n1, n2 and n3 to n4.
    fn moves(stage: MoveStage) -> Vec<MoveRecord> {
        let record = |number: u32| {
            json!({
                "number": number, "partition": number, "stage": stage, "step": stage,
                "gain": "n4", "lose": format!("n{}", number % 3 + 1), "since": 0,
                "bytes_done": 1024, "bytes_total": 1024, "bytes_per_second": 0,
                "failures": 0, "residue": false,
            })
        };
        (0..384).map(|number| serde_json::from_value(record(number)).unwrap()).collect()
    }

    fn notable(moves: &[MoveRecord]) -> (Vec<u32>, u64) {
        let (listed, omitted) = notable_moves(moves);
        (listed.iter().map(|it| it.number).collect(), omitted)
    }

    #[test]
    fn moves_in_the_same_stage_share_a_row() {
        let moves = moves(MoveStage::Serving);
        let rows = stage_rows(&moves);
        assert_eq!(rows.len(), 1);
        let row: Vec<String> = rows[0].iter().map(Cell::content).collect();
        assert_eq!(row, ["serving", "384", "n1, n2, n3", "n4", "384.00 KiB"]);
        assert_eq!(notable(&moves), (vec![], 0));
    }

    #[test]
    fn problems_are_listed_before_transfers() {
        let mut moves = moves(MoveStage::Pending);
        moves[1].stage = MoveStage::Copying;
        moves[100].stage = MoveStage::Blocked;
        moves[200].failures = 1;
        moves[300].lacks_majority = true;
        assert_eq!(notable(&moves), (vec![100, 200, 300, 1], 0));
    }

    #[test]
    fn a_frequent_problem_does_not_hide_a_rare_problem() {
        let mut moves = moves(MoveStage::Blocked);
        moves[383].reason = Some("the source is down".to_owned());
        assert_eq!(notable(&moves), (vec![0, 1, 2, 3, 4, 383], 378));
    }

    #[test]
    fn a_long_list_of_nodes_becomes_a_count() {
        assert_eq!(node_names(BTreeSet::new()), "-");
        assert_eq!(node_names(["storage-eu-west-1a-017"].into()), "storage-eu-west-1a-017");
        assert_eq!(node_names(["storage-eu-west-1a-017", "n2"].into()), "2 nodes");
    }
}
