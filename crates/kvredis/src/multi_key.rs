//! Splits multi-key commands, such as `MGET` and `DEL`, into atomic parts.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::{Action, Limits, Write, WriteResult};

use crate::multi::CrossTag;
use crate::operation::{Lookup, Operation, OperationKind};
use crate::reply::Reply;
use crate::table::is_valid_key;
use crate::transaction::WRITE_BYTES_MAX;

/// Keys of a command that are read or deleted in one atomic step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub kind: OperationKind,
    /// The distinct keys, each of which yields one reply.
    pub keys: Vec<Bytes>,
    /// For each reply, the key positions in the command that it belongs to. A repeated key is
    /// deleted only at its first position.
    pub positions: Vec<Vec<usize>>,
}

impl Part {
    fn of(operations: &[Operation], positions: Vec<Vec<usize>>) -> Self {
        let kind = operations[positions[0][0]].kind.clone();
        let keys = positions.iter().map(|same| operations[same[0]].key.clone()).collect();
        Self { kind, keys, positions }
    }

    /// Returns the operation of a part with one key.
    #[must_use]
    pub fn only_operation(&self) -> Option<Operation> {
        let [key] = &self.keys[..] else { return None };
        Some(Operation { key: key.clone(), kind: self.kind.clone() })
    }

    /// Returns the atomic batch that deletes the keys. See [`deleted`] for its replies.
    #[must_use]
    pub fn deletes(&self) -> Vec<Write> {
        self.keys.iter().cloned().map(delete).collect()
    }

    /// Returns the bytes that the part's replies add to the command's reply.
    #[must_use]
    pub fn reply_bytes(&self, replies: &[Reply]) -> usize {
        let pairs = replies.iter().zip(&self.positions);
        pairs.map(|(reply, positions)| reply.value_bytes() * positions.len()).sum()
    }
}

/// Splits the operations of a command, which are all of one kind, into atomic parts of at most `keys_max` distinct keys: one part
/// by default, or else one for each tag.
///
/// # Errors
/// A part would have more keys, or write too many bytes. Only [`CrossTag::Split`] divides such a part.
pub fn split(
    operations: &[Operation],
    cross_tag: CrossTag,
    keys_max: usize,
) -> Result<Vec<Part>, Reply> {
    let is_delete = operations.iter().any(Operation::writes);
    let mut parts = Vec::new();
    let mut by_key = BTreeMap::<&Bytes, Vec<usize>>::new();
    for (position, operation) in operations.iter().enumerate() {
        if !can_share_part(operation) {
            parts.push(vec![vec![position]]);
            continue;
        }
        let positions = by_key.entry(&operation.key).or_default();
        if positions.is_empty() || !is_delete {
            positions.push(position);
        }
    }

    let written = |key: &Bytes| if is_delete { delete(key.clone()).size() } else { 0 };
    let items = by_key.into_iter().map(|(key, it)| (cross_tag.group_of(key), written(key), it));
    let may_divide = cross_tag == CrossTag::Split;
    parts.extend(into_parts(items, keys_max, may_divide).map_err(Excess::reply)?);
    Ok(parts.into_iter().map(|positions| Part::of(operations, positions)).collect())
}

/// Collects one item for each key into atomic parts. An item comes with its [group](CrossTag::group_of)
/// and the bytes that it writes.
pub(crate) fn into_parts<T>(
    items: impl Iterator<Item = (Bytes, usize, T)>,
    keys_max: usize,
    may_divide: bool,
) -> Result<Vec<Vec<T>>, Excess> {
    let mut groups = BTreeMap::<Bytes, Vec<(usize, T)>>::new();
    for (group, bytes, item) in items {
        groups.entry(group).or_default().push((bytes, item));
    }

    let mut parts = Vec::with_capacity(groups.len());
    for group in groups.into_values() {
        let bytes = group.iter().map(|(bytes, _)| bytes).sum();
        match check_limits(group.len(), bytes, keys_max) {
            Ok(()) => parts.push(group.into_iter().map(|(_, item)| item).collect()),
            Err(_) if may_divide => parts.extend(divide(group, keys_max)),
            Err(excess) => return Err(excess),
        }
    }
    Ok(parts)
}

/// Divides the items of a tag into parts within the limits.
fn divide<T>(items: Vec<(usize, T)>, keys_max: usize) -> Vec<Vec<T>> {
    let keys_max = keys_max.min(Limits::BATCH_MAX);
    let mut parts: Vec<Vec<T>> = Vec::new();
    let mut part_bytes = 0;
    for (bytes, item) in items {
        part_bytes += bytes;
        match parts.last_mut() {
            Some(part) if part.len() < keys_max && part_bytes <= WRITE_BYTES_MAX => part.push(item),
            Some(_) | None => {
                part_bytes = bytes;
                parts.push(vec![item]);
            }
        }
    }
    parts
}

/// The limit that an atomic command exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excess {
    Keys { keys_max: usize },
    Bytes,
}

/// Checks the number of keys in an atomic part, and the bytes that it writes.
fn check_limits(keys: usize, bytes: usize, keys_max: usize) -> Result<(), Excess> {
    if keys > keys_max {
        return Err(Excess::Keys { keys_max });
    }
    if bytes > WRITE_BYTES_MAX { Err(Excess::Bytes) } else { Ok(()) }
}

impl Excess {
    pub(crate) fn reply(self) -> Reply {
        let text = self.describe();
        Reply::error(format_args!("{text}, or start the node with --redis-cross-tag split"))
    }

    /// Describes the limit, without the advice to split the command.
    pub(crate) fn describe(self) -> String {
        let limit = match self {
            Self::Keys { keys_max } if keys_max < Limits::ATOMIC_KEYS_MAX => {
                format!("have at most {keys_max} keys until you run `kvctl upgrade finish`")
            }
            Self::Keys { keys_max } => format!("have at most {keys_max} keys"),
            Self::Bytes => format!("write at most {WRITE_BYTES_MAX} bytes, with 48 for each key"),
        };
        format!("an atomic command can {limit}: send several commands")
    }
}

fn delete(key: Bytes) -> Write {
    Write::unconditional(key, Action::DeleteIfPresent)
}

/// Returns the reply for one key of [`Part::deletes`].
#[must_use]
pub fn deleted(result: &WriteResult) -> Reply {
    Reply::flag(matches!(result, WriteResult::Deleted(_)))
}

/// An invalid key gets its own part, and so does its placeholder in an `MGET`.
fn can_share_part(operation: &Operation) -> bool {
    is_valid_key(&operation.key) && operation.kind != OperationKind::Lookup(Lookup::Null)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn positions(kind: &OperationKind, keys: &str) -> Vec<Vec<Vec<usize>>> {
        let operation = |key: &str| Operation { key: key.to_owned().into(), kind: kind.clone() };
        let operations: Vec<_> = keys.split(' ').map(operation).collect();
        let parts = split(&operations, CrossTag::Reject, Limits::BATCH_MAX).unwrap();
        parts.into_iter().map(|part| part.positions).collect()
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

    /// Returns the number of distinct keys in each part, with a limit of three.
    fn sizes(cross_tag: CrossTag, keys: &str) -> Result<Vec<usize>, Reply> {
        let delete =
            |key: &str| Operation { key: key.to_owned().into(), kind: OperationKind::Delete };
        let operations: Vec<_> = keys.split(' ').map(delete).collect();
        let parts = split(&operations, cross_tag, 3)?;
        Ok(parts.iter().map(|part| part.positions.len()).collect())
    }

    #[test]
    fn a_command_is_atomic_or_rejected_by_default() {
        assert_eq!(sizes(CrossTag::Atomic, "a b c a b c"), Ok(vec![3]));
        assert_eq!(sizes(CrossTag::Atomic, "a b c d"), Err(Excess::Keys { keys_max: 3 }.reply()));
        assert_eq!(
            sizes(CrossTag::Atomic, "{t}a {t}b {t}c {t}d"),
            Err(Excess::Keys { keys_max: 3 }.reply())
        );
    }

    #[test]
    fn only_the_split_setting_divides_a_tag() {
        let keys = "{t}a {t}b {t}c {t}d {t}e x";
        assert_eq!(sizes(CrossTag::Split, keys), Ok(vec![3, 2, 1]));
        assert_eq!(sizes(CrossTag::Reject, keys), Err(Excess::Keys { keys_max: 3 }.reply()));
        assert_eq!(sizes(CrossTag::Reject, "a b c d"), Ok(vec![1; 4]));
    }

    #[test]
    fn a_delete_of_long_keys_is_rejected_unless_it_may_be_split() {
        let delete = |number: usize| Operation {
            key: format!("{{t}}{number:04093}").into(),
            kind: OperationKind::Delete,
        };
        let operations: Vec<_> = (0..2000).map(delete).collect();
        let parts = |cross_tag| split(&operations, cross_tag, Limits::ATOMIC_KEYS_MAX);

        assert_eq!(parts(CrossTag::Atomic), Err(Excess::Bytes.reply()));
        assert_eq!(parts(CrossTag::Split).map(|parts| parts.len()), Ok(2));
    }

    #[test]
    fn an_invalid_key_has_its_own_part() {
        let too_long = "x".repeat(Limits::KEY_BYTES_MAX + 1);
        assert_eq!(sizes(CrossTag::Atomic, &format!("a b {too_long}")), Ok(vec![1, 2]));
    }
}
