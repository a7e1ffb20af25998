//! Full-screen mode, for output that is redrawn repeatedly.

use std::io::{self, IsTerminal, Read, Write};

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use tokio::sync::mpsc;

use super::{can_move_cursor, size};

/// The terminal's alternate screen. Dropping it restores the previous contents.
#[derive(Debug)]
pub struct Screen {
    /// The original terminal modes, if stdin is a terminal.
    modes: Option<Termios>,
    keys: mpsc::Receiver<u8>,
}

impl Screen {
    /// Whether stdout is a terminal that supports full-screen mode.
    pub fn is_available() -> bool {
        io::stdout().is_terminal() && can_move_cursor()
    }

    /// Switches to the alternate screen. Keys are read unbuffered and are not echoed.
    pub fn open() -> io::Result<Self> {
        let (pressed, keys) = mpsc::channel(1);
        let modes = tcgetattr(io::stdin()).ok();
        let screen = Self { modes, keys };
        if let Some(mut modes) = screen.modes.clone() {
            modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
            modes.special_codes[SpecialCodeIndex::VMIN] = 1;
            modes.special_codes[SpecialCodeIndex::VTIME] = 0;
            // Disable Ctrl-Z, which would leave the shell on the alternate screen.
            modes.special_codes[SpecialCodeIndex::VSUSP] = 0;
            tcsetattr(io::stdin(), OptionalActions::Now, &modes)?;
            // The thread is detached: it stays blocked on stdin until the process exits.
            std::thread::spawn(move || {
                for key in io::stdin().lock().bytes().map_while(Result::ok) {
                    if pressed.blocking_send(key).is_err() {
                        return;
                    }
                }
            });
        }
        // Enter the alternate screen, hide the cursor, and disable line wrapping.
        show("\x1b[?1049h\x1b[?25l\x1b[?7l")?;
        Ok(screen)
    }

    /// Draws text from the top of the screen, truncated to its height.
    pub fn draw(&self, text: &str) -> io::Result<()> {
        let rows = size(io::stdout()).map_or(usize::MAX, |size| size.rows);
        show(&frame(text, rows))
    }

    /// Waits for the next key.
    pub async fn key(&mut self) -> u8 {
        match self.keys.recv().await {
            Some(key) => key,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // If this fails, the terminal is closed and there is nothing to restore.
        let _ = show("\x1b[?7h\x1b[?25h\x1b[?1049l");
        if let Some(modes) = &self.modes {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, modes);
        }
    }
}

/// Writes in one call. To avoid flicker, frames overwrite the screen instead of clearing it first.
fn show(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

fn frame(text: &str, rows: usize) -> String {
    let count = text.lines().count();
    let mut lines: Vec<&str> = text.lines().take(rows).collect();
    let hidden = format!("({} more lines)", count - lines.len() + 1);
    if count > rows
        && let Some(last) = lines.last_mut()
    {
        *last = &hidden;
    }
    format!("\x1b[H{}\x1b[K\x1b[J", lines.join("\x1b[K\r\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_overwrites_the_previous_one_and_counts_hidden_lines() {
        assert_eq!(frame("a\nb\n", 3), "\x1b[Ha\x1b[K\r\nb\x1b[K\x1b[J");
        assert_eq!(
            frame("a\nb\nc\nd\n", 3),
            "\x1b[Ha\x1b[K\r\nb\x1b[K\r\n(2 more lines)\x1b[K\x1b[J"
        );
    }
}
