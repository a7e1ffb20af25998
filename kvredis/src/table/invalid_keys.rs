//! Keys that cannot be stored, because they are empty or too long.
//!
//! Redis allows such keys, so commands treat them as missing. Only a command that could create the key keeps it, and then fails when the key is validated.

use kvcore::Level;
use kvcore::partition::{Condition, Limits, WriteResult};

use crate::call::{Call, Combine, Control};
use crate::operation::{Context, Deed, Effect, Event, Look, Operation};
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
        Call::Transfer(transfer) if !is_valid_key(&transfer.from) => {
            Some(if transfer.is_rename { Reply::error("no such key") } else { Reply::flag(false) })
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
        | Call::Transfer(_)
        | Call::Control(_)
        | Call::Together(_)
        | Call::Answered(_)
        | Call::Session(_)
        | Call::Scan(_)
        | Call::Size
        | Call::Names(_)
        | Call::FlushDatabase
        | Call::FlushAll
        | Call::Scripts(_) => None,
    };
    reply.map_or(call, Call::Answered)
}

/// Returns the operation's reply for a missing key, or `None` if the operation would create the key.
fn reply_if_missing(operation: &Operation) -> Option<Reply> {
    // Nothing is written, so no value is allowed and the time does not matter.
    let context = Context { now_ms: 0, value_bytes_max: 0, level: Level::default() };
    let mut event = Event::Begun;
    loop {
        event = match operation.next(event, &context) {
            Effect::Answer(reply) => return Some(reply).filter(|reply| !reply.is_error()),
            Effect::Read => Event::Read(None),
            Effect::Write(writes) if writes.iter().any(|it| it.condition == Condition::Present) => {
                Event::Refused(WriteResult::Absent)
            }
            Effect::Write(_) | Effect::Replace(..) => return None,
        };
    }
}

/// Replaces each invalid key of an `MGET` with a read of a valid key that returns null. Returns the whole reply if no
/// key is valid.
fn keep_positions(operations: &mut [Operation]) -> Option<Reply> {
    let Some(valid) = operations.iter().find(|it| is_valid_key(&it.key)) else {
        return Some(Reply::Array(vec![Reply::Null; operations.len()]));
    };
    let null = Operation { key: valid.key.clone(), deed: Deed::Look(Look::Nothing) };
    operations.iter_mut().filter(|it| !is_valid_key(&it.key)).for_each(|it| *it = null.clone());
    None
}
