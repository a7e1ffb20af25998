//! Parses hash commands.

use super::keys::on_key;
use super::keyspace::{ScanOptions, scan_options};
use super::{Arguments, number_within, syntax};
use crate::call::Call;
use crate::hash::{HashRead, HashWrite};
use crate::operation::OperationKind;
use crate::reply::Reply;

type Parsed = Result<Call, Reply>;

fn read(arguments: &Arguments<'_>, read: HashRead) -> Parsed {
    on_key(arguments, OperationKind::ReadHash(read))
}

fn write(arguments: &Arguments<'_>, write: HashWrite) -> Parsed {
    on_key(arguments, OperationKind::WriteHash(write))
}

pub(super) fn hget(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::Get(arguments.word(2)))
}

pub(super) fn hmget(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::GetMany(arguments.words[2..].to_vec()))
}

pub(super) fn hexists(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::Exists(arguments.word(2)))
}

pub(super) fn hstrlen(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::ValueLength(arguments.word(2)))
}

pub(super) fn hlen(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::Length)
}

pub(super) fn hgetall(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::All)
}

pub(super) fn hkeys(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::Fields)
}

pub(super) fn hvals(arguments: &Arguments<'_>) -> Parsed {
    read(arguments, HashRead::Values)
}

pub(super) fn hscan(arguments: &Arguments<'_>) -> Parsed {
    let ScanOptions { scan, omits_values } = scan_options(arguments, 2)?;
    let kind = if omits_values { HashRead::ScanFields } else { HashRead::Scan };
    read(arguments, kind(scan.pattern))
}

pub(super) fn hset(arguments: &Arguments<'_>) -> Parsed {
    write(arguments, HashWrite::Set(arguments.pairs(2)?.collect()))
}

pub(super) fn hmset(arguments: &Arguments<'_>) -> Parsed {
    write(arguments, HashWrite::SetMany(arguments.pairs(2)?.collect()))
}

pub(super) fn hsetnx(arguments: &Arguments<'_>) -> Parsed {
    write(arguments, HashWrite::SetIfAbsent(arguments.word(2), arguments.word(3)))
}

pub(super) fn hdel(arguments: &Arguments<'_>) -> Parsed {
    write(arguments, HashWrite::Delete(arguments.words[2..].to_vec()))
}

pub(super) fn hincrby(arguments: &Arguments<'_>) -> Parsed {
    write(arguments, HashWrite::Increment(arguments.word(2), arguments.number(3)?))
}

pub(super) fn hincrbyfloat(arguments: &Arguments<'_>) -> Parsed {
    let by = arguments.float(3)?;
    if by.is_infinite() {
        return Err(Reply::error("value is NaN or Infinity"));
    }
    write(arguments, HashWrite::IncrementFloat(arguments.word(2), by))
}

/// `HRANDFIELD key [count [WITHVALUES]]`
pub(super) fn hrandfield(arguments: &Arguments<'_>) -> Parsed {
    /// A negative count repeats fields, so the size of the hash does not bound the reply.
    const REPEATS_MAX: i64 = 100_000;
    let count = arguments.words.get(2).map(|word| number_within(word, -i64::MAX, i64::MAX));
    let count = count.transpose()?;
    let with_values = match arguments.words.get(3..).unwrap_or_default() {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"withvalues") => true,
        _ => return syntax(),
    };
    if with_values && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err(Reply::error("value is out of range"));
    }
    if count.is_some_and(|count| count < -REPEATS_MAX) {
        return arguments.unsupported(Reply::error("value is out of range"));
    }
    let count = count.map(|count| i32::try_from(count).unwrap_or(i32::MAX));
    read(arguments, HashRead::Random { count, with_values })
}
