//! `If-Match` and `If-None-Match` on single keys (RFC 9110, section 13.1).

use http::HeaderMap;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use kvapi::headers::ConditionError;
use kvapi::{KnownVersions, Precondition, ProblemCode};
use kvcore::Version;
use kvcore::partition::{Condition, Write};

use crate::frontend::rejection::{ApiError, reject};
use crate::http::server::problem::condition_rejection;

/// Maximum number of versions in `If-Match`. A write may be proposed once for each of them.
const VERSIONS_MAX: usize = 16;

/// The conditions of a read.
#[derive(Debug)]
pub struct ReadConditions {
    /// `If-Match`: any other version returns 412.
    pub if_match: Option<KnownVersions>,
    /// `If-None-Match`: these versions return 304.
    pub if_none_match: KnownVersions,
}

impl ReadConditions {
    pub fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        let if_match = headers.contains_key(IF_MATCH).then(|| required(headers)).transpose()?;
        let if_none_match =
            KnownVersions::listed_in(headers, &IF_NONE_MATCH).map_err(condition_rejection)?;
        Ok(Self { if_match, if_none_match })
    }
}

/// The conditions of a write, of which one must hold.
///
/// An operation has a single condition. If `If-Match` lists several versions, the write is tried with
/// the lowest. If that fails and the key's current version is also listed, the write is retried
/// with that version.
#[derive(Debug)]
pub struct WriteConditions {
    /// The condition of the first attempt.
    pub first: Condition,
    /// The other versions, in ascending order.
    others: Vec<u64>,
}

impl WriteConditions {
    /// Parses the conditional headers. `parse` handles single strong tags; this function handles
    /// weak tags and lists.
    pub fn of(
        headers: &HeaderMap,
        parse: fn(&HeaderMap) -> Result<Precondition, ConditionError>,
    ) -> Result<Self, ApiError> {
        let only = |first| Ok(Self { first, others: Vec::new() });
        match parse(headers) {
            Ok(Precondition::None) => only(Condition::Always),
            Ok(Precondition::Absent) => only(Condition::Absent),
            Ok(Precondition::Exists) => only(Condition::Present),
            Ok(Precondition::Version(version)) => only(Condition::Version(Version(version))),
            Err(
                ConditionError::WeakTag { header }
                | ConditionError::List { header }
                | ConditionError::Malformed { header },
            ) if header == IF_MATCH => Self::of_tag_list(headers),
            Err(error) => Err(condition_rejection(error)),
        }
    }

    /// Parses an `If-Match` header that is not a single version.
    fn of_tag_list(headers: &HeaderMap) -> Result<Self, ApiError> {
        if headers.contains_key(IF_NONE_MATCH) {
            return Err(condition_rejection(ConditionError::Both));
        }

        let Some(mut others) = required(headers)?.versions().map(<[u64]>::to_vec) else {
            return Ok(Self { first: Condition::Present, others: Vec::new() });
        };
        others.sort_unstable();
        others.dedup();
        if others.len() > VERSIONS_MAX {
            let detail = format!("`if-match` may list at most {VERSIONS_MAX} versions");
            return Err(reject(ProblemCode::MalformedCondition, detail));
        }

        // Tags that are not versions match nothing. No key ever reaches `u64::MAX`.
        let first = if others.is_empty() { u64::MAX } else { others.remove(0) };
        Ok(Self { first: Condition::Version(Version(first)), others })
    }

    /// Returns whether several versions are listed, so that a failed attempt may be retried.
    pub fn is_list(&self) -> bool {
        !self.others.is_empty()
    }

    /// Returns the operation for the next attempt, given the key's `current` version. Returns `None`
    /// if that version is not listed.
    pub fn retry(&self, mut operation: Write, current: Version) -> Option<Write> {
        let index = self.others.binary_search(&current.get()).ok()?;
        let Write { condition, idempotency_key, .. } = &mut operation;
        // Versions only increase, which also bounds the number of attempts.
        if !matches!(*condition, Condition::Version(tried) if tried < current) {
            return None;
        }
        *condition = Condition::Version(current);
        // Each attempt has its own idempotency record, so a retried request replays the attempts in
        // the same order.
        if let Some(idempotency_key) = idempotency_key {
            idempotency_key.position = index as u32 + 1;
        }
        Some(operation)
    }
}

fn required(headers: &HeaderMap) -> Result<KnownVersions, ApiError> {
    KnownVersions::listed_in(headers, &IF_MATCH).map_err(condition_rejection)
}
