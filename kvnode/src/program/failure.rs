//! The failures that end the process, and their exit codes.

use std::net::SocketAddr;
use std::path::PathBuf;

use kvcore::identity::{Fence, IdentityConflict};
use storage::OpenError;

use crate::config::ConfigError;
use crate::identity::admission::Fenced;
use crate::node::StartError;
use crate::observability::logging::FilterError;
use crate::offline;
use crate::tls::CredentialsError;

/// Why the node failed to start or to shut down cleanly.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("{context}")]
    Runtime { context: &'static str, source: std::io::Error },
    #[error("invalid log_level")]
    LogLevel(#[from] FilterError),
    #[error("cannot listen for clients on {address}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Offline(#[from] offline::Error),
    #[error("{}", .0.explain(.1))]
    Fenced(Box<Fenced>, PathBuf),
    #[error("the node did not stop in time")]
    ShutdownTimeout,
}

impl Failure {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(error) => error.exit_code(),
            Self::Credentials(_) => 5,
            Self::Runtime { .. } => 1,
            Self::LogLevel(_) => 2,
            Self::Listen { .. } => 10,
            Self::Start(error) => match error {
                StartError::Listen { .. } => 11,
                StartError::Storage(error) => exit_code_of(error),
                StartError::OldMember(_) => 14,
                StartError::Fenced(fenced, _) => exit_code_of_fence(&fenced.fence, 15),
                StartError::Interrupted(_) | StartError::Thread(_) => 17,
            },
            Self::ShutdownTimeout => 18,
            Self::Fenced(fenced, _) => exit_code_of_fence(&fenced.fence, 74),
            Self::Offline(error) => match error {
                offline::Error::Usage(_) => 2,
                offline::Error::Open(error) => exit_code_of(error),
                offline::Error::NotADataDirectory(_) => 13,
                offline::Error::Write(..) => 1,
                offline::Error::Change(..) => 16,
                offline::Error::NoData
                | offline::Error::Missing(_)
                | offline::Error::Minority(_) => 19,
                offline::Error::DivergentHistories | offline::Error::AmbiguousHistory(_) => 20,
            },
        }
    }
}

/// Returns the exit code for a fence. An evicted node has left its cluster, which is a clean exit.
/// An outdated clone exits with `outdated`, like a store that has lost writes.
fn exit_code_of_fence(fence: &Fence, outdated: u8) -> u8 {
    match fence {
        Fence::Evicted { .. } => 0,
        Fence::Rejected { reason: IdentityConflict::Outdated, .. } => outdated,
        Fence::Rejected { .. } | Fence::LeftOut { .. } | Fence::Rival { .. } => 21,
    }
}

fn exit_code_of(error: &OpenError) -> u8 {
    match error {
        OpenError::Locked { .. } => 12,
        OpenError::Foreign { .. } | OpenError::Unfinished { .. } => 13,
        OpenError::NewerLevel { .. } | OpenError::OtherHash { .. } => 14,
        OpenError::Damaged { .. } => 15,
        OpenError::Unavailable { .. } | OpenError::Io { .. } => 16,
    }
}
