//! Prints a study as tables, JSON or CSV.

use studies::{Cell, Sheet, Study};

use crate::exit::Failure;
use crate::globals::{FormatArg, Globals};
use crate::output;

/// Longer sheets are printed only with `--sheet`, because they would push the other sheets off the
/// screen.
const ROWS_PRINTED_MAX: usize = 40;

/// Prints a study in the format of `--output`. `sheet` selects one table.
pub fn print(globals: &Globals, study: &Study, sheet: Option<&str>) -> Result<(), Failure> {
    match globals.form {
        FormatArg::Table | FormatArg::Wide => print_tables(globals, study, sheet),
        FormatArg::Json => output::json(&study.to_json()),
        FormatArg::Csv => print_csv(study, sheet),
    }
}

/// Prints all sheets and the notes, or only the named sheet. Long sheets are printed only by name.
fn print_tables(globals: &Globals, study: &Study, name: Option<&str>) -> Result<(), Failure> {
    if let Some(name) = name {
        return output::text(&as_table(globals, study.sheet(name)?));
    }
    let mut text = format!("{}\n", study.title);
    for sheet in &study.sheets {
        text.push_str(&format!("\n[{}]\n", sheet.name));
        let count = sheet.rows.len();
        if count > ROWS_PRINTED_MAX {
            text.push_str(&format!("{count} rows; show them with --sheet '{}'\n", sheet.name));
        } else {
            text.push_str(&as_table(globals, sheet));
        }
    }
    if !study.notes.is_empty() {
        text.push('\n');
    }
    for note in &study.notes {
        text.push_str(&output::item(note));
    }
    output::text(&text)
}

fn as_table(globals: &Globals, sheet: &Sheet) -> String {
    let labels = sheet.labels();
    let columns: Vec<&str> = labels.iter().map(String::as_str).collect();
    let row = |row: &Vec<Cell>| row.iter().map(|cell| cell.display().into()).collect();
    globals.table(&columns, sheet.rows.iter().map(row).collect())
}

/// Prints the named sheet, or else the first, because a CSV file holds one table.
fn print_csv(study: &Study, name: Option<&str>) -> Result<(), Failure> {
    let sheet = match (name, study.sheets.first()) {
        (Some(name), _) => study.sheet(name)?,
        (None, Some(first)) => first,
        (None, None) => return Ok(()),
    };
    output::raw(&sheet.to_csv())?;
    if name.is_none() && study.sheets.len() > 1 {
        output::note(&format!(
            "note: printed sheet {}; use --sheet to select one of {}",
            sheet.name,
            study.sheet_names()
        ));
    }
    Ok(())
}
