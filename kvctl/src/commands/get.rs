//! `kvctl get`: writes a key's raw value to stdout.

use std::ffi::OsString;
use std::io::IsTerminal;

use kvapi::{Consistency, GetAnswer, GetOptions, ReadCondition, Value, paths};
use serde::Serialize;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{key_of, parse_version};
use crate::output::{self, Format};

/// Arguments of `get`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key.
    key: OsString,
    /// Decode KEY as unpadded base64url.
    #[arg(long)]
    key_base64: bool,
    /// Read consistency: linearizable (the latest value) or stale (from any replica, possibly
    /// outdated).
    #[arg(long, default_value = "linearizable", value_parser = parse_consistency)]
    consistency: Consistency,
    /// Print nothing if the key still has this version; * matches any existing version.
    #[arg(long, value_name = "VERSION", value_parser = parse_if_none_match)]
    if_none_match: Option<ReadCondition>,
    /// Read even if the cluster is being filled or is retired; needs an admin token.
    #[arg(long)]
    bypass_closure: bool,
}

/// JSON output of `get`. The value is always given as base64url, and also as text if it is UTF-8.
#[derive(Debug, Serialize)]
struct Document<'a> {
    key_b64: String,
    version: u64,
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    value_b64: String,
    partition: Option<u32>,
    served_by: Option<&'a str>,
    consistency: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    staleness_ms: Option<u128>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let key = key_of(args.key, args.key_base64)?;
    let condition = args.if_none_match.unwrap_or_default();
    let options = GetOptions { consistency: args.consistency, condition };
    let response = globals.reader(args.bypass_closure).get(&key, options).await?;
    match response {
        GetAnswer::Found(value) => match globals.output {
            Format::Table if std::io::stdout().is_terminal() => {
                let (text, is_escaped) = for_terminal(&value.bytes);
                output::text(&text)?;
                if is_escaped {
                    output::note(
                        "Control characters and binary data are escaped. A pipe or a file gets the exact bytes.",
                    );
                }
                Ok(())
            }
            Format::Table => output::raw(&value.bytes),
            Format::Json => output::json(&document(&key, &value)),
        },
        GetAnswer::Absent(_) => Err(Failure::new(Exit::NotFound, "key not found")),
        GetAnswer::NotModified(_) => {
            output::note("not modified");
            Ok(())
        }
    }
}

/// Returns a value as lines that cannot control a terminal, and whether that needed escapes.
fn for_terminal(value: &[u8]) -> (String, bool) {
    let value = value.strip_suffix(b"\n").unwrap_or(value);
    let is_plain = |line: &str| {
        line.strip_suffix('\r').unwrap_or(line).chars().all(|it| it == '\t' || !it.is_control())
    };
    match std::str::from_utf8(value).ok().filter(|text| text.split('\n').all(is_plain)) {
        Some(text) => (format!("{text}\n"), false),
        None => (
            value.split(|it| *it == b'\n').map(|line| output::printable(line) + "\n").collect(),
            true,
        ),
    }
}

fn document<'a>(key: &[u8], value: &'a Value) -> Document<'a> {
    Document {
        key_b64: paths::encode_key64(key),
        version: value.version,
        content_type: &value.content_type,
        expires_at_ms: value.expires_at_ms,
        value: std::str::from_utf8(&value.bytes).ok(),
        value_b64: paths::encode_key64(&value.bytes),
        partition: value.meta.partition.map(placement::PartitionId::get),
        served_by: value.meta.served_by.as_deref(),
        consistency: value.meta.consistency.as_str(),
        staleness_ms: value.meta.staleness.map(|age| age.as_millis()),
    }
}

/// Parses a consistency level by name.
pub fn parse_consistency(text: &str) -> Result<Consistency, String> {
    Consistency::parse(text).ok_or_else(|| "expected linearizable or stale".to_owned())
}

fn parse_if_none_match(text: &str) -> Result<ReadCondition, String> {
    match (text, parse_version(text)) {
        ("*", _) => Ok(ReadCondition::NotExists),
        (_, Some(version)) => Ok(ReadCondition::NotVersion(version)),
        (_, None) => Err("expected a version number or *".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_whole_lines_without_control_characters() {
        for (value, shown, is_escaped) in [
            (&b""[..], "\n", false),
            (b"a\\b\tc\r\nd\n", "a\\b\tc\r\nd\n", false),
            (b"\x1b[2J\n\xff", "\\u{1b}[2J\n\\xff\n", true),
            (b"a\rb\xc2\x9b", "a\\rb\\u{9b}\n", true),
        ] {
            assert_eq!(for_terminal(value), (shown.to_owned(), is_escaped));
        }
    }
}
