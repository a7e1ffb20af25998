//! The errors that the cluster causes, rather than the client. They tell a client whether it may retry.

use std::fmt;

/// Why a valid command has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub kind: FailureKind,
    pub cause: String,
}

/// What has become of a failed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// Nothing was changed, and a retry may succeed. Clients wait briefly and resend the command.
    Retryable,
    /// Like [`Self::Retryable`], because a node has reached one of its limits.
    Overloaded,
    /// Nothing was changed, but the client must not retry automatically: it would resend its whole
    /// pipeline.
    RetryableInPipeline,
    /// The connection ended before the command's turn.
    NotExecuted,
    Unknown,
    /// Only some parts of a split command took effect.
    PartlyApplied,
}

impl FailureKind {
    /// Returns whether clients retry the command automatically.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Retryable | Self::Overloaded)
    }
}

/// The text of the error reply.
impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = &self.cause;
        match self.kind {
            FailureKind::Retryable | FailureKind::Overloaded => {
                write!(formatter, "LOADING {cause}; nothing was changed")
            }
            FailureKind::RetryableInPipeline => {
                write!(formatter, "ERR not executed: {cause}; nothing was changed")
            }
            FailureKind::NotExecuted => write!(formatter, "ERR not executed: {cause}"),
            FailureKind::Unknown => write!(formatter, "ERR outcome unknown: {cause}"),
            FailureKind::PartlyApplied => write!(formatter, "ERR partly applied: {cause}"),
        }
    }
}
