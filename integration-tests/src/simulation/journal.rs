//! [Journals](crate::checker::journal) in the simulator.

use bytes::Bytes;
use kvcore::GroupId;
use kvcore::partition::{Action, Condition, IdempotencyKey, Lifetime, Write, WriteResult};
use kvcore::routing::writes::{Mode, WriteRequest};

use super::clients::{ClientOperation, Request, Response};
use super::report::Violation;
use super::world::World;
use crate::checker::journal::{COUNT, Call, Journal, Outcome, PARTS, key};

/// A key index that no journal uses.
const MISSING: usize = PARTS;
/// A size limit that no journal list reaches.
const BYTES_MAX: u32 = 1 << 20;

/// Builds the atomic batch that appends an entry. With `must_fail`, the batch includes a condition
/// that is false.
pub fn append(
    tag: &[u8],
    entry: &Bytes,
    idempotency_key: &IdempotencyKey,
    must_fail: bool,
) -> WriteRequest {
    let append =
        Action::Append { value: entry.clone(), content_type: None, value_bytes_max: BYTES_MAX };
    let count = Action::Increment { by: 1, lifetime: Lifetime::Unlimited };
    let mut actions = vec![
        (0, append.clone(), Condition::Always),
        (1, append, Condition::Always),
        (COUNT, count, Condition::Always),
    ];
    if must_fail {
        actions.push((MISSING, Action::Delete, Condition::Present));
    }
    let write = |(position, (part, action, condition))| Write {
        key: key(tag, part),
        action,
        condition,
        idempotency_key: Some(IdempotencyKey { position, ..idempotency_key.clone() }),
    };
    let writes: Vec<_> = (0..).zip(actions).map(write).collect();
    WriteRequest::new(Mode::Atomic, writes)
}

/// Returns the position of the appended entry, from the results of its batch.
pub fn position(results: &[WriteResult]) -> Option<u64> {
    match results {
        [WriteResult::Put(_), WriteResult::Put(_), WriteResult::Incremented { number, .. }] => {
            u64::try_from(*number).ok()
        }
        _ => None,
    }
}

impl World {
    /// Returns a journal after all committed entries.
    fn journal(&self, number: usize) -> Result<Journal, Violation> {
        let tag = &self.keys[number];
        let group = GroupId::of_partition(tag.partition);
        let value = |part| {
            let record = self.oracle.current(group, &key(&tag.bytes, part));
            record.map_or(Bytes::new(), |record| record.value)
        };
        Journal::of(&[0, 1, COUNT].map(value)).map_err(|details| Violation::new("journal", details))
    }

    /// I1 for journals: an acknowledged entry is at the acknowledged position.
    pub(super) fn i1_journal_has(&self, request: &Request, position: u64) -> Result<(), Violation> {
        let journal = self.journal(request.key)?;
        if journal.position(&request.value) == Some(position) {
            return Ok(());
        }
        Err(Violation::new(
            "I1",
            format!("{request:?} was acknowledged at position {position} in {journal:?}"),
        ))
    }

    /// I2 for journals: appends and reads are linearizable, and no part of a rejected batch took
    /// effect.
    pub fn i2_journal_is_linearizable(&self, number: usize) -> Result<(), Violation> {
        let requests = self.requests.iter().filter(|request| request.key == number);
        let calls = requests.filter_map(|request| {
            let call = match (request.operation, &request.response) {
                (ClientOperation::Append { .. }, response) => {
                    let outcome = match response {
                        Some(Response::Appended(_)) => Outcome::Appended,
                        Some(Response::Unknown) => Outcome::Unknown,
                        _ => Outcome::Rejected,
                    };
                    Call::Append(request.value.clone(), outcome)
                }
                (ClientOperation::Read, Some(Response::Read(read))) => {
                    let value = read.as_ref().map(|found| found.value.clone());
                    Call::Read(request.part, value.unwrap_or_default())
                }
                _ => return None,
            };
            Some((request.invoked, request.returned, call))
        });
        self.journal(number)?.check(calls).map_err(|details| Violation::new("journal", details))
    }
}
