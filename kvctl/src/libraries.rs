//! Connects the library crates to the command line. Their errors become a [`Failure`], and their
//! notes and progress go to stderr.

use crate::exit::{Exit, Failure};
use crate::output;
use crate::progress::Progress;

/// Reports notes and progress on stderr.
#[derive(Debug)]
pub struct Stderr;

impl Stderr {
    pub fn shared() -> std::sync::Arc<dyn backup::Observer> {
        std::sync::Arc::new(Self)
    }
}

impl backup::Observer for Stderr {
    fn note(&self, message: &str) {
        output::note(message);
    }

    fn start(&self, total: usize, what: &'static str) -> backup::Counter {
        let progress = Progress::new(total, what);
        Box::new(move |done| progress.set(done))
    }
}

impl studies::Observer for Stderr {
    fn start(&self, total: studies::Total, what: &'static str) -> studies::Counter {
        let progress = match total {
            studies::Total::Items(items) => Progress::quiet(items, what),
            studies::Total::Bytes(bytes) => Progress::of_bytes(Some(bytes), what),
        };
        Box::new(move |done| progress.add(done))
    }
}

impl From<backup::Error> for Failure {
    fn from(error: backup::Error) -> Self {
        let exit = error.kind().into();
        let message = error.to_string();
        Self { exit, message, hint: error.into_hint(|cause| Self::from(cause).hint) }
    }
}

impl From<backup_format::encryption::KeyFileError> for Failure {
    fn from(error: backup_format::encryption::KeyFileError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<studies::Error> for Failure {
    fn from(error: studies::Error) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<loadgen::Error> for Failure {
    fn from(error: loadgen::Error) -> Self {
        match error {
            loadgen::Error::Cluster(error) => error.into(),
            loadgen::Error::Runtime(_) | loadgen::Error::Panicked => {
                Self::new(Exit::CheckFailed, error.to_string())
            }
        }
    }
}
