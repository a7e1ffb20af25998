//! Tables that fit the terminal width, because wrapped rows are unreadable.

use std::io;

use comfy_table::{Cell, Color, ContentArrangement, Table, presets};

use super::{is_coloured, shortened};
use crate::terminal;

/// The assumed width if stdout is not a terminal.
const WIDTH: usize = 80;
/// Minimum width of truncated text.
const TEXT_WIDTH_MIN: usize = 16;
/// Maximum width of a key in a table, which leaves space for the other columns.
const KEY_WIDTH_MAX: usize = 57;

/// Creates a borderless table with these column names.
fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|name| name.to_uppercase()));
    if !is_coloured() {
        table.force_no_tty();
    }
    table
}

/// Returns the available width in characters.
pub fn width() -> usize {
    terminal::size(io::stdout()).map_or(WIDTH, |size| size.columns)
}

/// Renders a table without the padding at both ends of each line.
fn render(table: &Table) -> String {
    let mut text = String::new();
    for line in table.lines() {
        let (colour, cells) = line.split_at(length_of_colour(&line));
        text.push_str(colour);
        text.push_str(cells.strip_prefix(' ').unwrap_or(cells).trim_end());
        text.push('\n');
    }
    text
}

/// Returns the length in bytes of the color escape sequences at the start of a line.
fn length_of_colour(line: &str) -> usize {
    let mut length = 0;
    while line[length..].starts_with('\u{1b}') {
        length += line[length..].find('m').map_or(line.len() - length, |end| end + 1);
    }
    length
}

/// Renders a table with all columns, regardless of width.
pub fn whole_table(columns: &[&str], rows: Vec<Vec<Cell>>) -> String {
    let mut table = table(columns);
    table.add_rows(rows);
    render(&table)
}

/// Renders a table, dropping trailing columns until it fits in `width`.
pub fn fitting_table(columns: &[&str], rows: Vec<Vec<Cell>>, width: usize) -> String {
    // Long column names may wrap.
    let wrapped: Vec<String> = columns.iter().map(|name| name.replace(' ', "\n")).collect();
    let wrapped: Vec<&str> = wrapped.iter().map(String::as_str).collect();
    let mut shown = columns.len();
    loop {
        for (names, is_last_resort) in [(columns, false), (&wrapped[..], shown == 1)] {
            let mut table = table(&names[..shown]);
            table.add_rows(rows.iter().map(|row| row[..shown].to_vec()));
            if width_of(&table) > width && !is_last_resort {
                continue;
            }
            let mut text = render(&table);
            if shown < columns.len() {
                let hidden = columns[shown..].join(", ");
                text.push_str(&format!("(not shown: {hidden}; `-o wide` shows all columns)\n"));
            }
            return text;
        }
        shown -= 1;
    }
}

/// Like `fitting_table`, but the last column is free text that is truncated to fit.
pub fn fitting_text_table(columns: &[&str], mut rows: Vec<Vec<Cell>>, width: usize) -> String {
    let others = columns.len() - 1;
    let mut table = table(&columns[..others]);
    table.add_rows(rows.iter().map(|row| row[..others].to_vec()));
    let available = width.saturating_sub(width_of(&table) + 2).max(TEXT_WIDTH_MIN);
    for text in rows.iter_mut().filter_map(|row| row.last_mut()) {
        *text = Cell::new(shortened(&text.content(), available));
    }
    fitting_table(columns, rows, width)
}

/// Renders a table whose last column holds sentences. They wrap on a terminal; otherwise each row
/// stays on one line for scripts.
pub fn sentence_table(columns: &[&str], rows: Vec<Vec<Cell>>) -> String {
    let mut table = table(columns);
    table.add_rows(rows);
    if let Some(size) = terminal::size(io::stdout()) {
        // Each cell is padded with a space on both sides, but `render` strips the padding at the
        // line ends.
        let width = u16::try_from(size.columns + 2).unwrap_or(u16::MAX);
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    render(&table)
}

/// Returns the length of a table's longest line in characters.
fn width_of(table: &Table) -> usize {
    let widths = table.column_max_content_widths();
    // Each cell is padded with a space on both sides, but `render` strips the padding at the line
    // ends.
    (widths.iter().map(|width| usize::from(*width) + 2).sum::<usize>()).saturating_sub(2)
}

const HIDDEN_KEY: &str = "(hidden)";

/// Formats a key or prefix as a one-line cell, truncated unless `is_wide` is set.
pub fn key_cell(key: &[u8], is_wide: bool) -> Cell {
    let key = unambiguous(&super::printable(key));
    Cell::new(if is_wide { key } else { shortened(&key, KEY_WIDTH_MAX) })
}

/// The cell of a key that the token may not read.
pub fn hidden_key_cell() -> Cell {
    Cell::new(HIDDEN_KEY)
}

/// Escapes what a table would hide or reorder.
fn unambiguous(key: &str) -> String {
    if key.is_empty() {
        return "''".to_owned();
    }
    let is_reserved = key == HIDDEN_KEY || key == "''";
    let escape = |(at, letter): (usize, char)| match letter {
        ' ' if at == 0 || at + 1 == key.len() => "\\x20".to_owned(),
        '(' | '\'' if at == 0 && is_reserved => format!("\\x{:02x}", u32::from(letter)),
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            letter.escape_unicode().to_string()
        }
        _ => letter.to_string(),
    };
    key.char_indices().map(escape).collect()
}

/// Returns a cell that is red if colors are enabled.
pub fn alarming(text: &str) -> Cell {
    Cell::new(text).fg(Color::Red)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_a_table_cannot_pass_for_another() {
        let shown = ["", " a b ", "(hidden)", "(a)", "a\u{202e}"].map(unambiguous);
        assert_eq!(shown, ["''", "\\x20a b\\x20", "\\x28hidden)", "(a)", "a\\u{202e}"]);
    }

    fn cells(texts: &[&str]) -> Vec<Cell> {
        texts.iter().map(Cell::new).collect()
    }

    #[test]
    fn trailing_columns_that_do_not_fit_are_dropped_and_listed() {
        let columns = ["node", "free disk after", "client"];
        let rows = || vec![cells(&["storage-eu-west-1a-017", "49 GiB", "10.120.30.40:7379"])];
        let whole = "\
NODE                    FREE DISK AFTER  CLIENT
storage-eu-west-1a-017  49 GiB           10.120.30.40:7379
";
        assert_eq!(fitting_table(&columns, rows(), 58), whole);
        let wrapped = "\
NODE                    FREE    CLIENT
                        DISK
                        AFTER
storage-eu-west-1a-017  49 GiB  10.120.30.40:7379
";
        assert_eq!(fitting_table(&columns, rows(), 57), wrapped);
        let cut = "\
NODE                    FREE DISK AFTER
storage-eu-west-1a-017  49 GiB
(not shown: client; `-o wide` shows all columns)
";
        assert_eq!(fitting_table(&columns, rows(), 48), cut);
        assert!(fitting_table(&columns, rows(), 3).starts_with("NODE\nstorage-eu-west-1a-017\n"));
    }

    #[test]
    fn text_in_the_last_column_is_truncated_to_fit() {
        let rows = || vec![cells(&["7", "join storage-eu-west-1a-017 in zone eu-west-1a"])];
        let table = fitting_text_table(&["plan", "changes"], rows(), 40);
        assert_eq!(table, "PLAN  CHANGES\n7     join storage-eu-west-1a-017 in...\n");
        let table = fitting_text_table(&["plan", "changes"], rows(), 80);
        assert!(table.ends_with("in zone eu-west-1a\n"), "{table}");
    }
}
