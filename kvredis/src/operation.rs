//! What a command does to one key, step by step: it is told what was read and written, and says what comes next.
//!
//! Most commands are one write. Those that answer with the value they replace are an atomic batch that reads first. Those
//! that decide by the value read it, and write on the condition that it still has the same version; otherwise they begin
//! anew. For that, whatever changes when a key expires gives it a new version here.

use bytes::{Bytes, BytesMut};
use kvcore::Version;
use kvcore::partition::{
    Action, Command, Condition, Lifetime, Record, Settled, Write, WriteOutcome, WriteResult,
};

use crate::reply::Reply;
use crate::strings;

/// What a step may depend on beside the key.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// What time it is, in unix milliseconds.
    pub now_ms: u64,
    /// Longest value.
    pub value_bytes_max: usize,
}

/// What has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Nothing yet.
    Begun,
    /// The key was read.
    Read(Option<Record>),
    /// The writes took effect, with these results.
    Written(Vec<WriteResult>),
    /// A write could not take effect, and none of its batch did.
    Refused(WriteResult),
}

/// What is to be done next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read the key.
    Read,
    /// Do these writes together or not at all.
    Write(Vec<Write>),
    /// Answer; there is nothing more to do.
    Answer(Reply),
}

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ends {
    /// Never.
    Never,
    /// When the value before it would have.
    Kept,
    /// At this time, in unix milliseconds. It may be over.
    At(i64),
}

impl Ends {
    fn lifetime(self, now_ms: u64) -> Lifetime {
        match self {
            Self::Never => Lifetime::Unlimited,
            Self::Kept => Lifetime::Kept,
            Self::At(at) => Lifetime::Millis(u64::try_from(at).unwrap_or(0).saturating_sub(now_ms)),
        }
    }

    fn is_over(self, now_ms: u64) -> bool {
        matches!(self.lifetime(now_ms), Lifetime::Millis(0))
    }
}

/// Which expiry a key must have for `EXPIRE` to change it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryRule {
    /// None at all.
    pub none: bool,
    /// Any.
    pub some: bool,
    /// An earlier one; never is later than any.
    pub earlier: bool,
    /// A later one.
    pub later: bool,
}

impl ExpiryRule {
    fn allows(self, current: Option<u64>, ends: Ends) -> bool {
        let Ends::At(new) = ends else { return true };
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

/// What a look at a value tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Look {
    /// The value.
    Value,
    /// The bytes between two places, both included; from the end where negative.
    Range(i64, i64),
    /// Its length.
    Length,
    /// 1 if there is one.
    Exists,
    /// `string` or `none`.
    Type,
    /// When it expires.
    Expiry {
        /// In unix time, not from now on.
        is_absolute: bool,
        /// In milliseconds, not seconds.
        in_millis: bool,
    },
}

/// How a write is answered that may not take place.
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
    /// Looks at it.
    Look(Look),
    /// Stores a value.
    Put {
        /// The value.
        value: Bytes,
        /// When it expires.
        ends: Ends,
        /// When to store it.
        condition: Condition,
        /// How it is answered.
        told: Told,
    },
    /// Stores a value and answers with the one before.
    Exchange {
        /// The value.
        value: Bytes,
        /// When it expires.
        ends: Ends,
        /// When to store it.
        condition: Condition,
    },
    /// Removes it.
    Delete,
    /// Removes it and answers with its value.
    Take,
    /// Adds to its number.
    Add(i64),
    /// Adds to the end of its value.
    Append(Bytes),
    /// Writes over a part of its value.
    Overwrite {
        /// Where the part begins.
        offset: usize,
        /// What is there afterwards.
        part: Bytes,
        /// How long the value is then, once that is known.
        length: usize,
    },
    /// Answers with its value and changes when it expires.
    LookAndExpire(Ends),
    /// Changes when it expires.
    Expire(Ends, ExpiryRule),
    /// Keeps it for ever if it would expire.
    Persist,
}

/// What a command does to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The key.
    pub key: Bytes,
    /// What is done.
    pub deed: Deed,
}

impl Event {
    /// What became of a command of [`Effect::Write`]; none if it was another kind of command, or not taken.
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

/// The command for writes that take effect together or not at all.
#[must_use]
pub fn command_of(mut writes: Vec<Write>) -> Command {
    if writes.len() == 1 { Command::Write(writes.remove(0)) } else { Command::Batch(writes) }
}

impl Operation {
    /// Whether the value is told to whoever asks: then it takes the right to read it.
    #[must_use]
    pub fn reads(&self) -> bool {
        matches!(
            self.deed,
            Deed::Look(_) | Deed::Exchange { .. } | Deed::Take | Deed::LookAndExpire(_)
        )
    }

    /// Whether something may change.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self.deed, Deed::Look(_))
    }

    /// Whether one write alone is all that it ever does. Several of them to one key can share an entry of the log.
    #[must_use]
    pub fn is_one_write(&self) -> bool {
        matches!(self.deed, Deed::Put { .. } | Deed::Delete | Deed::Add(_))
    }

    /// Says what comes next.
    pub fn next(&mut self, event: Event, context: &Context) -> Effect {
        match event {
            Event::Begun => self.begin(context),
            Event::Read(record) => self.decide(record, context),
            Event::Written(results) => Effect::Answer(self.done(results)),
            Event::Refused(result) => self.refused(&result),
        }
    }

    fn begin(&self, context: &Context) -> Effect {
        let lifetime = |ends: Ends| ends.lifetime(context.now_ms);
        let put = |value: &Bytes, ends: Ends, condition: Condition| {
            let (value, lifetime) = (value.clone(), lifetime(ends));
            self.write(Action::Put { value, content_type: None, lifetime }, condition)
        };
        let read = self.write(Action::Read, Condition::Always);
        Effect::Write(match &self.deed {
            Deed::Look(_) | Deed::Overwrite { .. } | Deed::Persist => return Effect::Read,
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

    /// Goes on where the value matters.
    fn decide(&mut self, record: Option<Record>, context: &Context) -> Effect {
        let version = record.as_ref().map(|record| record.version);
        let unchanged = version.map_or(Condition::Absent, Condition::Version);
        let expires_at_ms = record.as_ref().and_then(|record| record.expires_at_ms);
        match &mut self.deed {
            Deed::Look(look) => Effect::Answer(look.answer(record.as_ref(), context.now_ms)),
            Deed::Overwrite { offset, part, length } => {
                let before = record.as_ref().map(|record| &record.value[..]).unwrap_or_default();
                if part.is_empty() {
                    return Effect::Answer(Reply::count(before.len()));
                }
                let end = offset.saturating_add(part.len());
                *length = end.max(before.len());
                if *length > context.value_bytes_max {
                    return Effect::Answer(Reply::error(strings::TOO_LONG));
                }
                let mut value = BytesMut::from(before);
                value.resize(*length, 0);
                value[*offset..end].copy_from_slice(part);
                let (value, lifetime) = (value.freeze(), Lifetime::Kept);
                let content_type = record.and_then(|record| record.content_type);
                let action = Action::Put { value, content_type, lifetime };
                Effect::Write(vec![self.write(action, unchanged)])
            }
            Deed::Expire(ends, rule) => {
                let ends = *ends;
                if record.is_some() && rule.allows(expires_at_ms, ends) {
                    Effect::Write(self.expire(ends, unchanged, context))
                } else {
                    Effect::Answer(Reply::flag(false))
                }
            }
            Deed::Persist => match expires_at_ms {
                Some(_) => Effect::Write(self.expire(Ends::Never, unchanged, context)),
                None => Effect::Answer(Reply::flag(false)),
            },
            // The value stood against storing another one. If it is gone since, there is nothing against it any more.
            Deed::Exchange { .. } => match record {
                Some(record) => Effect::Answer(Reply::Bulk(record.value)),
                None => self.begin(context),
            },
            Deed::Put { .. }
            | Deed::Delete
            | Deed::Take
            | Deed::Add(_)
            | Deed::Append(_)
            | Deed::LookAndExpire(_) => nonsense(),
        }
    }

    /// The answer once something has taken effect.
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
            Deed::Overwrite { length, .. } => Reply::count(*length),
            Deed::Look(_) => unread(),
        }
    }

    /// Goes on where a write did not take effect.
    fn refused(&self, result: &WriteResult) -> Effect {
        let text = match result {
            WriteResult::ConditionFailed(current) => return self.overtaken(*current),
            WriteResult::Absent => return self.overtaken(None),
            WriteResult::NotANumber(_) => strings::NOT_AN_INTEGER,
            WriteResult::Overflow(_) => "increment or decrement would overflow",
            WriteResult::TooLong { .. } => strings::TOO_LONG,
            WriteResult::Put(_)
            | WriteResult::Deleted(_)
            | WriteResult::Counted { .. }
            | WriteResult::Touched(_)
            | WriteResult::Read(_)
            | WriteResult::Unread => return nonsense(),
        };
        Effect::Answer(Reply::error(text))
    }

    /// Goes on where a condition was false.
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
            Deed::Exchange { .. } | Deed::Overwrite { .. } | Deed::Expire(_, _) | Deed::Persist => {
                Effect::Read
            }
            Deed::Look(_) | Deed::Add(_) | Deed::Append(_) => nonsense(),
        }
    }

    /// Changes when the key expires, and its version with it.
    fn expire(&self, ends: Ends, condition: Condition, context: &Context) -> Vec<Write> {
        if ends.is_over(context.now_ms) {
            return vec![self.write(Action::Delete, condition)];
        }
        let touch = Action::Touch { lifetime: ends.lifetime(context.now_ms) };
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

impl Look {
    fn answer(self, record: Option<&Record>, now_ms: u64) -> Reply {
        let Some(record) = record else {
            return match self {
                Self::Value => Reply::Null,
                Self::Range(_, _) => Reply::Bulk(Bytes::new()),
                Self::Length | Self::Exists => Reply::Number(0),
                Self::Type => Reply::status("none"),
                Self::Expiry { .. } => Reply::Number(-2),
            };
        };
        match self {
            Self::Value => Reply::Bulk(record.value.clone()),
            Self::Range(first, last) => Reply::Bulk(range(&record.value, first, last)),
            Self::Length => Reply::count(record.value.len()),
            Self::Exists => Reply::Number(1),
            Self::Type => Reply::status("string"),
            Self::Expiry { is_absolute, in_millis } => match record.expires_at_ms {
                None => Reply::Number(-1),
                Some(at_ms) => {
                    let since_ms = if is_absolute { 0 } else { now_ms };
                    let millis = at_ms.saturating_sub(since_ms);
                    let number = if in_millis { millis } else { millis.saturating_add(500) / 1000 };
                    Reply::Number(i64::try_from(number).unwrap_or(i64::MAX))
                }
            },
        }
    }
}

/// The part of a value between two places, both included.
fn range(value: &Bytes, first: i64, last: i64) -> Bytes {
    let length = i64::try_from(value.len()).expect("it is in memory");
    if first < 0 && last < 0 && first > last {
        return Bytes::new();
    }
    let place = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let (first, last) = (place(first), place(last).min(length - 1));
    if length == 0 || first > last {
        return Bytes::new();
    }
    let place = |at: i64| usize::try_from(at).expect("it lies within the value");
    value.slice(place(first)..=place(last))
}

fn unread() -> Reply {
    Reply::error("the command was applied, but its result is not available")
}

fn nonsense() -> Effect {
    Effect::Answer(Reply::error("unexpected result for this command"))
}

#[cfg(test)]
mod tests;
