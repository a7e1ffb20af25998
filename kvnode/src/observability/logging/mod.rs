//! Sets up logging to standard error. Lines go through a bounded queue, so a stuck reader never
//! blocks a thread.
//!
//! One-time events are logged where they happen. State changes are logged by
//! [`crate::status::changes`].

mod filter;
mod raft;
mod real_paths;

use std::io::IsTerminal;
use std::sync::OnceLock;

use kvapi::diagnostics::LOG_LEVEL_RESET;
use parking_lot::Mutex;
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

pub(crate) use filter::{FilterError, standard_level};
pub(crate) use raft::logger as raft_logger;

/// Maximum number of lines queued for standard error. Further lines are dropped.
const QUEUED_LINES_MAX: usize = 8192;

static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();
static LEVEL: Mutex<Option<Level>> = Mutex::new(None);

struct Level {
    configured: String,
    current: String,
    filter: reload::Handle<Targets, Registry>,
}

/// Format of the log on standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// A JSON object per line.
    Json,
}

/// Installs the global logger, which writes to standard error.
///
/// # Errors
/// [`FilterError`] if `level` is invalid.
pub(crate) fn start(level: &str, format: LogFormat) -> Result<(), FilterError> {
    let (filter, handle) = reload::Layer::new(filter::parse(level)?);
    *LEVEL.lock() =
        Some(Level { configured: level.to_owned(), current: level.to_owned(), filter: handle });

    let is_coloured = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let builder = NonBlockingBuilder::default().buffered_lines_limit(QUEUED_LINES_MAX);
    let (queue, worker) = builder.thread_name("kvnode-log").finish(real_paths::Stderr(format));
    DROPPED.get_or_init(|| queue.error_counter());
    storage::flush_before_exit(move || drop(worker));
    let lines = tracing_subscriber::fmt::layer().with_writer(queue);
    let registry = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text => registry.with(lines.with_ansi(is_coloured)).init(),
        LogFormat::Json => registry.with(lines.with_ansi(false).json()).init(),
    }
    Ok(())
}

pub(crate) fn level() -> String {
    LEVEL.lock().as_ref().map_or("off", |level| &level.current).to_owned()
}

/// Changes the level until the process ends.
pub(crate) fn set_level(text: &str) -> Result<(), FilterError> {
    let Some(level) = &mut *LEVEL.lock() else { return Ok(()) };

    let text = match text {
        LOG_LEVEL_RESET => level.configured.clone(),
        // Levels for modules alone would silence everything else.
        _ if text.split(',').all(|part| part.contains('=')) => {
            format!("{},{text}", level.configured)
        }
        _ => text.to_owned(),
    };
    let filter = filter::parse(&text)?;

    tracing::warn!("an operator changes the log level from {} to {text}", level.current);
    level.filter.reload(filter).expect("the global logger is never dropped");
    level.current = text;
    Ok(())
}

/// Returns the number of lines dropped because the queue was full.
pub(crate) fn dropped_lines() -> usize {
    DROPPED.get().map_or(0, ErrorCounter::dropped_lines)
}
