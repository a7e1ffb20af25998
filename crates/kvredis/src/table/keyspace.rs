//! Parses the commands that list, rename, copy and flush keys.

use bytes::Bytes;

use super::{Arguments, Parsed, database, number, syntax};
use crate::call::{Call, CopyOrRename, KeyspaceCall, Scan};
use crate::reply::Reply;

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(super) fn scan(arguments: &Arguments<'_>) -> Parsed {
    scan_options(arguments, 1).map(|options| Call::Keyspace(KeyspaceCall::Scan(options.scan)))
}

pub(super) struct ScanOptions {
    pub scan: Scan,
    /// `NOVALUES`, which only `HSCAN` accepts.
    pub omits_values: bool,
}

/// Parses the cursor at a position, and the options after it.
pub(super) fn scan_options(
    arguments: &Arguments<'_>,
    position: usize,
) -> Result<ScanOptions, Reply> {
    /// Larger than in Redis, where a page needs no round trip to other nodes.
    const COUNT_DEFAULT: u32 = 100;
    let words = &arguments.words[position..];
    let cursor = std::str::from_utf8(&words[0]).ok().and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;
    let mut scan = Scan { cursor, pattern: None, count: COUNT_DEFAULT, kind: None };
    let mut omits_values = false;

    let mut options = words[1..].iter();
    while let Some(word) = options.next() {
        if arguments.name == "hscan" && word.eq_ignore_ascii_case(b"novalues") {
            omits_values = true;
            continue;
        }

        let Some(operand) = options.next() else { return syntax() };
        match &word.to_ascii_lowercase()[..] {
            b"match" => {
                let pattern = pattern(operand).or_else(|error| arguments.unsupported(error))?;
                scan.pattern = Some(pattern).filter(|pattern| pattern != "*");
            }
            b"count" => match number(operand)? {
                ..1 => return syntax(),
                count => scan.count = u32::try_from(count).unwrap_or(u32::MAX),
            },
            b"type" if arguments.name == "scan" => {
                scan.kind = Some(operand.to_ascii_lowercase().into())
            }
            _ => return syntax(),
        }
    }
    Ok(ScanOptions { scan, omits_values })
}

fn pattern(word: &Bytes) -> Result<Bytes, Reply> {
    const BYTES_MAX: usize = 1024;
    match word.len() {
        ..=BYTES_MAX => Ok(word.clone()),
        _ => Err(Reply::error(format_args!("pattern is too long: the limit is {BYTES_MAX} bytes"))),
    }
}

pub(super) fn keys(arguments: &Arguments<'_>) -> Parsed {
    pattern(&arguments.words[1]).map(|pattern| Call::Keyspace(KeyspaceCall::List(pattern)))
}

/// `FLUSHDB` or `FLUSHALL`.
pub(super) fn flush(arguments: &Arguments<'_>) -> Parsed {
    flush_mode(&arguments.words[1..])?;
    Ok(Call::Keyspace(KeyspaceCall::Flush { is_all: arguments.name == "flushall" }))
}

/// Accepts `SYNC` and `ASYNC`. In both modes, the reply waits for the flush.
pub(super) fn flush_mode(words: &[Bytes]) -> Result<(), Reply> {
    match words {
        [] => Ok(()),
        [mode] if matches!(&mode.to_ascii_lowercase()[..], b"sync" | b"async") => Ok(()),
        _ => syntax(),
    }
}

/// `RENAME` or `RENAMENX`.
pub(super) fn rename(arguments: &Arguments<'_>) -> Parsed {
    copy_or_rename(arguments, true, arguments.name == "rename")
}

fn copy_or_rename(arguments: &Arguments<'_>, is_rename: bool, replaces: bool) -> Parsed {
    let [from, to] = [1, 2].map(|position| arguments.stored(&arguments.words[position]));
    Ok(Call::CopyOrRename(CopyOrRename { from, to, is_rename, replaces }))
}

/// `COPY source destination [DB database] [REPLACE]`
pub(super) fn copy(arguments: &Arguments<'_>) -> Parsed {
    let mut options = arguments.words[3..].iter();
    let mut replaces = false;
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"replace" => replaces = true,
            b"db" => {
                let Some(target) = options.next() else { return syntax() };
                if database(target)? != arguments.origin.database {
                    return arguments.unsupported(Reply::unsupported("COPY to another database"));
                }
            }
            _ => return syntax(),
        }
    }
    if arguments.words[1] == arguments.words[2] {
        return Err(Reply::error("source and destination objects are the same"));
    }
    copy_or_rename(arguments, false, replaces)
}
