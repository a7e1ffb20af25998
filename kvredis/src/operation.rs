//! Single-key commands as state machines: `Operation::next` takes the result of the last read or write and returns the next effect.
//!
//! Most commands are one write. A command that returns the value it replaces is an atomic batch that starts with a read. A command that depends on the current value reads it, writes on the condition that its version is unchanged, and restarts on a conflict. To make that safe, changing a key's expiry here also gives the key a new version.

mod look;

use bytes::Bytes;
use kvcore::partition::{
    Action, Command, Condition, Lifetime, Record, Settled, Write, WriteOutcome, WriteResult,
};
use kvcore::{Level, Version};

use crate::access::KeyUse;
use crate::hash::{self, Hash, HashRead, HashWrite, is_hash};
use crate::number::Float;
use crate::reply::Reply;
use crate::strings;
pub use look::Look;
pub(crate) use look::range;

/// The inputs of an operation other than its key.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The current time, in Unix milliseconds.
    pub now_ms: u64,
    pub value_bytes_max: usize,
    /// The cluster's feature level.
    pub level: Level,
}

/// The result of an operation's previous effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The operation is starting or restarting.
    Begun,
    /// The key was read.
    Read(Option<Record>),
    /// The writes took effect, with these results.
    Written(Vec<WriteResult>),
    /// A write was rejected, so no write of its batch took effect.
    Refused(WriteResult),
}

/// The next step that the caller must perform for an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read the key.
    Read,
    /// Apply these writes atomically.
    Write(Vec<Write>),
    /// Send this reply. The operation is complete.
    Answer(Reply),
    /// Apply this write and send the reply. If the write's condition fails, continue with [`Event::Start`].
    Replace(Write, Reply),
}

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ends {
    Never,
    /// Keeps the expiry of the previous value.
    Kept,
    /// A time in Unix milliseconds, computed from a TTL, and possibly in the past. The leader receives the TTL, so the nodes' clocks need not agree.
    At(i64),
    /// A time in Unix milliseconds, given by the client, and possibly in the past. It is stored exactly.
    Exactly(i64),
}

impl Ends {
    fn lifetime(self, context: &Context) -> Lifetime {
        let unsigned = |at| u64::try_from(at).unwrap_or(0);
        match self {
            Self::Never => Lifetime::Unlimited,
            Self::Kept => Lifetime::Kept,
            Self::Exactly(at)
                if context.level >= Level::ABSOLUTE_EXPIRY && unsigned(at) > context.now_ms =>
            {
                Lifetime::Until(unsigned(at))
            }
            Self::At(at) | Self::Exactly(at) => {
                Lifetime::Millis(unsigned(at).saturating_sub(context.now_ms))
            }
        }
    }

    fn is_over(self, context: &Context) -> bool {
        matches!(self.lifetime(context), Lifetime::Millis(0))
    }
}

/// The conditions under which `EXPIRE` changes a key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryRule {
    /// `NX`.
    pub none: bool,
    /// `XX`.
    pub some: bool,
    /// `GT`: the new expiry is later. A key without an expiry counts as expiring last.
    pub earlier: bool,
    /// `LT`: the new expiry is earlier.
    pub later: bool,
}

impl ExpiryRule {
    fn allows(self, current: Option<u64>, ends: Ends) -> bool {
        let (Ends::At(new) | Ends::Exactly(new)) = ends else { return true };
        let current = current.map(|at| i64::try_from(at).unwrap_or(i64::MAX));
        let refusals = [
            self.none && current.is_some(),
            self.some && current.is_none(),
            self.earlier && current.is_none_or(|current| new <= current),
            self.later && current.is_some_and(|current| new >= current),
        ];
        !refusals.contains(&true)
    }
}

/// How the reply to a conditional write reports success and failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// `OK` or null.
    Status,
    /// 1 or 0.
    Flag,
}

/// What a command does to its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deed {
    /// Reads the string, or the key's type or expiry.
    Look(Look),
    /// Stores a value.
    Put {
        value: Bytes,
        ends: Ends,
        condition: Condition,
        told: Told,
    },
    /// Stores a value and returns the previous value.
    Exchange {
        value: Bytes,
        ends: Ends,
        condition: Condition,
    },
    Delete,
    /// `GETDEL`.
    Take,
    /// `INCRBY` and its variants.
    Add(i64),
    Append(Bytes),
    /// `SETRANGE`.
    Overwrite {
        offset: usize,
        /// The bytes to write at `offset`.
        part: Bytes,
    },
    /// `GETEX`.
    LookAndExpire(Ends),
    /// `EXPIRE` and its variants.
    Expire(Ends, ExpiryRule),
    /// Removes the key's expiry.
    Persist,
    /// `INCRBYFLOAT`.
    AddFloat(Float),
    ReadHash(HashRead),
    WriteHash(HashWrite),
}

/// A command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The stored key.
    pub key: Bytes,
    pub deed: Deed,
}

impl Event {
    /// Converts the outcome of an [`Effect::Write`]. Returns `None` if the outcome belongs to another kind of command, or if the command was not accepted.
    #[must_use]
    pub fn of(outcome: WriteOutcome) -> Option<Self> {
        let settled = match outcome {
            WriteOutcome::Settled { settled, is_repeat: _ } => settled,
            _ => return None,
        };
        Some(match settled {
            Settled::One(result) if result.is_success() => Self::Written(vec![result]),
            Settled::All(results) => Self::Written(results),
            Settled::One(result) | Settled::None { place: _, result } => Self::Refused(result),
        })
    }
}

/// Builds the command that applies writes atomically.
#[must_use]
pub fn command_of(mut writes: Vec<Write>) -> Command {
    if writes.len() == 1 { Command::Write(writes.remove(0)) } else { Command::Batch(writes) }
}

impl Operation {
    /// Whether the reply reveals the value, so that the caller needs read access.
    #[must_use]
    pub fn reads(&self) -> bool {
        matches!(
            self.deed,
            Deed::Look(_)
                | Deed::ReadHash(_)
                | Deed::Exchange { .. }
                | Deed::Take
                | Deed::LookAndExpire(_)
        )
    }

    /// Whether the operation may change its key.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self.deed, Deed::Look(_) | Deed::ReadHash(_))
    }

    #[must_use]
    pub fn key_use(&self) -> KeyUse<'_> {
        KeyUse { key: &self.key, reads: self.reads(), writes: self.writes() }
    }

    /// Whether this is a write that depends on the value's type. Such a write must run in a transaction once hashes can exist.
    #[must_use]
    pub fn writes_by_type(&self) -> bool {
        self.writes_string() || matches!(self.deed, Deed::WriteHash(_))
    }

    /// Whether this is a write that must fail on a hash. [`OperationKind::Increment`] fails anyway, because a hash is not a number.
    pub(crate) fn writes_string(&self) -> bool {
        matches!(
            self.deed,
            Deed::Exchange { .. }
                | Deed::Take
                | Deed::Append(_)
                | Deed::Overwrite { .. }
                | Deed::LookAndExpire(_)
                | Deed::AddFloat(_)
        )
    }

    /// Whether the operation is always a single write. Several such operations on one key can share a log entry.
    #[must_use]
    pub fn is_one_write(&self) -> bool {
        matches!(self.deed, Deed::Put { .. } | Deed::Delete | Deed::Add(_))
    }

    /// Advances the state machine and returns the next effect.
    pub fn next(&self, event: Event, context: &Context) -> Effect {
        match event {
            Event::Begun => self.begin(context),
            Event::Read(record) => self.decide(record, context).unwrap_or_else(Effect::Answer),
            Event::Written(results) => Effect::Answer(self.done(results)),
            Event::Refused(result) => self.refused(&result),
        }
    }

    fn begin(&self, context: &Context) -> Effect {
        let lifetime = |ends: Ends| ends.lifetime(context);
        let put = |value: &Bytes, ends: Ends, condition: Condition| {
            let (value, lifetime) = (value.clone(), lifetime(ends));
            self.write(Action::Put { value, content_type: None, lifetime }, condition)
        };
        let read = self.write(Action::Read, Condition::Always);
        Effect::Write(match &self.deed {
            Deed::Look(_)
            | Deed::Overwrite { .. }
            | Deed::Persist
            | Deed::AddFloat(_)
            | Deed::ReadHash(_)
            | Deed::WriteHash(_) => return Effect::Read,
            Deed::Put { value, ends, condition, told: _ } => vec![put(value, *ends, *condition)],
            Deed::Exchange { value, ends, condition } => vec![read, put(value, *ends, *condition)],
            Deed::Delete => vec![self.write(Action::Delete, Condition::Present)],
            Deed::Take => vec![read, self.write(Action::Delete, Condition::Present)],
            Deed::Add(by) => {
                let action = Action::Increment { by: *by, lifetime: Lifetime::Unlimited };
                vec![self.write(action, Condition::Always)]
            }
            Deed::Append(more) => {
                let bytes_max = context.value_bytes_max;
                vec![self.append(more.clone(), Condition::Always, bytes_max), read]
            }
            Deed::LookAndExpire(ends) => {
                let mut writes = vec![read];
                writes.extend(self.expire(*ends, Condition::Present, context));
                writes
            }
            Deed::Expire(ends, rule) if *rule == ExpiryRule::default() => {
                self.expire(*ends, Condition::Present, context)
            }
            Deed::Expire(_, _) => return Effect::Read,
        })
    }

    /// Chooses the next effect after the key has been read.
    fn decide(&self, record: Option<Record>, context: &Context) -> Result<Effect, Reply> {
        let record = record.as_ref();
        let unchanged = record.map_or(Condition::Absent, |it| Condition::Version(it.version));
        let expires_at_ms = record.and_then(|record| record.expires_at_ms);
        let needs_string = self.writes_string() || matches!(self.deed, Deed::Add(_));
        if needs_string && record.is_some_and(is_hash) {
            return Err(wrong_type());
        }
        let replace = |value: Bytes, content_type, reply| {
            let action = Action::Put { value, content_type, lifetime: Lifetime::Kept };
            Effect::Replace(self.write(action, unchanged), reply)
        };
        let content_type = || record.and_then(|record| record.content_type.clone());
        Ok(match &self.deed {
            Deed::Look(look) => Effect::Answer(look.answer(record, context.now_ms)),
            Deed::Overwrite { offset, part } => {
                let before = record.map(|record| &record.value[..]).unwrap_or_default();
                if part.is_empty() {
                    return Ok(Effect::Answer(Reply::count(before.len())));
                }
                let mut value = before.to_vec();
                overwrite(&mut value, *offset, part, context)?;
                let length = Reply::count(value.len());
                replace(value.into(), content_type(), length)
            }
            Deed::AddFloat(by) => {
                let invalid = || Reply::error(strings::NOT_A_FLOAT);
                let number = record.map(|record| Float::parse(&record.value).ok_or_else(invalid));
                let sum = by.added_to(number.transpose()?.as_ref())?;
                replace(sum.clone(), content_type(), Reply::Bulk(sum))
            }
            Deed::ReadHash(read) => Effect::Answer(read.answer(record)?),
            Deed::WriteHash(write) => {
                let mut hash = Hash::of(record)?;
                match hash.write(write, context.value_bytes_max)? {
                    (reply, false) => Effect::Answer(reply),
                    (reply, true) if hash.is_empty() => {
                        Effect::Replace(self.write(Action::Delete, unchanged), reply)
                    }
                    (reply, true) => {
                        replace(hash.encode(), Some(hash::CONTENT_TYPE.to_owned()), reply)
                    }
                }
            }
            Deed::Expire(ends, rule) if record.is_some() && rule.allows(expires_at_ms, *ends) => {
                Effect::Write(self.expire(*ends, unchanged, context))
            }
            Deed::Persist if expires_at_ms.is_some() => {
                Effect::Write(self.expire(Ends::Never, unchanged, context))
            }
            Deed::Expire(_, _) | Deed::Persist => Effect::Answer(Reply::flag(false)),
            // The existing value made the conditional write fail. If the key has been deleted since, try again.
            Deed::Exchange { .. } => match record {
                Some(record) => Effect::Answer(Reply::Bulk(record.value.clone())),
                None => self.begin(context),
            },
            Deed::Add(_) => Effect::Answer(Reply::error(strings::NOT_AN_INTEGER)),
            Deed::Put { .. }
            | Deed::Delete
            | Deed::Take
            | Deed::Append(_)
            | Deed::LookAndExpire(_) => nonsense(),
        })
    }

    /// Builds the reply after the writes have taken effect.
    fn done(&self, results: Vec<WriteResult>) -> Reply {
        let read = |result: Option<&WriteResult>| match result {
            Some(WriteResult::Read(Some(bytes))) => Record::decode(bytes.clone()).ok().map(Some),
            Some(WriteResult::Read(None)) => Some(None),
            _ => None,
        };
        match &self.deed {
            Deed::Put { told: Told::Status, .. } => Reply::OK,
            Deed::Put { told: Told::Flag, .. }
            | Deed::Delete
            | Deed::Expire(_, _)
            | Deed::Persist => Reply::flag(true),
            Deed::Exchange { .. } | Deed::Take | Deed::LookAndExpire(_) => {
                match read(results.first()) {
                    Some(record) => Look::Value.answer(record.as_ref(), 0),
                    None => unread(),
                }
            }
            Deed::Append(_) => match read(results.last()) {
                Some(record) => Look::Length.answer(record.as_ref(), 0),
                None => unread(),
            },
            Deed::Add(_) => match results.first() {
                Some(WriteResult::Counted { version: _, number }) => Reply::Number(*number),
                _ => unread(),
            },
            Deed::Look(_)
            | Deed::Overwrite { .. }
            | Deed::AddFloat(_)
            | Deed::ReadHash(_)
            | Deed::WriteHash(_) => unread(),
        }
    }

    /// Chooses the next effect after a write was rejected.
    fn refused(&self, result: &WriteResult) -> Effect {
        let text = match result {
            WriteResult::ConditionFailed(current) => return self.overtaken(*current),
            WriteResult::Absent => return self.overtaken(None),
            // Read the key, because the error depends on its type.
            WriteResult::NotANumber(_) => return Effect::Read,
            WriteResult::Overflow(_) => strings::OVERFLOW,
            WriteResult::TooLong { .. } => strings::TOO_LONG,
            WriteResult::Put(_)
            | WriteResult::Deleted(_)
            | WriteResult::Counted { .. }
            | WriteResult::Touched(_)
            | WriteResult::Read(_)
            | WriteResult::Checked
            | WriteResult::Unread => return nonsense(),
        };
        Effect::Answer(Reply::error(text))
    }

    /// Chooses the next effect after a write's condition failed.
    fn overtaken(&self, current: Option<Version>) -> Effect {
        match &self.deed {
            Deed::Put { told: Told::Status, .. } | Deed::Take | Deed::LookAndExpire(_) => {
                Effect::Answer(Reply::Null)
            }
            Deed::Put { told: Told::Flag, .. } | Deed::Delete => Effect::Answer(Reply::flag(false)),
            Deed::Expire(_, rule) if *rule == ExpiryRule::default() => {
                Effect::Answer(Reply::flag(false))
            }
            Deed::Exchange { .. } if current.is_none() => Effect::Answer(Reply::Null),
            Deed::Exchange { .. } | Deed::Expire(_, _) | Deed::Persist => Effect::Read,
            Deed::Look(_)
            | Deed::Add(_)
            | Deed::Append(_)
            | Deed::Overwrite { .. }
            | Deed::AddFloat(_)
            | Deed::ReadHash(_)
            | Deed::WriteHash(_) => nonsense(),
        }
    }

    /// Returns the writes that change the key's expiry and give it a new version.
    fn expire(&self, ends: Ends, condition: Condition, context: &Context) -> Vec<Write> {
        if ends.is_over(context) {
            return vec![self.write(Action::Delete, condition)];
        }
        let touch = Action::Touch { lifetime: ends.lifetime(context) };
        let renew = self.append(Bytes::new(), condition, usize::MAX);
        vec![renew, self.write(touch, Condition::Always)]
    }

    fn append(&self, value: Bytes, condition: Condition, bytes_max: usize) -> Write {
        let value_bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        self.write(Action::Append { value, content_type: None, value_bytes_max }, condition)
    }

    fn write(&self, action: Action, condition: Condition) -> Write {
        Write { key: self.key.clone(), action, condition, once: None }
    }
}

/// Writes `part` at `offset`, padding the value with zeros if necessary. An error leaves the value unchanged.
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

fn unread() -> Reply {
    Reply::error("the command was applied, but its result is not available")
}

fn nonsense() -> Effect {
    Effect::Answer(Reply::error("unexpected result for this command"))
}

#[cfg(test)]
mod tests;
