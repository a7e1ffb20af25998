//! The units of a [group](super), and how their requests map to the steps of its transaction.

use bytes::Bytes;
use placement::share_tag;

use crate::call::{Call, Control};
use crate::operation::Operation;
use crate::reply::Reply;
use crate::transaction::{Segment, Step, Transaction};

/// Pipelined requests that a group executes all or not at all: a command on one key, a script, a write of
/// several keys, or the requests from `MULTI` to `EXEC`. Its keys share a tag.
#[derive(Clone, Debug)]
pub struct Unit {
    /// The commands, without `MULTI` and `EXEC`.
    pub commands: Vec<(Call, Step)>,
    /// A key with the unit's tag.
    pub key: Bytes,
    pub is_multi: bool,
}

impl Unit {
    /// Returns whether a unit can begin with this call.
    #[must_use]
    pub fn can_begin_with(call: &Call) -> bool {
        call.single_operation().is_some()
            || matches!(call, Call::Eval(_) | Call::Control(Control::Multi))
            || (call.is_transactional() && call.writes())
    }

    /// Takes the next unit from parsed requests. Returns `None` if the next request must run alone, or
    /// begins a `MULTI` that is incomplete or must run alone.
    pub fn take(requests: &mut impl Iterator<Item = (Call, Step)>) -> Option<Self> {
        let (call, step) = requests.next().filter(|(call, _)| Self::can_begin_with(call))?;
        if !matches!(call, Call::Control(Control::Multi)) {
            return Self::new(vec![(call, step)], false);
        }

        let mut commands = Vec::new();
        loop {
            let (call, step) = requests.next()?;
            if matches!(call, Call::Control(Control::Exec)) {
                return Self::new(commands, true);
            }
            if !call.is_transactional() && !matches!(call, Call::Eval(_)) {
                return None;
            }
            commands.push((call, step));
        }
    }

    /// Returns `None` unless the commands name keys of exactly one tag.
    fn new(commands: Vec<(Call, Step)>, is_multi: bool) -> Option<Self> {
        let key = {
            let mut keys = commands.iter().flat_map(|(call, _)| call.key_uses()).map(|it| it.key);
            let first = keys.next()?;
            keys.all(|key| share_tag(first, key)).then(|| first.clone())?
        };
        Some(Self { commands, key, is_multi })
    }

    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.commands.iter().map(|(call, _)| call)
    }

    /// Returns the operation of a command on one key.
    #[must_use]
    pub fn operation(&self) -> Option<&Operation> {
        self.calls().next().filter(|_| !self.is_multi)?.single_operation()
    }

    /// Returns whether the unit may change a key.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.calls().any(Call::writes)
    }

    /// Returns whether a reply can contain a value.
    #[must_use]
    pub fn returns_values(&self) -> bool {
        self.operation().is_none_or(Operation::reads)
    }

    /// Returns the number of requests, which is also the number of replies.
    #[must_use]
    pub fn requests(&self) -> usize {
        if self.is_multi { self.commands.len() + 2 } else { 1 }
    }

    /// Returns how many of a batch's writes the unit may take. A script may take more.
    #[must_use]
    pub fn batch_writes_max(&self) -> usize {
        match self.operation() {
            Some(operation) => operation.batch_writes_max(),
            None => self.calls().map(|call| call.key_uses().len().max(1)).sum(),
        }
    }

    pub(super) fn is_plain_read(&self) -> bool {
        self.operation().is_some_and(|operation| !operation.writes())
    }
}

/// Returns the transaction that executes a group, without the scopes of a token.
#[must_use]
pub fn group_transaction(units: &[Unit]) -> Transaction {
    let mut steps = Vec::with_capacity(units.len());
    let mut segments = Vec::new();

    for unit in units {
        steps.extend(unit.commands.iter().map(|(_, step)| step.clone()));
        let count = unit.commands.len().try_into().unwrap_or(u32::MAX);
        match (unit.operation(), segments.last_mut()) {
            (Some(_), Some(Segment::Commands(before))) => *before += count,
            (Some(_), Some(Segment::Atomic(_)) | None) => segments.push(Segment::Commands(count)),
            (None, _) => segments.push(Segment::Atomic(count)),
        }
    }

    // Segments need feature level 19.
    if matches!(segments[..], [Segment::Commands(_)]) {
        segments.clear();
    }
    let anchor = units.first().map(|unit| unit.key.clone());
    Transaction { anchor, steps, is_pipeline: true, segments, ..Transaction::default() }
}

/// Returns the replies to the requests of the units that were executed, given the replies to their steps.
/// After an error, whose outcome must be unknown, each unit ends with that error.
#[must_use]
pub fn group_replies(units: &[Unit], result: Result<Vec<Reply>, Reply>) -> Vec<Reply> {
    let mut result = result.map(Vec::into_iter);
    let mut replies = Vec::with_capacity(units.len());

    for unit in units {
        let steps = unit.commands.len();
        let last = match &mut result {
            Err(error) => error.clone(),
            Ok(rest) if rest.len() < steps => break,
            Ok(rest) if unit.is_multi => Reply::Array(rest.take(steps).collect()),
            Ok(rest) => rest.next().expect("a unit has a command"),
        };

        if unit.is_multi {
            replies.push(Reply::OK);
            replies.extend(std::iter::repeat_n(Reply::status("QUEUED"), steps));
        }
        replies.push(last);
    }
    replies
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{Database, Origin, parse};

    /// Returns the units at the start of some requests.
    pub(crate) fn units(lines: &[&str]) -> Vec<Unit> {
        let database = Database::ZERO;
        let mut requests = lines.iter().map(|line| {
            let words: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
            let call = parse(&words, Origin { now_ms: 0, database }).unwrap();
            (call, Step { database, words })
        });
        std::iter::from_fn(|| Unit::take(&mut requests)).collect()
    }

    #[test]
    fn only_complete_transactions_on_one_tag_are_units() {
        let alone: [&[&str]; 9] = [
            &["multi", "incr a"],
            &["multi", "incr a", "discard", "exec"],
            &["multi", "incr a", "incr b", "exec"],
            &["multi", "select 1", "incr a", "exec"],
            &["multi", "ping", "exec"],
            &["watch a", "multi", "incr a", "exec"],
            &["eval code 0"],
            &["eval code 2 a b"],
            &["mget {t}a {t}b"],
        ];
        for lines in alone {
            assert!(units(lines).is_empty(), "{lines:?}");
        }
    }

    #[test]
    fn a_group_of_single_key_commands_has_no_segments() {
        assert_eq!(group_transaction(&units(&["incr a", "get b"])).segments, []);
    }

    #[test]
    fn each_request_of_an_executed_unit_gets_a_reply() {
        let units = units(&["incr a", "multi", "incr a", "ping", "exec", "eval code 1 a"]);
        let segments = [Segment::Commands(1), Segment::Atomic(2), Segment::Atomic(1)];
        assert_eq!(group_transaction(&units).segments, segments);

        let queued = Reply::status("QUEUED");
        let [one, two, three] = [1, 2, 3].map(Reply::Number);
        let executed = Reply::Array(vec![two.clone(), three.clone()]);
        assert_eq!(
            group_replies(&units, Ok(vec![one.clone(), two, three])),
            [one, Reply::OK, queued.clone(), queued.clone(), executed]
        );

        let error = Reply::error("unknown");
        assert_eq!(
            group_replies(&units, Err(error.clone())),
            [error.clone(), Reply::OK, queued.clone(), queued, error.clone(), error]
        );
    }
}
