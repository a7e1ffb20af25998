//! Parses string commands and generic key commands.

use bytes::Bytes;
use kvcore::partition::Condition;

use super::expiry::parse_expiry;
use super::{Arguments, Parsed, syntax};
use crate::call::{Call, Combine, MultiSet};
use crate::operation::{Expiry, Lookup, Operation, OperationKind, ReplyFormat, StringWrite};
use crate::reply::Reply;
use crate::strings;

fn on_all(arguments: &Arguments<'_>, kind: OperationKind, combine: Combine) -> Parsed {
    let keys = arguments.words[1..].iter().map(|key| arguments.stored(key));
    Ok(Call::Keys(keys.map(|key| Operation { key, kind: kind.clone() }).collect(), combine))
}

pub(super) fn getrange(arguments: &Arguments<'_>) -> Parsed {
    arguments.lookup(Lookup::Range(arguments.number(2)?, arguments.number(3)?))
}

pub(super) fn mget(arguments: &Arguments<'_>) -> Parsed {
    on_all(arguments, OperationKind::Lookup(Lookup::ValueIfString), Combine::List)
}

pub(super) fn exists(arguments: &Arguments<'_>) -> Parsed {
    on_all(arguments, OperationKind::Lookup(Lookup::Exists), Combine::Sum)
}

pub(super) fn del(arguments: &Arguments<'_>) -> Parsed {
    on_all(arguments, OperationKind::Delete, Combine::Sum)
}

pub(super) fn append(arguments: &Arguments<'_>) -> Parsed {
    arguments.on_key(OperationKind::Overwrite { offset: None, part: arguments.word(2) })
}

pub(super) fn setrange(arguments: &Arguments<'_>) -> Parsed {
    let offset = usize::try_from(arguments.number(2)?)
        .map_err(|_| Reply::error("offset is out of range"))?;
    arguments.on_key(OperationKind::Overwrite { offset: Some(offset), part: arguments.word(3) })
}

pub(super) fn decrby(arguments: &Arguments<'_>) -> Parsed {
    let by = arguments.number(2)?.checked_neg();
    let by = by.ok_or_else(|| Reply::error("decrement would overflow"))?;
    arguments.on_key(OperationKind::Increment(by))
}

pub(super) fn setnx(arguments: &Arguments<'_>) -> Parsed {
    arguments.on_key(OperationKind::Put {
        value: arguments.word(2),
        expiry: Expiry::Never,
        condition: Condition::Absent,
        reply_format: ReplyFormat::Flag,
    })
}

/// `SETEX` or `PSETEX`.
pub(super) fn setex(arguments: &Arguments<'_>) -> Parsed {
    let expiry = parse_expiry(arguments, arguments.name.as_bytes(), &arguments.words[2])?;
    arguments.on_key(put(arguments.word(3), expiry, Condition::Always))
}

fn put(value: Bytes, expiry: Expiry, condition: Condition) -> OperationKind {
    OperationKind::Put { value, expiry, condition, reply_format: ReplyFormat::Status }
}

pub(super) fn getset(arguments: &Arguments<'_>) -> Parsed {
    let value = arguments.word(2);
    let expiry = Expiry::Never;
    let condition = Condition::Always;
    arguments.write_string(StringWrite::GetAndSet { value, expiry, condition })
}

/// `SET key value [NX | XX | IFEQ value] [GET] [EX seconds | PX millis | EXAT time | PXAT time | KEEPTTL]`
pub(super) fn set(arguments: &Arguments<'_>) -> Parsed {
    let mut condition = Condition::Always;
    let mut expiry: Option<(Vec<u8>, Option<usize>)> = None;
    let mut expected = None;
    let mut returns_value = false;
    let mut position = 3;

    while let Some(word) = arguments.words.get(position) {
        let word = word.to_ascii_lowercase();
        let new = match &word[..] {
            b"nx" => Condition::Absent,
            b"xx" => Condition::Present,
            b"ifeq" if expected.is_none() && position + 1 < arguments.words.len() => {
                position += 1;
                expected = Some(arguments.word(position));
                condition
            }
            b"get" => {
                returns_value = true;
                condition
            }
            b"keepttl" | b"ex" | b"px" | b"exat" | b"pxat" => {
                let operand = (word != b"keepttl").then_some(position + 1);
                let is_other = expiry.as_ref().is_some_and(|(before, _)| *before != word);
                if is_other || operand.is_some_and(|position| position >= arguments.words.len()) {
                    return syntax();
                }
                position += usize::from(operand.is_some());
                expiry = Some((word, operand));
                condition
            }
            // Redis 7 has this error too, but later versions have the options.
            b"ifne" | b"ifdeq" | b"ifdne" => {
                return arguments.unsupported(Reply::error(strings::SYNTAX));
            }
            _ => return syntax(),
        };

        let has_two_conditions = expected.is_some() && new != Condition::Always;
        if has_two_conditions || (condition != Condition::Always && condition != new) {
            return syntax();
        }
        condition = new;
        position += 1;
    }

    let expiry = match expiry {
        None => Expiry::Never,
        Some((_, None)) => Expiry::Kept,
        Some((word, Some(position))) => parse_expiry(arguments, &word, &arguments.words[position])?,
    };

    let value = arguments.word(2);
    if let Some(expected) = expected {
        let write = StringWrite::PutIfEqual { value, expiry, expected, returns_value };
        return arguments.write_string(write);
    }
    if returns_value {
        return arguments.write_string(StringWrite::GetAndSet { value, expiry, condition });
    }
    arguments.on_key(put(value, expiry, condition))
}

/// `GETEX key [EX seconds | PX millis | EXAT time | PXAT time | PERSIST]`
pub(super) fn getex(arguments: &Arguments<'_>) -> Parsed {
    let options = &arguments.words[2..];
    let Some(option) = options.first() else { return arguments.lookup(Lookup::Value) };
    let option = option.to_ascii_lowercase();
    // An option can be repeated, and its last value wins.
    let repeats = |length: usize| {
        options.chunks(length).all(|it| it.len() == length && it[0].eq_ignore_ascii_case(&option))
    };
    let expiry = match &option[..] {
        b"persist" if repeats(1) => Expiry::Never,
        b"ex" | b"px" | b"exat" | b"pxat" if repeats(2) => {
            parse_expiry(arguments, &option, &options[options.len() - 1])?
        }
        _ => return syntax(),
    };
    arguments.write_string(StringWrite::GetAndExpire(expiry))
}

/// `MSET` or `MSETNX`.
pub(super) fn mset(arguments: &Arguments<'_>) -> Parsed {
    let only_new = arguments.name == "msetnx";
    let pairs = arguments.pairs(1)?.into_iter().map(|(key, value)| (arguments.stored(&key), value));
    Ok(Call::MultiSet(MultiSet { pairs: pairs.collect(), only_new }))
}

pub(super) fn incrbyfloat(arguments: &Arguments<'_>) -> Parsed {
    arguments.write_string(StringWrite::IncrementFloat(arguments.float(2)?))
}
