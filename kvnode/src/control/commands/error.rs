//! The errors of operator commands.

use kvadmin::commands::CommandRejection;
use kvadmin::status::draft::DraftRejection;
use kvcore::cluster::ClusterRejection;
use thiserror::Error;

use crate::rpc::error::RequestError;

/// The reason why a command failed. Some messages contain node IDs instead of names.
#[derive(Clone, Debug, Error)]
pub enum CommandError {
    /// The command did not reach group 0, or its outcome is unknown.
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
    #[error("the plan could not be computed: {reason}")]
    Interrupted { reason: String },
}

impl From<ClusterRejection> for CommandError {
    fn from(rejection: ClusterRejection) -> Self {
        Self::Rejected(rejection.into())
    }
}

impl From<DraftRejection> for CommandError {
    fn from(rejection: DraftRejection) -> Self {
        Self::Rejected(rejection.into())
    }
}
