//! Connects the library crates to the command line: their errors become a [`Failure`].

use crate::exit::{Exit, Failure};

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
