//! The terminal: how large it is, a last line that changes below everything else, and the whole of it as a
//! screen.
//!
//! The line and all notes are on stderr, so that stdout has the result alone. They pass through here, so that a
//! note never stands in the middle of the line.

mod screen;

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};

use rustix::termios::tcgetwinsize;

pub use screen::Screen;

/// Columns of a terminal that does not say how many it has.
const COLUMNS_DEFAULT: usize = 80;
/// Room for the `^C` that an interrupt leaves behind the line: on the next one nobody would wipe it away.
const COLUMNS_FREE: usize = 3;

/// The last line, empty if nothing stands there; none once it is closed.
static LAST_LINE: Mutex<Option<String>> = Mutex::new(Some(String::new()));

/// How much room there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Characters of a line.
    pub columns: usize,
    /// Lines.
    pub rows: usize,
}

/// The size of the terminal behind a stream; none if there is no terminal, or it does not know.
pub fn size(stream: impl AsFd) -> Option<Size> {
    let size = tcgetwinsize(stream).ok()?;
    let (columns, rows) = (usize::from(size.ws_col), usize::from(size.ws_row));
    (columns > 0 && rows > 0).then_some(Size { columns, rows })
}

/// Whether somebody sees a line that changes.
pub fn has_last_line() -> bool {
    io::stderr().is_terminal() && can_move_cursor()
}

fn can_move_cursor() -> bool {
    std::env::var_os("TERM").is_some_and(|kind| !kind.is_empty() && kind != "dumb")
}

/// Shows a line below everything else, in the place of the one before. An empty one takes that away.
pub fn draw(line: &str) {
    let mut last = LAST_LINE.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(last) = last.as_mut().filter(|last| !(last.is_empty() && line.is_empty())) else {
        return;
    };
    let columns = size(io::stderr()).map_or(COLUMNS_DEFAULT, |size| size.columns);
    *last = shortened(line, columns.saturating_sub(COLUMNS_FREE));
    say(&format!("\r{last}\x1b[K"));
}

/// A line that fits into so many columns, with a mark if its end is left out.
fn shortened(line: &str, columns: usize) -> String {
    const MARK: &str = " ...";
    match line.chars().count() <= columns {
        true => line.to_owned(),
        false => format!("{}{MARK}", whole_clauses(line, columns.saturating_sub(MARK.len()))),
    }
}

/// The start of a line that fits into so many columns. Only a first clause that is too long is cut.
fn whole_clauses(line: &str, columns: usize) -> &str {
    let Some((end, next)) = line.char_indices().nth(columns) else { return line };
    let is_break = |it| matches!(it, ',' | ';');
    let start = &line[..end];
    let clauses = if is_break(next) { Some(end) } else { start.rfind(is_break) };
    start[..clauses.or_else(|| start.rfind(' ')).unwrap_or(end)].trim_end()
}

/// Prints a line to stderr, above the one that changes.
pub fn print(line: &str) {
    let last = LAST_LINE.lock().unwrap_or_else(PoisonError::into_inner);
    match last.as_deref() {
        None | Some("") => say(&format!("{line}\n")),
        Some(last) => say(&format!("\r\x1b[K{line}\n{last}")),
    }
}

/// Takes the last line away for good: the program ends, though some of its threads may still be at work.
pub fn close() {
    draw("");
    *LAST_LINE.lock().unwrap_or_else(PoisonError::into_inner) = None;
}

/// At once, so that nothing flickers. With stderr gone there is nobody to tell.
fn say(text: &str) {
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
