//! Parses string commands and generic key commands.

use kvcore::partition::Condition;

use super::expiry::{Unit, ends_after_now, ends_of_word};
use super::{Arguments, syntax};
use crate::call::{Call, Combine, Together};
use crate::operation::{Deed, Ends, Look, Operation, Told};
use crate::reply::Reply;

type Parsed = Result<Call, Reply>;

/// Builds an operation on the request's first key.
pub(super) fn on_key(arguments: &Arguments<'_>, deed: Deed) -> Parsed {
    Ok(Call::Key(Operation { key: arguments.key(), deed }))
}

fn on_all(arguments: &Arguments<'_>, deed: Deed, combine: Combine) -> Parsed {
    let keys = arguments.words[1..].iter().map(|key| arguments.stored(key));
    Ok(Call::Keys(keys.map(|key| Operation { key, deed: deed.clone() }).collect(), combine))
}

pub(super) fn get(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Look(Look::Value))
}

pub(super) fn strlen(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Look(Look::Length))
}

pub(super) fn kind(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Look(Look::Type))
}

pub(super) fn getrange(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Look(Look::Range(arguments.number(2)?, arguments.number(3)?)))
}

pub(super) fn mget(arguments: &Arguments<'_>) -> Parsed {
    on_all(arguments, Deed::Look(Look::ValueIfString), Combine::List)
}

pub(super) fn exists(arguments: &Arguments<'_>) -> Parsed {
    on_all(arguments, Deed::Look(Look::Exists), Combine::Sum)
}

pub(super) fn del(arguments: &Arguments<'_>) -> Parsed {
    on_all(arguments, Deed::Delete, Combine::Sum)
}

pub(super) fn getdel(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Take)
}

pub(super) fn append(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Append(arguments.word(2)))
}

pub(super) fn setrange(arguments: &Arguments<'_>) -> Parsed {
    let offset = usize::try_from(arguments.number(2)?)
        .map_err(|_| Reply::error("offset is out of range"))?;
    on_key(arguments, Deed::Overwrite { offset, part: arguments.word(3) })
}

pub(super) fn incr(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Add(1))
}

pub(super) fn decr(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Add(-1))
}

pub(super) fn incrby(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Add(arguments.number(2)?))
}

pub(super) fn decrby(arguments: &Arguments<'_>) -> Parsed {
    let by = arguments.number(2)?.checked_neg();
    on_key(arguments, Deed::Add(by.ok_or_else(|| Reply::error("decrement would overflow"))?))
}

fn put(
    arguments: &Arguments<'_>,
    value: usize,
    ends: Ends,
    condition: Condition,
    told: Told,
) -> Parsed {
    on_key(arguments, Deed::Put { value: arguments.word(value), ends, condition, told })
}

pub(super) fn setnx(arguments: &Arguments<'_>) -> Parsed {
    put(arguments, 2, Ends::Never, Condition::Absent, Told::Flag)
}

pub(super) fn setex(arguments: &Arguments<'_>) -> Parsed {
    let ends = ends_after_now(arguments, &arguments.words[2], Unit::Seconds)?;
    put(arguments, 3, ends, Condition::Always, Told::Status)
}

pub(super) fn psetex(arguments: &Arguments<'_>) -> Parsed {
    let ends = ends_after_now(arguments, &arguments.words[2], Unit::Millis)?;
    put(arguments, 3, ends, Condition::Always, Told::Status)
}

pub(super) fn getset(arguments: &Arguments<'_>) -> Parsed {
    let (value, ends, condition) = (arguments.word(2), Ends::Never, Condition::Always);
    on_key(arguments, Deed::Exchange { value, ends, condition })
}

/// `SET key value [NX | XX] [GET] [EX seconds | PX millis | EXAT time | PXAT time | KEEPTTL]`
pub(super) fn set(arguments: &Arguments<'_>) -> Parsed {
    let mut condition = Condition::Always;
    let mut ends: Option<(Vec<u8>, Option<usize>)> = None;
    let mut answers_value = false;
    let mut place = 3;
    while let Some(word) = arguments.words.get(place) {
        let word = word.to_ascii_lowercase();
        let new = match &word[..] {
            b"nx" => Condition::Absent,
            b"xx" => Condition::Present,
            b"get" => {
                answers_value = true;
                condition
            }
            b"keepttl" | b"ex" | b"px" | b"exat" | b"pxat" => {
                let operand = (word != b"keepttl").then_some(place + 1);
                let is_other = ends.as_ref().is_some_and(|(before, _)| *before != word);
                if is_other || operand.is_some_and(|place| place >= arguments.words.len()) {
                    return syntax();
                }
                place += usize::from(operand.is_some());
                ends = Some((word, operand));
                condition
            }
            _ => return syntax(),
        };
        if condition != Condition::Always && condition != new {
            return syntax();
        }
        condition = new;
        place += 1;
    }
    let ends = match ends {
        None => Ends::Never,
        Some((_, None)) => Ends::Kept,
        Some((word, Some(place))) => ends_of_word(arguments, &word, &arguments.words[place])?,
    };
    if answers_value {
        return on_key(arguments, Deed::Exchange { value: arguments.word(2), ends, condition });
    }
    put(arguments, 2, ends, condition, Told::Status)
}

/// `GETEX key [EX seconds | PX millis | EXAT time | PXAT time | PERSIST]`
pub(super) fn getex(arguments: &Arguments<'_>) -> Parsed {
    let options = &arguments.words[2..];
    let Some(option) = options.first() else { return get(arguments) };
    let option = option.to_ascii_lowercase();
    // An option can be repeated, and its last value wins.
    let repeats = |length: usize| {
        options.chunks(length).all(|it| it.len() == length && it[0].eq_ignore_ascii_case(&option))
    };
    let ends = match &option[..] {
        b"persist" if repeats(1) => Ends::Never,
        b"ex" | b"px" | b"exat" | b"pxat" if repeats(2) => {
            ends_of_word(arguments, &option, &options[options.len() - 1])?
        }
        _ => return syntax(),
    };
    on_key(arguments, Deed::LookAndExpire(ends))
}

pub(super) fn mset(arguments: &Arguments<'_>) -> Parsed {
    together(arguments, false)
}

pub(super) fn msetnx(arguments: &Arguments<'_>) -> Parsed {
    together(arguments, true)
}

fn together(arguments: &Arguments<'_>, only_new: bool) -> Parsed {
    let pairs = arguments.pairs(1)?.map(|(key, value)| (arguments.stored(&key), value));
    // If a key is repeated, its last value wins.
    let pairs: std::collections::BTreeMap<_, _> = pairs.collect();
    Ok(Call::Together(Together { pairs: pairs.into_iter().collect(), only_new }))
}

pub(super) fn incrbyfloat(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::AddFloat(arguments.float(2)?))
}
