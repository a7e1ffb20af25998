//! Output helpers: tables or JSON go to stdout, notes and prompts to stderr.

mod secret;
mod table;

use std::io::{self, IsTerminal, Write};

pub use kvapi::moment::utc;
pub use kvapi::words::{bytes, count, printable, shortened, span};
use serde::Serialize;
use tokio::sync::oneshot;

use crate::exit::{Exit, Failure};
use crate::interrupts::Interrupts;
use crate::terminal;
pub use secret::make_stdout_private;
pub use table::{
    alarming, fitting_table, fitting_text_table, hidden_key_cell, key_cell, sentence_table,
    whole_table, width,
};

/// The format of the data on stdout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    #[default]
    Table,
    Json,
}

/// Writes text to stdout unchanged.
pub fn text(text: &str) -> Result<(), Failure> {
    raw(text.as_bytes())
}

/// Writes bytes to stdout unchanged.
pub fn raw(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::of_stdout(&error))
}

/// Writes a document to stdout as pretty-printed JSON.
pub fn json(document: &impl Serialize) -> Result<(), Failure> {
    let json = serde_json::to_string_pretty(document)
        .map_err(|error| Failure::new(Exit::CheckFailed, error.to_string()))?;
    // JSON allows these control characters unescaped, but terminals obey some of them.
    let json = ('\u{7f}'..='\u{9f}').fold(json, |json, it| match json.contains(it) {
        true => json.replace(it, &format!("\\u{:04x}", u32::from(it))),
        false => json,
    });
    text(&format!("{json}\n"))
}

/// Writes a human-readable line to stderr.
pub fn note(line: &str) {
    terminal::print(line);
}

/// Quotes a path for a suggested command, if necessary.
pub fn shell_word(path: &std::path::Path) -> String {
    let text = path.to_string_lossy();
    match text.bytes().all(|it| it.is_ascii_alphanumeric() || b"/._-:".contains(&it)) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Maximum width of wrapped text, even on a wider terminal.
const WIDTH: usize = 80;
/// The column at which the text of an entry starts.
const ENTRY_INDENT: usize = 13;

/// Formats a labeled line, such as `epoch        7`. Long text wraps with a hanging indent.
pub fn entry(label: &str, text: &str) -> String {
    wrap(&format!("{label:<width$}", width = ENTRY_INDENT - 1), text)
}

/// Formats a list item, wrapped like an entry.
pub fn item(text: &str) -> String {
    wrap("-", text)
}

/// Wraps `text` after the prefix `begin`. Lines break between words, but never inside a command in
/// backticks, so that it can be copied.
fn wrap(begin: &str, text: &str) -> String {
    let width = width().min(WIDTH);
    let indent = begin.chars().count() + 1;
    let mut lines = vec![begin.to_owned()];
    for word in words(text) {
        let line = lines.last_mut().expect("there is one from the start");
        let is_empty = line.chars().count() < indent;
        if !is_empty && line.chars().count() + 1 + word.chars().count() > width {
            lines.push(format!("{:<indent$}{word}", ""));
        } else {
            line.push(' ');
            line.push_str(&word);
        }
    }
    lines.iter().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Splits text into words. A command in backticks counts as one word.
fn words(text: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for part in text.split(' ') {
        match words.last_mut().filter(|last| last.matches('`').count() % 2 == 1) {
            Some(command) => command.extend([" ", part]),
            None => words.push(part.to_owned()),
        }
    }
    words
}

/// Like [`entry`], but does not wrap unless stdout is a terminal, so that the line can be grepped.
pub fn unwrapped_entry(label: &str, text: &str) -> String {
    match terminal::size(io::stdout()) {
        Some(_) => entry(label, text),
        None => format!("{label:<width$}{text}\n", width = ENTRY_INDENT),
    }
}

/// Returns the bytes of a key that a response gives as text or as base64.
pub fn key_of(text: Option<&str>, base64: Option<&str>) -> Option<Vec<u8>> {
    text.map(|text| text.as_bytes().to_vec()).or_else(|| kvapi::batch::decode_base64(base64?))
}

/// Colors text red if colors are enabled.
pub fn red(text: &str) -> String {
    match is_coloured() {
        true => format!("\x1b[31m{text}\x1b[39m"),
        false => text.to_owned(),
    }
}

/// Formats progress in bytes, such as `1.50 of 3.00 MiB`.
pub fn amount(done: u64, total: u64) -> String {
    two_amounts(done, " of ", total)
}

/// Formats two byte counts. A shared unit is printed once.
pub fn two_amounts(first: u64, between: &str, second: u64) -> String {
    let first = bytes(first);
    let second = bytes(second);
    let unit = second.find(' ').map_or("", |at| &second[at..]);
    format!("{}{between}{second}", first.strip_suffix(unit).unwrap_or(&first))
}

/// Formats a per-second rate.
pub fn rate(per_second: f64) -> String {
    match per_second {
        none if none <= 0.0 => "0".to_owned(),
        few if few < 10.0 => format!("{few:.1}"),
        many => format!("{many:.0}"),
    }
}

/// Prompts before an action that destroys or moves data, or cannot be undone. `consequence`
/// describes the effect in full sentences. Without a terminal, only `--yes` confirms.
pub fn confirm(consequence: &str, is_confirmed: bool) -> Result<(), Failure> {
    require_confirmable(consequence, is_confirmed)?;
    if is_confirmed || prompt_yes_no(consequence) {
        return Ok(());
    }
    Err(declined())
}

/// Like `confirm`, for a command that handles interrupts itself. An interrupt during the prompt
/// means no.
pub async fn confirm_or_interrupt(
    consequence: &str,
    is_confirmed: bool,
    interrupts: &mut Interrupts,
) -> Result<(), Failure> {
    require_confirmable(consequence, is_confirmed)?;
    if is_confirmed {
        return Ok(());
    }
    let (sender, answer) = oneshot::channel();
    let prompt = consequence.to_owned();
    // The thread is detached: after an interrupt, it stays blocked on stdin until the process
    // exits.
    std::thread::spawn(move || sender.send(prompt_yes_no(&prompt)));
    let is_yes = tokio::select! {
        answer = answer => answer.unwrap_or(false),
        () = interrupts.next() => {
            note("");
            false
        }
    };
    if is_yes { Ok(()) } else { Err(declined()) }
}

fn declined() -> Failure {
    Failure::new(Exit::CheckFailed, "not confirmed, nothing was applied")
}

/// Fails if there is neither `--yes` nor a terminal. For commands that change something before they
/// reach the prompt.
pub fn require_confirmable(consequence: &str, is_confirmed: bool) -> Result<(), Failure> {
    if is_confirmed || is_interactive() {
        return Ok(());
    }
    let message = format!("this command needs confirmation, so nothing was changed. {consequence}");
    Err(Failure::usage(message).with_hint("pass --yes to confirm without a terminal"))
}

/// Prompts on a terminal, and otherwise only warns. For actions that neither destroy nor move data.
pub fn confirm_if_interactive(consequence: &str, is_confirmed: bool) -> Result<(), Failure> {
    if is_confirmed || !is_interactive() {
        note(&format!("warning: {consequence}"));
        return Ok(());
    }
    confirm(consequence, false)
}

fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn prompt_yes_no(consequence: &str) -> bool {
    let _ = write!(io::stderr(), "{consequence} Continue? [y/N] ");
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.is_ok() && matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

fn is_coloured() -> bool {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    !is_disabled && io::stdout().is_terminal()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_the_unit_that_suits_them() {
        assert_eq!(
            [0, 1023, 1024, 3 << 19, 5 << 30, u64::MAX].map(bytes),
            ["0 B", "1023 B", "1.00 KiB", "1.50 MiB", "5.00 GiB", "16.00 EiB"]
        );
        assert_eq!(amount(3 << 19, 3 << 20), "1.50 of 3.00 MiB");
        assert_eq!(two_amounts(0, " -> ", 3 << 20), "0 B -> 3.00 MiB");
        assert_eq!((amount(5, 7), amount(1024, 7)), ("5 of 7 B".into(), "1.00 KiB of 7 B".into()));
        assert_eq!([0.0, 2.46, 9.0, 3421.3].map(rate), ["0", "2.5", "9.0", "3421"]);
    }

    #[test]
    fn commands_are_not_wrapped() {
        let text =
            "start it again with an empty one, then `kvctl replace storage-eu-west-1c-022 --now`";
        let want = "- start it again with an empty one, then\n  `kvctl replace storage-eu-west-1c-022 --now`\n";
        assert_eq!(item(text), want);
        assert_eq!(words("a `b c`, d"), ["a", "`b c`,", "d"]);
    }

    #[test]
    fn durations_are_human_readable() {
        assert_eq!(
            [0, 1, 119_000, 120_000, 7_200_000, 604_800_000].map(span),
            ["0 s", "1 s", "119 s", "2 min", "2.0 h", "7 days"]
        );
    }
}
