//! Tells the operator how to continue after a request of a restore has failed.

use kvapi::claim::RESTORE_KEY;
use kvapi::{ClientError, ErrorKind, ProblemCode};

use crate::Error;

/// Replaces the advice for a single request, since an unfinished restore is safe to repeat.
pub(super) fn with_resume_hint(error: Error) -> Error {
    let hint = match error.cause.as_deref() {
        _ if error.hint.is_some() => return error,
        Some(cause) if cause.kind() == ErrorKind::OutcomeUnknown => {
            "run the same command again to resume"
        }
        Some(ClientError::Unreachable { .. }) => {
            "check the nodes with `kvctl status`, then run the same command again to resume"
        }
        Some(ClientError::Problem(problem))
            if problem.code == ProblemCode::DiskFull && !problem.is_quota_exceeded() =>
        {
            "free disk space on the nodes that `kvctl status` shows as full, then run the same \
             command again to resume"
        }
        _ => return error,
    };
    error.with_hint(hint)
}

/// Explains a failure to delete the marker, which is the last step. If the marker is gone, another
/// run would only report that the cluster is not empty.
pub(super) fn cleanup_error(cause: ClientError, records_lost: u64) -> Error {
    let error = Error::from(cause);
    if error.kind != ErrorKind::OutcomeUnknown {
        return error;
    }
    let restored = if records_lost == 0 { "the backup" } else { "the intact part of the backup" };
    let message = format!(
        "the cluster matches {restored}, but the key {RESTORE_KEY} may remain: {}",
        error.message
    );
    Error { message, ..error }.with_hint(format!("finish with `kvctl del {RESTORE_KEY}`"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn unknown() -> ClientError {
        ClientError::Unknown { reason: String::new() }
    }

    fn unreachable() -> ClientError {
        ClientError::Unreachable { waited: Duration::ZERO, last: String::new() }
    }

    fn hint(error: Error) -> String {
        with_resume_hint(error).into_hint(|_| Some("check the request".to_owned())).unwrap()
    }

    #[test]
    fn an_unknown_outcome_advises_to_resume() {
        assert_eq!(hint(unknown().into()), "run the same command again to resume");
    }

    #[test]
    fn an_outage_advises_to_resume_even_in_the_last_step() {
        assert!(hint(unreachable().into()).ends_with("again to resume"));
        assert!(hint(cleanup_error(unreachable(), 0)).ends_with("again to resume"));
    }

    #[test]
    fn an_unknown_outcome_of_the_last_step_advises_to_delete_the_marker() {
        let error = cleanup_error(unknown(), 0);
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
        assert!(error.to_string().starts_with("the cluster matches the backup, but"), "{error}");
        assert_eq!(hint(error), "finish with `kvctl del ringkv/restore`");
        let damaged = cleanup_error(unknown(), 1).to_string();
        assert!(damaged.starts_with("the cluster matches the intact part"), "{damaged}");
    }
}
