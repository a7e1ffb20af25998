//! `kvctl plan show`: prints the staged changes and their effect on the cluster.

use comfy_table::Cell;
use kvapi::plans::{Achieved, DraftAnswer, PlanPreview};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes, entry, two_amounts};

/// Prints a draft and the preview of its plan.
pub fn print(globals: &Globals, draft: &DraftAnswer) -> Result<(), Failure> {
    if globals.output == Format::Json {
        return output::json(draft);
    }
    if draft.changes.is_empty() {
        return output::text("no changes are staged\n");
    }
    let mut text = String::new();
    for change in &draft.changes {
        text.push_str(&entry("staged", change));
    }
    if let Some(rejection) = &draft.refusal {
        text.push_str(&entry("refused", &format!("{}: {}", rejection.code, rejection.detail)));
    }
    if let Some(preview) = &draft.preview {
        text.push_str(&describe(globals, preview));
    }
    output::text(&text)
}

fn describe(globals: &Globals, preview: &PlanPreview) -> String {
    let mut text = summary(preview);
    text.push('\n');

    if !preview.nodes.is_empty() {
        text.push_str(&node_table(globals, preview));
        text.push('\n');
    }
    if !preview.flows.is_empty() {
        text.push_str(&flow_table(globals, preview));
        text.push('\n');
    }

    for caution in preview.cautions() {
        text.push_str(&entry("warning", &caution));
    }
    for risk in preview.risks.iter().filter(|risk| Some(*risk) != preview.skew()) {
        text.push_str(&entry("note", risk));
    }
    text
}

/// Formats what the plan moves, how long that takes, and the balance and redundancy it achieves.
pub fn summary(preview: &PlanPreview) -> String {
    let PlanPreview { before, after, .. } = preview;
    let base = format!("ring epoch {}, plan digest {}", preview.base_epoch, preview.digest);
    let transfers = format!(
        "{} replicas to move (fewest possible: {}), with about {} of user data",
        preview.copies_moved,
        preview.copies_moved_min,
        bytes(preview.bytes_moved)
    );
    let primaries = format!(
        "{} partitions get a new primary (fewest possible: {})",
        preview.primaries_moved, preview.primaries_moved_min
    );
    let time = match preview.seconds_at_throttle {
        Some(seconds) => format!("about {}", output::span(seconds * 1000)),
        None => "unknown: transfers are paused (`kvctl migrate throttle --bytes-per-second 1GiB`)"
            .to_owned(),
    };
    let imbalance = format!(
        "max-to-mean ratio: replicas {:.2} -> {:.2}, primaries {:.2} -> {:.2}",
        before.copies_max_over_mean,
        after.copies_max_over_mean,
        before.primaries_max_over_mean,
        after.primaries_max_over_mean,
    );

    [
        entry("applies to", &base),
        entry("transfers", &transfers),
        entry("primaries", &primaries),
        entry("duration", &time),
        entry("imbalance", &imbalance),
        preview.skew().map(|skew| entry("", skew)).unwrap_or_default(),
        redundancy(before, after),
    ]
    .concat()
}

fn redundancy(before: &Achieved, after: &Achieved) -> String {
    let now = before.protection();
    let then = after.protection();
    match now == then {
        true => entry("redundancy", &now),
        false => {
            entry("redundancy", &format!("now {now}")) + &entry("", &format!("afterwards {then}"))
        }
    }
}

fn node_table(globals: &Globals, preview: &PlanPreview) -> String {
    let columns = ["node", "zone", "replicas", "primaries", "data", "free disk after"];
    let change = |before: u32, after: u32| match before == after {
        true => before.to_string(),
        false => format!("{before} -> {after}"),
    };
    let rows = preview.nodes.iter().map(|node| {
        let data = match (bytes(node.bytes_before), bytes(node.bytes_after)) {
            (before, after) if before == after => before,
            _ => two_amounts(node.bytes_before, " -> ", node.bytes_after),
        };
        let free = node.disk.as_ref().map_or("unknown".to_owned(), |disk| {
            let percent = disk.available_after.saturating_mul(100) / disk.total.max(1);
            format!("{} ({percent}%)", bytes(disk.available_after))
        });
        vec![
            Cell::new(&node.node),
            Cell::new(&node.zone),
            Cell::new(change(node.copies_before, node.copies_after)),
            Cell::new(change(node.primaries_before, node.primaries_after)),
            Cell::new(data),
            Cell::new(free),
        ]
    });
    globals.table(&columns, rows.collect())
}

fn flow_table(globals: &Globals, preview: &PlanPreview) -> String {
    let rows = preview.flows.iter().map(|flow| {
        vec![
            Cell::new(&flow.source),
            Cell::new(&flow.target),
            Cell::new(flow.copies),
            Cell::new(bytes(flow.bytes)),
        ]
    });
    globals.table(&["sender", "receiver", "replicas", "data"], rows.collect())
}
