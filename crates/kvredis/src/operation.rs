//! Single-key commands as state machines: `Operation::next` takes the result of the last read or
//! write and returns the next effect.
//!
//! Most commands are one write. A command that returns the value it replaces is an atomic batch
//! that starts with a read. A command that depends on the current value reads it, writes on the
//! condition that its version is unchanged, and restarts on a conflict. To make that safe, changing
//! a key's expiry here also gives the key a new version.

mod expiry;
mod lookup;
mod partial;
mod properties;

use bytes::Bytes;
use kvcore::Version;
use kvcore::partition::{
    Action, Command, Condition, Lifetime, Record, SingleOutcome, StoredResult, Write, WriteOutcome,
    WriteResult,
};

use crate::hash::{self, Hash, HashRead, HashWrite, is_hash};
use crate::number::Float;
use crate::reply::Reply;
use crate::strings;
pub use expiry::{Expiry, ExpiryRule};
pub use lookup::Lookup;
pub(crate) use lookup::range;
pub use partial::PartialRead;

/// The inputs of an operation other than its key.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The current time, in Unix milliseconds.
    pub now_ms: u64,
    pub value_bytes_max: usize,
}

/// The result of an operation's previous effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The operation is starting or restarting.
    Start,
    /// The key was read.
    Read(Option<Record>),
    /// The writes took effect, with these results.
    Written(Vec<WriteResult>),
    /// A write was rejected, so no write of its batch took effect.
    Rejected(WriteResult),
}

/// The next step that the caller must perform for an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read the key.
    Read,
    /// Apply these writes atomically.
    Write(Vec<Write>),
    /// Send this reply. The operation is complete.
    Reply(Reply),
    /// Apply this write and send the reply. If the write's condition fails, continue with
    /// [`Event::Start`].
    Replace(Write, Reply),
}

/// How the reply to a conditional write reports success and failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyFormat {
    /// `OK` or null.
    Status,
    /// 1 or 0.
    Flag,
}

/// What a command does to its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// Reads the string, or the key's type or expiry.
    Lookup(Lookup),
    /// Stores a value.
    Put {
        value: Bytes,
        expiry: Expiry,
        condition: Condition,
        reply_format: ReplyFormat,
    },
    /// Stores a value and returns the previous value.
    GetAndSet {
        value: Bytes,
        expiry: Expiry,
        condition: Condition,
    },
    /// `SET IFEQ`: stores a value if the key has the expected value.
    PutIfEqual {
        value: Bytes,
        expiry: Expiry,
        expected: Bytes,
        /// Whether the reply is the previous value.
        returns_value: bool,
    },
    Delete,
    /// `DELIFEQ`: deletes the key if it has this value.
    DeleteIfEqual(Bytes),
    /// `GETDEL`.
    GetAndDelete,
    /// `INCRBY` and its variants.
    Increment(i64),
    Append(Bytes),
    /// `SETRANGE`.
    Overwrite {
        offset: usize,
        /// The bytes to write at `offset`.
        part: Bytes,
    },
    /// `GETEX`.
    GetAndExpire(Expiry),
    /// `EXPIRE` and its variants.
    Expire(Expiry, ExpiryRule),
    /// Removes the key's expiry.
    Persist,
    /// `INCRBYFLOAT`.
    IncrementFloat(Float),
    ReadHash(HashRead),
    WriteHash(HashWrite),
}

/// A command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The stored key.
    pub key: Bytes,
    pub kind: OperationKind,
}

impl Event {
    /// Converts the outcome of an [`Effect::Write`]. Returns `None` if the outcome belongs to
    /// another kind of command, or if the command was not accepted.
    #[must_use]
    pub fn of(outcome: WriteOutcome) -> Option<Self> {
        let settled = match outcome {
            WriteOutcome::Completed { stored_result, is_replay: _ } => stored_result,
            other => match other.as_single()? {
                SingleOutcome::Completed { result, is_replay: _ } => StoredResult::Single(result),
                SingleOutcome::Rejected(_) => return None,
            },
        };
        Some(match settled {
            StoredResult::Single(result) if result.is_success() => Self::Written(vec![result]),
            StoredResult::Batch(results) => Self::Written(results),
            StoredResult::Single(result) | StoredResult::BatchAborted { position: _, result } => {
                Self::Rejected(result)
            }
        })
    }
}

/// Builds the command that applies writes atomically to records in memory.
#[must_use]
pub fn command_of(mut writes: Vec<Write>) -> Command {
    if writes.len() == 1 { Command::Write(writes.remove(0)) } else { Command::Batch(writes) }
}

impl Operation {
    /// Advances the state machine and returns the next effect.
    pub fn next(&self, event: Event, context: &Context) -> Effect {
        match event {
            Event::Start => self.begin(context),
            Event::Read(record) => self.on_read(record, context).unwrap_or_else(Effect::Reply),
            Event::Written(results) => Effect::Reply(self.on_written(results)),
            Event::Rejected(result) => self.on_rejected(&result),
        }
    }

    fn begin(&self, context: &Context) -> Effect {
        let lifetime = |expiry: Expiry| expiry.lifetime(context);
        let put = |value: &Bytes, expiry: Expiry, condition: Condition| {
            let value = value.clone();
            let lifetime = lifetime(expiry);
            self.write(Action::Put { value, content_type: None, lifetime }, condition)
        };
        let read = self.write(Action::Read, Condition::Always);

        Effect::Write(match &self.kind {
            OperationKind::Lookup(_)
            | OperationKind::PutIfEqual { .. }
            | OperationKind::DeleteIfEqual(_)
            | OperationKind::Overwrite { .. }
            | OperationKind::Persist
            | OperationKind::IncrementFloat(_)
            | OperationKind::ReadHash(_)
            | OperationKind::WriteHash(_) => return Effect::Read,
            OperationKind::Put { value, expiry, condition, reply_format: _ } => {
                vec![put(value, *expiry, *condition)]
            }
            OperationKind::GetAndSet { value, expiry, condition } => {
                vec![read, put(value, *expiry, *condition)]
            }
            OperationKind::Delete => vec![self.write(Action::Delete, Condition::Present)],
            OperationKind::GetAndDelete => {
                vec![read, self.write(Action::Delete, Condition::Present)]
            }
            OperationKind::Increment(by) => {
                let action = Action::Increment { by: *by, lifetime: Lifetime::Unlimited };
                vec![self.write(action, Condition::Always)]
            }
            OperationKind::Append(more) => {
                let bytes_max = context.value_bytes_max;
                vec![self.append(more.clone(), Condition::Always, bytes_max), read]
            }
            OperationKind::GetAndExpire(expiry) => {
                let mut writes = vec![read];
                writes.extend(self.expire(*expiry, Condition::Present, context));
                writes
            }
            OperationKind::Expire(expiry, rule) if *rule == ExpiryRule::default() => {
                self.expire(*expiry, Condition::Present, context)
            }
            OperationKind::Expire(_, _) => return Effect::Read,
        })
    }

    /// Chooses the next effect after the key has been read.
    fn on_read(&self, record: Option<Record>, context: &Context) -> Result<Effect, Reply> {
        let record = record.as_ref();
        let unchanged = record.map_or(Condition::Absent, |it| Condition::Version(it.version));
        // A `touch` over HTTP changes the expiry, but keeps the version.
        let untouched = Condition::unchanged_since(record.map(Record::head));
        let expires_at_ms = record.and_then(|record| record.expires_at_ms);
        let needs_string = self.writes_string() || matches!(self.kind, OperationKind::Increment(_));
        if needs_string && record.is_some_and(is_hash) {
            return Err(wrong_type());
        }

        let replace = |value: Bytes, content_type, reply| {
            let action = Action::Put { value, content_type, lifetime: Lifetime::Kept };
            Effect::Replace(self.write(action, unchanged), reply)
        };
        let content_type = || record.and_then(|record| record.content_type.clone());
        let has_value = |expected: &Bytes| record.is_some_and(|record| record.value == *expected);

        Ok(match &self.kind {
            OperationKind::Lookup(lookup) => Effect::Reply(lookup.reply(record, context.now_ms)),
            OperationKind::PutIfEqual { value, expiry, expected, returns_value } => {
                let previous = returns_value.then(|| Lookup::Value.reply(record, context.now_ms));
                if !has_value(expected) {
                    return Ok(Effect::Reply(previous.unwrap_or(Reply::Null)));
                }

                let lifetime = expiry.lifetime(context);
                let put = Action::Put { value: value.clone(), content_type: None, lifetime };
                Effect::Replace(self.write(put, unchanged), previous.unwrap_or(Reply::OK))
            }
            OperationKind::DeleteIfEqual(expected) if has_value(expected) => {
                Effect::Replace(self.write(Action::Delete, unchanged), Reply::flag(true))
            }
            OperationKind::Overwrite { offset, part } => {
                let before = record.map(|record| &record.value[..]).unwrap_or_default();
                if part.is_empty() {
                    return Ok(Effect::Reply(Reply::count(before.len())));
                }
                let mut value = before.to_vec();
                overwrite(&mut value, *offset, part, context)?;
                let length = Reply::count(value.len());
                replace(value.into(), content_type(), length)
            }
            OperationKind::IncrementFloat(by) => {
                let invalid = || Reply::error(strings::NOT_A_FLOAT);
                let number = record.map(|record| Float::parse(&record.value).ok_or_else(invalid));
                let sum = by.added_to(number.transpose()?.as_ref())?;
                replace(sum.clone(), content_type(), Reply::Bulk(sum))
            }
            OperationKind::ReadHash(read) => Effect::Reply(read.execute(record)?),
            OperationKind::WriteHash(write) => {
                let mut hash = Hash::of(record)?;
                match hash.write(write, context.value_bytes_max)? {
                    (reply, false) => Effect::Reply(reply),
                    (reply, true) if hash.is_empty() => {
                        Effect::Replace(self.write(Action::Delete, unchanged), reply)
                    }
                    (reply, true) => {
                        replace(hash.encode(), Some(hash::CONTENT_TYPE.to_owned()), reply)
                    }
                }
            }
            OperationKind::Expire(expiry, rule)
                if record.is_some() && rule.allows(expires_at_ms, *expiry) =>
            {
                Effect::Write(self.expire(*expiry, untouched, context))
            }
            OperationKind::Persist if expires_at_ms.is_some() => {
                Effect::Write(self.expire(Expiry::Never, untouched, context))
            }
            OperationKind::Expire(_, _)
            | OperationKind::Persist
            | OperationKind::DeleteIfEqual(_) => Effect::Reply(Reply::flag(false)),
            // The existing value made the conditional write fail. If the key has been deleted
            // since, try again.
            OperationKind::GetAndSet { .. } => match record {
                Some(record) => Effect::Reply(Reply::Bulk(record.value.clone())),
                None => self.begin(context),
            },
            OperationKind::Increment(_) => Effect::Reply(Reply::error(strings::NOT_AN_INTEGER)),
            OperationKind::Put { .. }
            | OperationKind::Delete
            | OperationKind::GetAndDelete
            | OperationKind::Append(_)
            | OperationKind::GetAndExpire(_) => unexpected_result(),
        })
    }

    /// Builds the reply after the writes have taken effect.
    fn on_written(&self, results: Vec<WriteResult>) -> Reply {
        let read = |result: Option<&WriteResult>| match result {
            Some(WriteResult::Read(Some(bytes))) => Record::decode(bytes.clone()).ok().map(Some),
            Some(WriteResult::Read(None)) => Some(None),
            _ => None,
        };

        match &self.kind {
            OperationKind::Put { reply_format: ReplyFormat::Status, .. } => Reply::OK,
            OperationKind::Put { reply_format: ReplyFormat::Flag, .. }
            | OperationKind::Delete
            | OperationKind::Expire(_, _)
            | OperationKind::Persist => Reply::flag(true),
            OperationKind::GetAndSet { .. }
            | OperationKind::GetAndDelete
            | OperationKind::GetAndExpire(_) => match read(results.first()) {
                Some(record) => Lookup::Value.reply(record.as_ref(), 0),
                None => result_unavailable(),
            },
            OperationKind::Append(_) => match read(results.last()) {
                Some(record) => Lookup::Length.reply(record.as_ref(), 0),
                None => result_unavailable(),
            },
            OperationKind::Increment(_) => match results.first() {
                Some(WriteResult::Incremented { version: _, number }) => Reply::Number(*number),
                _ => result_unavailable(),
            },
            OperationKind::Lookup(_)
            | OperationKind::PutIfEqual { .. }
            | OperationKind::DeleteIfEqual(_)
            | OperationKind::Overwrite { .. }
            | OperationKind::IncrementFloat(_)
            | OperationKind::ReadHash(_)
            | OperationKind::WriteHash(_) => result_unavailable(),
        }
    }

    /// Chooses the next effect after a write was rejected.
    fn on_rejected(&self, result: &WriteResult) -> Effect {
        let text = match result {
            WriteResult::ConditionFailed(current) => return self.on_condition_failed(*current),
            WriteResult::Absent => return self.on_condition_failed(None),
            // Read the key, because the error depends on its type.
            WriteResult::NotANumber(_) => return Effect::Read,
            WriteResult::Overflow(_) => strings::OVERFLOW,
            WriteResult::TooLong { .. } => strings::TOO_LONG,
            WriteResult::Put(_)
            | WriteResult::Deleted(_)
            | WriteResult::Incremented { .. }
            | WriteResult::Touched(_)
            | WriteResult::Read(_)
            | WriteResult::Checked
            | WriteResult::OutOfBounds { .. }
            | WriteResult::ReadSkipped
            | WriteResult::ReadOmitted(_) => return unexpected_result(),
        };
        Effect::Reply(Reply::error(text))
    }

    /// Chooses the next effect after a write's condition failed.
    fn on_condition_failed(&self, current: Option<Version>) -> Effect {
        match &self.kind {
            OperationKind::Put { reply_format: ReplyFormat::Status, .. }
            | OperationKind::GetAndDelete
            | OperationKind::GetAndExpire(_) => Effect::Reply(Reply::Null),
            OperationKind::Put { reply_format: ReplyFormat::Flag, .. } | OperationKind::Delete => {
                Effect::Reply(Reply::flag(false))
            }
            OperationKind::Expire(_, rule) if *rule == ExpiryRule::default() => {
                Effect::Reply(Reply::flag(false))
            }
            OperationKind::GetAndSet { .. } if current.is_none() => Effect::Reply(Reply::Null),
            OperationKind::GetAndSet { .. }
            | OperationKind::Expire(_, _)
            | OperationKind::Persist => Effect::Read,
            OperationKind::Lookup(_)
            | OperationKind::PutIfEqual { .. }
            | OperationKind::DeleteIfEqual(_)
            | OperationKind::Increment(_)
            | OperationKind::Append(_)
            | OperationKind::Overwrite { .. }
            | OperationKind::IncrementFloat(_)
            | OperationKind::ReadHash(_)
            | OperationKind::WriteHash(_) => unexpected_result(),
        }
    }

    /// Returns the writes that change the key's expiry and give it a new version.
    fn expire(&self, expiry: Expiry, condition: Condition, context: &Context) -> Vec<Write> {
        if expiry.is_past(context) {
            return vec![self.write(Action::Delete, condition)];
        }
        let touch = Action::Touch { lifetime: expiry.lifetime(context) };
        let renew = self.append(Bytes::new(), condition, usize::MAX);
        vec![renew, self.write(touch, Condition::Always)]
    }

    fn append(&self, value: Bytes, condition: Condition, bytes_max: usize) -> Write {
        let value_bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        self.write(Action::Append { value, content_type: None, value_bytes_max }, condition)
    }

    fn write(&self, action: Action, condition: Condition) -> Write {
        Write { key: self.key.clone(), action, condition, idempotency_key: None }
    }
}

/// Writes `part` at `offset`, padding the value with zeros if necessary. An error leaves the value
/// unchanged.
pub(crate) fn overwrite(
    value: &mut Vec<u8>,
    offset: usize,
    part: &[u8],
    context: &Context,
) -> Result<(), Reply> {
    let end = offset.saturating_add(part.len());
    let length = end.max(value.len());
    if length > context.value_bytes_max {
        return Err(Reply::error(strings::TOO_LONG));
    }
    value.resize(length, 0);
    value[offset..end].copy_from_slice(part);
    Ok(())
}

pub(crate) fn wrong_type() -> Reply {
    Reply::Error(strings::WRONG_TYPE.to_owned())
}

fn result_unavailable() -> Reply {
    Reply::error("the command was applied, but its result is not available")
}

fn unexpected_result() -> Effect {
    Effect::Reply(Reply::error("unexpected result for this command"))
}

#[cfg(test)]
mod tests;
