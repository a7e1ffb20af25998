//! The error type of this crate.

use kvapi::{ClientError, ErrorKind, ProblemCode};

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
    pub(crate) cause: Option<Box<ClientError>>,
    pub(crate) hint: Option<String>,
    pub(crate) fallback_hint: Option<&'static str>,
    pub(crate) target_fault: Option<TargetFault>,
    /// Whether the operation could continue if it were allowed to skip damaged files.
    pub(crate) is_skippable: bool,
    /// Whether a cut could not be taken or kept, although the partitions may be readable without one.
    pub(crate) is_cut_failure: bool,
}

/// A failure of a target that callers can work around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetFault {
    Full,
    /// The failure may affect only one file, as a bad sector or cold storage does.
    File,
    /// Like `File`, but other users may be able to read the file.
    Denied,
}

impl Error {
    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the token is valid, but lacks a scope.
    pub fn is_forbidden(&self) -> bool {
        self.code() == Some(ProblemCode::Forbidden)
    }

    /// Returns the suggested next step. If a request failed, `request_hint` gives the caller's
    /// advice for that failure, which takes precedence over general advice.
    pub fn into_hint(
        self,
        request_hint: impl FnOnce(ClientError) -> Option<String>,
    ) -> Option<String> {
        if self.is_skippable {
            return self
                .hint
                .map(|hint| format!("{hint}, or pass --skip-damaged to use the other records"));
        }

        let specific = self.hint.or_else(|| request_hint(*self.cause?));
        specific.or(self.fallback_hint.map(str::to_owned))
    }

    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            cause: None,
            hint: None,
            fallback_hint: None,
            target_fault: None,
            is_skippable: false,
            is_cut_failure: false,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Other, message)
    }

    pub(crate) fn damaged(message: impl Into<String>, hint: &str) -> Self {
        Self { is_skippable: true, ..Self::other(message).with_hint(hint) }
    }

    /// Withdraws the advice to skip damaged files, for an operation that needs all records.
    pub(crate) fn unskippable(self) -> Self {
        Self { is_skippable: false, ..self }
    }

    /// Returns the code of the problem that a node has returned, if that is the cause.
    pub(crate) fn code(&self) -> Option<ProblemCode> {
        Some(self.cause.as_ref()?.problem()?.code)
    }

    pub(crate) fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Adds general advice, which is used only if there is no other hint.
    pub(crate) fn or_hint(self, hint: &'static str) -> Self {
        Self { fallback_hint: self.fallback_hint.or(Some(hint)), ..self }
    }
}

impl From<ClientError> for Error {
    fn from(cause: ClientError) -> Self {
        let error = Self::new(cause.kind(), cause.to_string());
        Self { cause: Some(Box::new(cause)), ..error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_hint_wins() {
        let error = || {
            let cause = ClientError::Unknown { reason: String::new() };
            Error::from(cause).or_hint("inner").or_hint("outer")
        };
        let request_hint = |_| Some("request".to_owned());
        assert_eq!(error().with_hint("own").into_hint(request_hint).unwrap(), "own");
        assert_eq!(error().into_hint(request_hint).unwrap(), "request");
        assert_eq!(error().into_hint(|_| None).unwrap(), "inner");
    }
}
