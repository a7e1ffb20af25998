//! Sets up the log on standard error.
//!
//! Whatever happens once is logged where it happens. Changes of state are logged by [`crate::status::changes`].

mod filter;
mod raft;

use std::io::IsTerminal;

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

pub(crate) use filter::FilterError;
pub(crate) use raft::logger as raft_logger;

/// Form of reports on standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Lines for people.
    Text,
    /// A JSON object per line.
    Json,
}

/// Sends what the process reports from now on to standard error.
///
/// # Errors
/// [`FilterError`] when `level` is not understood.
pub(crate) fn start(level: &str, format: LogFormat) -> Result<(), FilterError> {
    let filter = filter::parse(level)?;
    let is_coloured = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let registry = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text => registry.with(lines.with_ansi(is_coloured)).init(),
        LogFormat::Json => registry.with(lines.with_ansi(false).json()).init(),
    }
    Ok(())
}
