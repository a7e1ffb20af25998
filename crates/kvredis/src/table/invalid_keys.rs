//! Keys that cannot be stored, because they are empty or too long.
//!
//! Redis allows such keys, so commands treat them as missing. Only a command that could create the
//! key keeps it, and then fails when the key is validated.

use kvcore::partition::{Condition, Limits};

use crate::call::{Call, Combine, Control};
use crate::hash::HashWrite;
use crate::operation::{Lookup, Operation, OperationKind, StringWrite};
use crate::reply::Reply;

/// Whether a stored key has a valid length.
pub(crate) fn is_valid_key(key: &[u8]) -> bool {
    (1..=Limits::KEY_BYTES_MAX).contains(&key.len())
}

/// Removes the invalid keys that a call only reads, changes or deletes.
pub(super) fn treat_as_missing(mut call: Call) -> Call {
    let reply = match &mut call {
        Call::Key(operation) if !is_valid_key(&operation.key) => reply_if_missing(operation),
        Call::Keys(operations, Combine::Sum) => {
            operations.retain(|operation| is_valid_key(&operation.key));
            operations.is_empty().then_some(Reply::Number(0))
        }
        Call::Keys(operations, Combine::List) => keep_positions(operations),
        Call::CopyOrRename(copy_or_rename) if !is_valid_key(&copy_or_rename.from) => {
            Some(if copy_or_rename.is_rename {
                Reply::error("no such key")
            } else {
                Reply::flag(false)
            })
        }
        Call::Eval(eval) => {
            eval.keys.retain(|key| is_valid_key(key));
            None
        }
        Call::Control(Control::Watch(keys)) => {
            keys.retain(|key| is_valid_key(key));
            None
        }
        Call::Key(_)
        | Call::CopyOrRename(_)
        | Call::Control(_)
        | Call::MultiSet(_)
        | Call::Immediate(_)
        | Call::Session(_)
        | Call::Keyspace(_)
        | Call::Scripts(_) => None,
    };
    reply.map_or(call, Call::Immediate)
}

/// Returns the operation's reply for a missing key, or `None` if the operation would create the
/// key.
fn reply_if_missing(operation: &Operation) -> Option<Reply> {
    match &operation.kind {
        OperationKind::Lookup(lookup) => Some(lookup.reply(None, 0)),
        OperationKind::ReadHash(read) => read.execute(None).ok(),
        OperationKind::Put { condition: Condition::Present, .. }
        | OperationKind::WriteString(
            StringWrite::GetAndSet { condition: Condition::Present, .. }
            | StringWrite::GetAndDelete
            | StringWrite::GetAndExpire(_)
            | StringWrite::PutIfEqual { .. },
        ) => Some(Reply::Null),
        OperationKind::Delete
        | OperationKind::Expire(..)
        | OperationKind::WriteString(StringWrite::DeleteIfEqual(_))
        | OperationKind::WriteHash(HashWrite::Delete(_)) => Some(Reply::Number(0)),
        OperationKind::Overwrite { offset, part } => {
            (offset.is_some() && part.is_empty()).then_some(Reply::Number(0))
        }
        OperationKind::Put { .. }
        | OperationKind::Increment(_)
        | OperationKind::WriteString(_)
        | OperationKind::WriteHash(_) => None,
    }
}

/// Replaces each invalid key of an `MGET` with a read of a valid key that returns null. Returns the
/// whole reply if no key is valid.
fn keep_positions(operations: &mut [Operation]) -> Option<Reply> {
    let Some(valid) = operations.iter().find(|it| is_valid_key(&it.key)) else {
        return Some(Reply::Array(vec![Reply::Null; operations.len()]));
    };
    let null = Operation { key: valid.key.clone(), kind: OperationKind::Lookup(Lookup::Null) };
    operations.iter_mut().filter(|it| !is_valid_key(&it.key)).for_each(|it| *it = null.clone());
    None
}
