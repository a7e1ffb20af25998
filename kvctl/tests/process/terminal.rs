//! Runs `kvctl` on an 80-column pseudo-terminal, and emulates the screen.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::support::{signal, wait_for};

pub const COLUMNS: usize = 80;
const ROWS: u16 = 40;

/// A process running on its own pseudo-terminal.
pub struct Terminal {
    keyboard: File,
    written: Arc<Mutex<Vec<u8>>>,
    child: Child,
}

impl Terminal {
    pub fn start(command: &mut Command) -> Self {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&keyboard).unwrap();
        unlockpt(&keyboard).unwrap();
        let size = Winsize { ws_row: ROWS, ws_col: COLUMNS as u16, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&keyboard, size).unwrap();
        let name = ptsname(&keyboard, Vec::new()).unwrap();
        let screen: OwnedFd =
            rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).unwrap();
        let stream = || Stdio::from(screen.try_clone().unwrap());
        let command = command.env("TERM", "xterm");
        let child = command.stdin(stream()).stdout(stream()).stderr(stream()).spawn().unwrap();
        // `Command` keeps its stdio handles open, which would keep the terminal open.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let keyboard = File::from(keyboard);
        let written = Arc::new(Mutex::new(Vec::new()));
        let (mut output, seen) = (keyboard.try_clone().unwrap(), Arc::clone(&written));
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // The read fails once every process has closed the terminal.
            while let Ok(length @ 1..) = output.read(&mut bytes) {
                seen.lock().unwrap().extend_from_slice(&bytes[..length]);
            }
        });
        Self { keyboard, written, child }
    }

    /// Runs a command to completion and returns the final screen.
    pub fn shows(command: &mut Command) -> Screenshot {
        let mut terminal = Self::start(command);
        terminal.wait();
        terminal.screenshot()
    }

    pub fn screenshot(&self) -> Screenshot {
        Screenshot::of(&self.bytes())
    }

    /// Returns the raw output so far.
    pub fn bytes(&self) -> String {
        String::from_utf8_lossy(&self.written.lock().unwrap()).into_owned()
    }

    pub fn press(&mut self, key: u8) {
        self.keyboard.write_all(&[key]).unwrap();
    }

    pub fn interrupt(&self) {
        signal(self.child.id() as i32, "INT");
    }

    /// Waits until the process has exited and all of its output has been read.
    pub fn wait(&mut self) -> ExitStatus {
        let status = self.child.wait().unwrap();
        let written = Arc::clone(&self.written);
        // The reader thread drops its `Arc` when the terminal is closed.
        wait_for(|| Arc::strong_count(&written), |count| *count == 2);
        status
    }
}

/// The contents of the terminal screen.
#[derive(Debug, Default)]
pub struct Screenshot {
    pub lines: Vec<String>,
    /// Whether any line was wider than the terminal and wrapped.
    pub has_wrapped: bool,
}

impl Screenshot {
    /// Renders raw output. Supports only the escape sequences that `kvctl` uses.
    fn of(text: &str) -> Self {
        let (mut screenshot, mut saved) = (Self::default(), None);
        let (mut row, mut column) = (0, 0);
        let mut letters = text.chars();
        while let Some(letter) = letters.next() {
            if screenshot.lines.len() <= row {
                screenshot.lines.resize(row + 1, String::new());
            }
            match letter {
                '\r' => column = 0,
                '\n' => row += 1,
                '\x1b' => {
                    let sequence = read_escape_sequence(&mut letters);
                    let line = &mut screenshot.lines[row];
                    match sequence.as_str() {
                        "K" => *line = line.chars().take(column).collect(),
                        "J" => screenshot.lines.truncate(row + 1),
                        "H" => (row, column) = (0, 0),
                        "?1049h" => {
                            saved = Some((std::mem::take(&mut screenshot.lines), row, column));
                            (row, column) = (0, 0);
                        }
                        "?1049l" => {
                            (screenshot.lines, row, column) =
                                saved.take().expect("the alternate screen was entered");
                        }
                        "?7h" | "?7l" | "?25h" | "?25l" => {}
                        colour if colour.ends_with('m') => {}
                        other => panic!("{other:?} is not a supported escape sequence"),
                    }
                }
                letter => {
                    if column == COLUMNS {
                        screenshot.has_wrapped = true;
                        (row, column) = (row + 1, 0);
                        screenshot.lines.resize(row + 1, String::new());
                    }
                    let line = &mut screenshot.lines[row];
                    let mut letters: Vec<char> = line.chars().collect();
                    letters.resize(letters.len().max(column + 1), ' ');
                    letters[column] = letter;
                    *line = letters.into_iter().collect();
                    column += 1;
                }
            }
        }
        screenshot
    }

    pub fn has(&self, text: &str) -> bool {
        self.lines.iter().any(|line| line.contains(text))
    }
}

/// Reads a CSI escape sequence up to its first letter, and returns it without the introducer.
fn read_escape_sequence(letters: &mut impl Iterator<Item = char>) -> String {
    assert_eq!(letters.next(), Some('['));
    let mut sequence = String::new();
    for letter in letters {
        sequence.push(letter);
        if letter.is_ascii_alphabetic() {
            break;
        }
    }
    sequence
}
