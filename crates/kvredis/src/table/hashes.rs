//! Parses hash commands.

use super::keyspace::{ScanOptions, scan_options};
use super::{Arguments, Parsed, number_within, syntax};
use crate::hash::{HashRead, HashWrite};
use crate::reply::Reply;

pub(super) fn hscan(arguments: &Arguments<'_>) -> Parsed {
    let ScanOptions { scan, omits_values } = scan_options(arguments, 2)?;
    let kind = if omits_values { HashRead::ScanFields } else { HashRead::Scan };
    arguments.read_hash(kind(scan.pattern))
}

pub(super) fn hsetnx(arguments: &Arguments<'_>) -> Parsed {
    arguments.write_hash(HashWrite::SetIfAbsent(arguments.word(2), arguments.word(3)))
}

pub(super) fn hincrby(arguments: &Arguments<'_>) -> Parsed {
    arguments.write_hash(HashWrite::Increment(arguments.word(2), arguments.number(3)?))
}

pub(super) fn hincrbyfloat(arguments: &Arguments<'_>) -> Parsed {
    let by = arguments.float(3)?;
    if by.is_infinite() {
        return Err(Reply::error("value is NaN or Infinity"));
    }
    arguments.write_hash(HashWrite::IncrementFloat(arguments.word(2), by))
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
    arguments.read_hash(HashRead::Random { count, with_values })
}
