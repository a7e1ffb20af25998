//! `kvctl ring history`: lists the published rings and the changes that produced them.

use comfy_table::Cell;

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};

pub async fn run(globals: &Globals) -> Result<(), Failure> {
    let history = globals.client().ring_history().await?;
    if globals.output == Format::Json {
        return output::json(&history);
    }
    let mut columns = vec!["epoch", "published", "plan", "changes"];
    if globals.is_wide() {
        columns.extend(["kept", "checksum"]);
    }
    let rows = history.entries.iter().rev().map(|entry| {
        let changes =
            if entry.changes.is_empty() { entry.kind.clone() } else { entry.changes.join(", ") };
        let mut row = vec![
            Cell::new(entry.epoch),
            Cell::new(output::utc(entry.activated_at)),
            Cell::new(entry.plan.map_or("-".to_owned(), |plan| plan.to_string())),
            Cell::new(changes),
        ];
        if globals.is_wide() {
            let kept = if entry.kept { "yes" } else { "no" };
            row.extend([Cell::new(kept), Cell::new(&entry.checksum)]);
        }
        row
    });
    output::text(&globals.text_table(&columns, rows.collect()))
}
