//! Splits multi-key commands, such as `MGET` and `DEL`, into atomic parts.

use bytes::Bytes;
use kvcore::partition::{Action, Condition, Limits, Record, Write, WriteResult};
use placement::{key_tag, share_tag};
use serde::{Deserialize, Serialize};

use crate::operation::{Lookup, Operation, OperationKind};
use crate::reply::Reply;

/// A request to read distinct keys at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRead {
    /// The stored keys.
    pub keys: Vec<Bytes>,
    /// Whether the replies are those of `MGET`. Otherwise they are those of `EXISTS`.
    pub with_values: bool,
}

impl KeysRead {
    /// Returns the reply for one of the keys, given its live record.
    #[must_use]
    pub fn reply(&self, record: Option<&Record>) -> Reply {
        let lookup = if self.with_values { Lookup::ValueIfString } else { Lookup::Exists };
        // Neither reply depends on the time.
        lookup.reply(record, 0)
    }

    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.keys.iter().map(|key| 32 + key.len()).sum()
    }
}

/// The request that executes a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartRequest {
    /// An operation on one key.
    One(Operation),
    /// A read of several keys.
    Read(KeysRead),
    /// An atomic batch that deletes several keys. See [`deleted`] for its replies.
    Delete(Vec<Write>),
}

/// Keys of a command that are read or deleted in one atomic step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The request, which yields one reply per distinct key.
    pub request: PartRequest,
    /// For each reply, the key positions in the command that it belongs to. A repeated key is
    /// deleted only at its first position.
    pub positions: Vec<Vec<usize>>,
}

impl Part {
    /// Returns the bytes that the part's replies add to the command's reply.
    #[must_use]
    pub fn reply_bytes(&self, replies: &[Reply]) -> usize {
        let pairs = replies.iter().zip(&self.positions);
        pairs.map(|(reply, positions)| reply.value_bytes() * positions.len()).sum()
    }
}

/// Splits the operations of a command into one part per tag. If a tag has more keys than an atomic
/// batch allows, each of its keys is a separate part.
#[must_use]
pub fn split(operations: &[Operation]) -> Vec<Part> {
    split_by(operations, Limits::BATCH_MAX, |key| key_tag(key).unwrap_or(key))
}

/// Puts the keys of a command into one part, which needs a transaction. Returns `None` if they share
/// a tag, or if they exceed a transaction's limit.
#[must_use]
pub fn across_tags(operations: &[Operation]) -> Option<Vec<Part>> {
    if operations.windows(2).all(|pair| share_tag(&pair[0].key, &pair[1].key)) {
        return None;
    }
    let parts = split_by(operations, Limits::BATCH_MAX, |_| &[]);
    parts.iter().any(|part| !matches!(part.request, PartRequest::One(_))).then_some(parts)
}

fn split_by(operations: &[Operation], keys_max: usize, group_of: fn(&[u8]) -> &[u8]) -> Vec<Part> {
    let one = |positions: Vec<usize>| Part {
        request: PartRequest::One(operations[positions[0]].clone()),
        positions: vec![positions],
    };
    let mut parts = Vec::new();
    let mut sorted = Vec::with_capacity(operations.len());
    for (position, operation) in operations.iter().enumerate() {
        let key = &operation.key[..];
        match Kind::of(operation) {
            Some(kind) => sorted.push(((kind, group_of(key)), key, position)),
            None => parts.push(one(vec![position])),
        }
    }
    sorted.sort_unstable();
    for group in sorted.chunk_by(|left, right| left.0 == right.0) {
        let ((kind, _), _, _) = group[0];
        let repeats_max = if kind == Kind::Delete { 1 } else { usize::MAX };
        let distinct = group.chunk_by(|left, right| left.1 == right.1);
        let positions: Vec<Vec<usize>> =
            distinct.map(|same| same.iter().take(repeats_max).map(|it| it.2).collect()).collect();
        if (2..=keys_max).contains(&positions.len()) {
            let keys = positions.iter().map(|positions| operations[positions[0]].key.clone());
            parts.push(Part { request: kind.request(keys), positions });
        } else {
            parts.extend(positions.into_iter().map(one));
        }
    }
    parts
}

/// Returns the reply for one key of a [`PartRequest::Delete`].
#[must_use]
pub fn deleted(result: &WriteResult) -> Reply {
    Reply::flag(matches!(result, WriteResult::Deleted(_)))
}

/// The operations that can share a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Get,
    Exists,
    Delete,
}

impl Kind {
    fn of(operation: &Operation) -> Option<Self> {
        match operation.kind {
            // An invalid key gets its own part.
            _ if !(1..=Limits::KEY_BYTES_MAX).contains(&operation.key.len()) => None,
            OperationKind::Lookup(Lookup::ValueIfString) => Some(Self::Get),
            OperationKind::Lookup(Lookup::Exists) => Some(Self::Exists),
            OperationKind::Delete => Some(Self::Delete),
            _ => None,
        }
    }

    fn request(self, keys: impl Iterator<Item = Bytes>) -> PartRequest {
        let action = Action::DeleteIfPresent;
        let condition = Condition::Always;
        let delete = |key| Write { key, action: action.clone(), condition, idempotency_key: None };
        match self {
            Self::Delete => PartRequest::Delete(keys.map(delete).collect()),
            Self::Get | Self::Exists => {
                PartRequest::Read(KeysRead { keys: keys.collect(), with_values: self == Self::Get })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn positions(kind: &OperationKind, keys: &str) -> Vec<Vec<Vec<usize>>> {
        let operation = |key: &str| Operation { key: key.to_owned().into(), kind: kind.clone() };
        let operations: Vec<_> = keys.split(' ').map(operation).collect();
        split(&operations).into_iter().map(|part| part.positions).collect()
    }

    #[test]
    fn each_tag_is_a_part_and_a_repeated_key_is_read_or_deleted_once() {
        let keys = "{a}2 b {a}1 {a}2 b a";
        let exists = OperationKind::Lookup(Lookup::Exists);
        assert_eq!(
            positions(&exists, keys),
            [vec![vec![5], vec![2], vec![0, 3]], vec![vec![1, 4]]]
        );
        assert_eq!(
            positions(&OperationKind::Delete, keys),
            [vec![vec![5], vec![2], vec![0]], vec![vec![1]]]
        );
    }

    #[test]
    fn keys_of_several_tags_are_one_part_within_the_limit_of_a_transaction() {
        let parts = |keys: Vec<String>| {
            let delete = |key: String| Operation { key: key.into(), kind: OperationKind::Delete };
            across_tags(&keys.into_iter().map(delete).collect::<Vec<_>>()).map(|parts| parts.len())
        };
        let keys = |count: usize| (0..count).map(|it| it.to_string()).collect::<Vec<_>>();
        assert_eq!(parts([keys(Limits::BATCH_MAX), keys(5)].concat()), Some(1));
        assert_eq!(parts(keys(Limits::BATCH_MAX + 1)), None);
        assert_eq!(parts(vec!["{t}1".into(), "t".into()]), None);
    }

    #[test]
    fn each_key_is_a_part_beyond_the_limits() {
        let keys = |count| (0..count).map(|it| format!("{{t}}{it}")).collect::<Vec<_>>().join(" ");
        let parts = |keys: &str| positions(&OperationKind::Delete, keys).len();
        let most = keys(Limits::BATCH_MAX);
        assert_eq!(parts(&format!("{most} {most}")), 1);
        assert_eq!(parts(&keys(Limits::BATCH_MAX + 1)), Limits::BATCH_MAX + 1);
        let too_long = format!("{{t}}{}", "x".repeat(Limits::KEY_BYTES_MAX));
        assert_eq!(parts(&format!("{} {too_long}", keys(3))), 2);
    }
}
