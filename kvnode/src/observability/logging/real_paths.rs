//! Shows the data directory's configured path in the log, instead of the path of its descriptor.

use std::io::{self, Write};

use storage::{with_escaped_real_paths, with_real_paths};

use super::LogFormat;

/// Standard error. Each write must be a whole line.
pub(super) struct Stderr(pub LogFormat);

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let text = match self.0 {
            LogFormat::Text => with_real_paths(&text),
            LogFormat::Json => with_escaped_real_paths(&text, escape_json),
        };
        io::stderr().write_all(text.as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

fn escape_json(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}
