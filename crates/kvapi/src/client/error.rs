//! Errors returned by the client.

use std::time::Duration;

use placement::SnapshotError;

use crate::paths::KeyPathError;
use crate::problem::{Outcome, Problem, ProblemCode};

/// Why a call failed. The variant determines what is known about the outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// A node rejected the request. The problem has the outcome and the reason.
    #[error("{}", describe(.0))]
    Problem(Box<Problem>),
    /// The write may have been applied, or may still be.
    #[error("the outcome is unknown: {reason}")]
    Unknown {
        /// Why the outcome is unknown.
        reason: String,
    },
    /// No node accepted the request before the deadline. It was not applied.
    #[error("no node responded within {:.1} s: {last}", .waited.as_secs_f64())]
    Unreachable {
        /// Time spent.
        waited: Duration,
        /// The last failure seen.
        last: String,
    },
    /// A node's response violates the API.
    #[error("unexpected response from {node}: {reason}")]
    Unexpected {
        /// `host:port` of the node.
        node: String,
        /// What is wrong with the response.
        reason: String,
    },
    /// The cluster uses a different key hash than this client.
    #[error("cannot use the ring from {node}: {refusal}")]
    OtherHash {
        /// Name of the node.
        node: String,
        /// Names both hashes.
        refusal: SnapshotError,
    },
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyPathError),
    /// Another argument is invalid.
    #[error("{reason}")]
    Argument {
        /// What is wrong with the argument.
        reason: String,
    },
}

impl ClientError {
    /// The problem document, if a node returned one.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Problem(problem) => Some(problem),
            Self::Unknown { .. }
            | Self::Unreachable { .. }
            | Self::Unexpected { .. }
            | Self::OtherHash { .. }
            | Self::Key(_)
            | Self::Argument { .. } => None,
        }
    }

    /// Whether the cluster is not bootstrapped yet.
    pub fn is_not_initialised(&self) -> bool {
        self.problem().is_some_and(|problem| problem.code == ProblemCode::ClusterNotInitialised)
    }

    /// Whether the nodes belong to a cluster already.
    pub fn is_already_initialised(&self) -> bool {
        self.problem().is_some_and(|problem| problem.code == ProblemCode::AlreadyInitialised)
    }

    /// Whether the request was applied.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Problem(problem) => problem.outcome,
            Self::Unknown { .. } | Self::Unexpected { .. } => Outcome::Unknown,
            Self::Unreachable { .. }
            | Self::OtherHash { .. }
            | Self::Key(_)
            | Self::Argument { .. } => Outcome::NotApplied,
        }
    }
}

fn describe(problem: &Problem) -> String {
    let code = match problem.code {
        ProblemCode::Unrecognised => problem.type_uri.as_str(),
        _ if problem.is_quota_exceeded() => "quota-exceeded",
        code => code.as_str(),
    };
    let what = if problem.detail.is_empty() { &problem.title } else { &problem.detail };
    format!("{} {code}: {what}", problem.status)
}
