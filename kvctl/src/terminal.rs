//! Terminal handling: its size, a status line that is redrawn below all other output, and a
//! full-screen mode.
//!
//! The status line and all notes go to stderr, so that stdout has only the result. Both pass
//! through this module, so that a note is never printed in the middle of the status line.

mod screen;

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use parking_lot::Mutex;
use rustix::termios::tcgetwinsize;

pub use screen::Screen;

/// The assumed width of a terminal that does not report its size.
const COLUMNS_DEFAULT: usize = 80;
/// Columns reserved for the `^C` that an interrupt echoes after the status line. If it wrapped to
/// the next line, it would not be erased.
const COLUMNS_RESERVED: usize = 3;

/// The current status line: empty if none is shown, and `None` after `close`.
static STATUS_LINE: Mutex<Option<String>> = Mutex::new(Some(String::new()));

/// The size of a terminal in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub columns: usize,
    pub rows: usize,
}

/// Returns the size of the terminal behind a stream, or `None` if it is not a terminal or does not
/// report a size.
pub fn size(stream: impl AsFd) -> Option<Size> {
    let size = tcgetwinsize(stream).ok()?;
    let columns = usize::from(size.ws_col);
    let rows = usize::from(size.ws_row);
    (columns > 0 && rows > 0).then_some(Size { columns, rows })
}

/// Whether stderr is a terminal that can redraw a status line.
pub fn has_status_line() -> bool {
    io::stderr().is_terminal() && can_move_cursor()
}

fn can_move_cursor() -> bool {
    std::env::var_os("TERM").is_some_and(|kind| !kind.is_empty() && kind != "dumb")
}

/// Replaces the status line. An empty line erases it.
pub fn draw(line: &str) {
    let mut last = STATUS_LINE.lock();
    let Some(last) = last.as_mut().filter(|last| !(last.is_empty() && line.is_empty())) else {
        return;
    };
    let columns = size(io::stderr()).map_or(COLUMNS_DEFAULT, |size| size.columns);
    *last = shortened(line, columns.saturating_sub(COLUMNS_RESERVED));
    write_stderr(&format!("\r{last}\x1b[K"));
}

/// Truncates a line to `columns`, and marks the truncation.
fn shortened(line: &str, columns: usize) -> String {
    const MARK: &str = " ...";
    match line.chars().count() <= columns {
        true => line.to_owned(),
        false => format!("{}{MARK}", whole_clauses(line, columns.saturating_sub(MARK.len()))),
    }
}

/// Returns the whole clauses at the start of a line that fit in `columns`. A clause is cut only if
/// the first one is too long.
fn whole_clauses(line: &str, columns: usize) -> &str {
    let Some((end, next)) = line.char_indices().nth(columns) else { return line };
    let is_break = |it| matches!(it, ',' | ';');
    let start = &line[..end];
    let clauses = if is_break(next) { Some(end) } else { start.rfind(is_break) };
    start[..clauses.or_else(|| start.rfind(' ')).unwrap_or(end)].trim_end()
}

/// Prints a line to stderr, above the status line.
pub fn print(line: &str) {
    let last = STATUS_LINE.lock();
    match last.as_deref() {
        None | Some("") => write_stderr(&format!("{line}\n")),
        Some(last) => write_stderr(&format!("\r\x1b[K{line}\n{last}")),
    }
}

/// Erases the status line and disables it, because other threads may still draw while the process
/// exits.
pub fn close() {
    draw("");
    *STATUS_LINE.lock() = None;
}

/// Writes in one call to avoid flicker. A failed write to stderr cannot be reported.
fn write_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::shortened;

    #[test]
    fn a_long_line_ends_with_a_whole_clause_and_a_mark() {
        let shown = [7, 10, 11, 15, 16].map(|columns| shortened("täken 3, 9 s ago", columns));
        assert_eq!(
            shown,
            ["täk ...", "täken ...", "täken 3 ...", "täken 3 ...", "täken 3, 9 s ago"]
        );
    }
}
