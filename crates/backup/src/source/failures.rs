//! Interprets the errors of the nodes that were asked for a partition.

use kvapi::cuts::CUT_SPACE_HINT;
use kvapi::{ClientError, ErrorKind, ProblemCode};
use placement::PartitionId;

use crate::Error;

pub(super) const TRUNCATED: &str = "the response ended in the middle of a partition";

/// What the nodes have returned in one round of attempts to read a partition.
#[derive(Debug, Default)]
pub(super) struct Responses {
    /// Whether a replica has responded that it does not have the cut.
    is_missing: bool,
    /// Whether a node that responds may still serve the cut on a retry.
    is_pending: bool,
    /// Whether a replica has dropped the cut for lack of disk space.
    pub lacks_space: bool,
    /// Whether a replica could serve the partition, but has no free reader.
    pub is_busy: bool,
}

impl Responses {
    pub(super) fn record(&mut self, error: &ClientError) {
        let code = error.problem().map(|problem| problem.code);
        self.is_missing |= code == Some(ProblemCode::NotFound);
        self.lacks_space |=
            error.problem().is_some_and(|it| it.hint.as_deref() == Some(CUT_SPACE_HINT));
        self.is_busy |= code == Some(ProblemCode::Overloaded);
        self.is_pending |= matches!(error, ClientError::Unexpected { .. })
            || matches!(
                code,
                Some(ProblemCode::Overloaded | ProblemCode::RateLimited | ProblemCode::NoLeader)
            );
    }

    /// Returns whether the backup needs a new cut. It does not wait for an unreachable node, which
    /// is probably restarting and then loses the cut too.
    pub(super) fn is_lost(&self, has_timed_out: bool) -> bool {
        self.is_missing && (has_timed_out || !self.is_pending)
    }
}

/// Converts the most informative error of all nodes to the reason why a partition cannot be read.
pub(super) fn read_failure(error: Option<ClientError>) -> Error {
    let has_no_replica =
        |error: &ClientError| error.problem().is_some_and(|it| it.code == ProblemCode::NotLeader);
    match error {
        Some(error) if matches!(&error, ClientError::Unexpected { reason, .. } if reason == TRUNCATED) => {
            Error::from(error).with_hint(
                "check the node's log: it stops a read if its disk is damaged or low on space",
            )
        }
        Some(error) if !has_no_replica(&error) => error.into(),
        Some(_) | None => {
            Error::new(ErrorKind::Unavailable, "no node has a replica of this partition")
        }
    }
}

pub(super) fn partition_error(partition: PartitionId, error: Error) -> Error {
    let message = format!("partition {partition} cannot be read: {}", error.message);
    Error { message, ..error }.or_hint("kvctl status")
}

/// Returns the more informative error. In descending order: a rejection by a node with a replica, a
/// node of another history, an unresponsive node, and a node without a replica.
pub(super) fn more_informative(earlier: Option<ClientError>, later: ClientError) -> ClientError {
    let rank = |error: &ClientError| match error.problem() {
        Some(problem) if problem.code == ProblemCode::NotLeader => 0,
        None => 1,
        Some(_) if is_other_history(error) => 2,
        Some(_) => 3,
    };
    earlier.filter(|earlier| rank(earlier) > rank(&later)).unwrap_or(later)
}

pub(super) fn is_other_history(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.code == ProblemCode::Conflict)
}

/// Returns whether every node would return this error, now and on any retry.
pub(super) fn is_permanent(error: &ClientError) -> bool {
    match error {
        ClientError::Problem(problem) => matches!(
            problem.code,
            ProblemCode::Unauthenticated
                | ProblemCode::Forbidden
                | ProblemCode::TlsRequired
                | ProblemCode::NoSuchPartition
                | ProblemCode::MalformedRequest
        ),
        ClientError::Argument { .. } | ClientError::Key(_) | ClientError::OtherHash { .. } => true,
        ClientError::Unknown { .. }
        | ClientError::Unreachable { .. }
        | ClientError::Unexpected { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvapi::Problem;

    use super::*;

    fn search(codes: &[ProblemCode]) -> Responses {
        let mut search = Responses::default();
        search.record(&ClientError::Unreachable { waited: Duration::ZERO, last: String::new() });
        for code in codes {
            search.record(&ClientError::Problem(Box::new(Problem::new(*code, "as scripted"))));
        }
        search
    }

    #[test]
    fn a_cut_is_lost_once_no_node_that_responds_can_have_it() {
        use ProblemCode::{NotFound, NotLeader, Overloaded, ShuttingDown};
        assert!(search(&[NotFound, NotLeader, ShuttingDown]).is_lost(false));
        assert!(!search(&[NotFound, Overloaded]).is_lost(false));
        assert!(search(&[NotFound, Overloaded]).is_lost(true));
        assert!(!search(&[NotLeader]).is_lost(true));
    }
}
