//! Commands that work on the data directories of stopped nodes.

mod backup;
mod choose;
mod holder;
mod intents;
mod merge;
mod new_cluster_id;
mod replay;
mod target;
mod unfence;
mod write;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::Parser;
use storage::{OpenError, StoppedStore};

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Open(OpenError),
    #[error("{} is not a data directory: it has no file FORMAT. Pass the directories that the nodes had as --data-dir", .0.display())]
    NotADataDirectory(PathBuf),
    #[error("cannot write the backup to {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    #[error("cannot change data directory {}", .0.display())]
    Change(PathBuf, #[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("none of the directories holds readable data of a cluster")]
    NoData,
    #[error("keys are missing from {0}: add directories, or pass --partial to back up the rest")]
    Missing(String),
    #[error(
        "the directories hold only a minority of the replicas of {0}, so the newest writes may be \
         missing: add directories, or pass --partial"
    )]
    Minority(String),
    #[error("the directories have different histories: choose one with --history-of DATA_DIR")]
    DivergentHistories,
    #[error(
        "{0}, and --history-of does not decide between them: pass only the directories of one history"
    )]
    AmbiguousHistory(String),
}

/// Runs the offline command named by the first argument. Returns `None` if there is no such
/// command.
pub(crate) fn run(arguments: &[OsString]) -> Option<Result<(), Error>> {
    Some(match arguments.first()?.to_str()? {
        "backup" => parse_and_run(arguments, backup::run),
        "new-cluster-id" => parse_and_run(arguments, new_cluster_id::run),
        "unfence" => parse_and_run(arguments, unfence::run),
        _ => return None,
    })
}

fn parse_and_run<A: Parser>(
    arguments: &[OsString],
    run: fn(&A) -> Result<(), Error>,
) -> Result<(), Error> {
    match A::try_parse_from(arguments) {
        Ok(args) => run(&args),
        Err(error) if error.use_stderr() => {
            let text = error.render().to_string();
            let reason =
                text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
            Err(Error::Usage(format!("{reason}; see `{} --help`", A::command().get_name())))
        }
        Err(help) => help.print().map_err(|error| Error::Usage(error.to_string())),
    }
}

/// Checks that `directory` is a data directory and locks it. Make all changes through the result.
fn lock(directory: &Path) -> Result<(storage::DataDirectory, std::fs::File), Error> {
    match StoppedStore::probe(directory) {
        (false, _) => Err(Error::NotADataDirectory(directory.to_owned())),
        (true, _) => {
            let held = storage::DataDirectory::open(directory).map_err(Error::Open)?;
            let lock = storage::lock_directory(&held).map_err(Error::Open)?;
            Ok((held, lock))
        }
    }
}

fn change_error<E: std::error::Error + Send + Sync + 'static>(
    directory: &Path,
) -> impl Fn(E) -> Error {
    move |error| Error::Change(directory.to_owned(), Box::new(error))
}

fn print_line(text: &str) {
    // The command has succeeded even if this output cannot be written.
    let _ = writeln!(io::stdout(), "{text}");
}

fn warn(text: &str) {
    // If standard error is closed, there is nowhere to report the failure.
    let _ = writeln!(io::stderr(), "warning: {text}");
}
