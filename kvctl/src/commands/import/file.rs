//! Recognises the format of a file, and reads its records.

use std::cell::Cell;

use kvapi::Ttl;
use kvinput::Error;
use kvinput::json::{self, Envelope, Item, Items};
use kvinput::table::{Layout, Row, Rows, is_total};
use kvinput::text::{Counted, ReadBytes, Text};
use kvinput::value::is_grouped;

use super::Args;
use super::record::{Record, Role, plain, unknown};
use super::sink::Sink;
use crate::exit::Failure;
use crate::input::{open, unreadable};

/// The output of `etcdctl get -w json`.
const ETCD: Envelope = Envelope { list: "kvs", others: &["header", "count", "more"] };
/// A column with one of these words in its name may change what a row means, so it is not ignored.
const TELLING: [&str; 6] = ["ttl", "expir", "b64", "base64", "encod", "ifmatch"];

/// Reads the file that the arguments name.
pub fn read(args: &Args, sink: &mut Sink) -> Result<(), Failure> {
    let invalid_line = Cell::new(None);
    let failed = |error: Error| {
        if let Error::Invalid { line, .. } = error {
            invalid_line.set(Some(line));
        }
        unreadable(&args.file, error)
    };
    let read = read_records(args, sink, &failed);
    sink.tally.invalid_line = invalid_line.get();
    read
}

fn read_records(
    args: &Args,
    sink: &mut Sink,
    failed: &impl Fn(Error) -> Failure,
) -> Result<(), Failure> {
    let lease_ttl =
        args.lease_ttl.map(|it| Ttl::of(it).ok_or("--lease-ttl must be between 1ms and ten years"));
    let lease_ttl = lease_ttl.transpose().map_err(Failure::usage)?;
    let ((source, length), read) = (open(&args.file)?, ReadBytes::default());
    let text = Text::new(Counted(source, read.clone())).map_err(|error| failed(error.into()))?;
    let mut records = Records::new(text, args, sink).map_err(failed)?;
    let (mut is_encoded, mut is_foreign) = (None, None);
    while let Some((line, record)) = records.read(args, sink).map_err(failed)? {
        is_encoded = Some(is_encoded.unwrap_or(true) && record.looks_encoded());
        if *is_foreign.get_or_insert(record.is_foreign()) != record.is_foreign() {
            let reason = "only some records have the fields of an etcd or Consul export, whose values \
                          are base64: if all values are text, skip those fields with --ignore-fields";
            return Err(failed(Error::at(line, reason)));
        }
        let is_leased = record.is_set(Role::Lease) || record.is_set(Role::Session);
        sink.tally.leased += u64::from(is_leased && lease_ttl.is_none());
        sink.tally.flagged += u64::from(record.is_set(Role::Flags));
        let mut entry = record.into_entry().map_err(|reason| failed(Error::at(line, reason)))?;
        entry.ttl = entry.ttl.or(lease_ttl.filter(|_| is_leased));
        sink.progress = (read.get(), length.unwrap_or(0));
        sink.put(entry, line)?;
    }
    if is_encoded.is_none() && args.from_line > 1 {
        sink.tally.notes.insert(format!("there is no record from line {} on", args.from_line));
    }
    if is_encoded == Some(true) {
        let advice = "all keys look like base64 but are taken as text: to decode them, name the \
                      fields key_b64 and value_b64";
        sink.tally.notes.insert(advice.to_owned());
    }
    Ok(())
}

enum Records {
    Json(Items),
    /// With the role and name of each column, and the separator.
    Table(Box<Rows>, Vec<(Role, String)>, u8),
}

impl Records {
    fn new(text: Text, args: &Args, sink: &mut Sink) -> Result<Self, Error> {
        let other = |reason: &str| Err(std::io::Error::other(reason.to_owned()).into());
        let head = text.head().trim_ascii_start();
        let is_json = matches!(head.first(), None | Some(b'{' | b'[' | b'\x1e'));
        if [&b"REDIS0"[..], b"VALKEY0"].iter().any(|magic| head.starts_with(magic)) {
            return other(
                "it is a Redis dump (RDB). Start a Redis on it with `redis-server --dir DIRECTORY \
                 --dbfilename NAME`, \
                 then import from the running Redis with `kvctl import redis://127.0.0.1:6379`",
            );
        }
        if head.get(16..20) == Some(b"\xed\xda\x0c\xed") {
            return other(
                "it is an etcd snapshot. Restore it with `etcdutl snapshot restore`, then import \
                 the output of `etcdctl get --prefix '' -w json`",
            );
        }
        let has = |names: &[String], roles: [Role; 2]| {
            names.iter().filter_map(|name| Role::of(name)).any(|role| roles.contains(&role))
        };
        let is_header = |names: &[String]| {
            has(names, [Role::Key, Role::KeyBase64]) && has(names, [Role::Value, Role::ValueBase64])
        };
        if let Some(layout) = Layout::find(&text, is_header).filter(|_| !is_json) {
            let columns = layout
                .columns
                .iter()
                .map(|name| Ok((column_role(name, args, sink)?, name.clone())));
            let columns = columns.collect::<Result<_, String>>().map_err(std::io::Error::other)?;
            let separator = layout.separator;
            return Ok(Self::Table(Box::new(Rows::new(text, layout)), columns, separator));
        }
        if !is_json && args.from_line == 1 {
            let first = head.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
            return other(&format!(
                "expected JSON, or CSV with a header that has the columns key and value, but the \
                 first line is {}",
                kvinput::quoted(first)
            ));
        }
        let mut items = Items::new(text, ETCD);
        items.skip_to(args.from_line)?;
        Ok(Self::Json(items))
    }

    /// The next record from `--from-line` on, with its line.
    fn read(&mut self, args: &Args, sink: &mut Sink) -> Result<Option<(u64, Record)>, Error> {
        match self {
            Self::Json(items) => {
                while let Some(item) = items.read()? {
                    if item.field == Some("more") && item.text == "true" {
                        let advice = "etcd has more keys than this export: export without --limit";
                        sink.tally.notes.insert(advice.to_owned());
                    } else if item.field.is_none() && item.line >= args.from_line {
                        return Ok(Some((item.line, of_json(&item, args)?)));
                    }
                }
            }
            Self::Table(rows, columns, separator) => {
                while let Some(Row { line, fields }) = rows.read()? {
                    if line >= args.from_line {
                        if is_total(&fields[0]) {
                            let advice = "the row `Total` is taken as a key: is it a spreadsheet's row of sums?";
                            sink.tally.notes.insert(advice.to_owned());
                        }
                        let mut record = Record::default();
                        for ((role, name), field) in columns.iter().zip(fields) {
                            check_cell(*role, &field, *separator)
                                .map_err(|it| Error::at(line, it))?;
                            record
                                .set(*role, name, Some(field))
                                .map_err(|it| Error::at(line, it))?;
                        }
                        return Ok(Some((line, record)));
                    }
                }
            }
        }
        Ok(None)
    }
}

fn role(name: &str, args: &Args) -> Option<Role> {
    let is_ignored = args.ignore_fields.iter().any(|other| plain(other) == plain(name));
    if is_ignored { Some(Role::Ignored) } else { Role::of(name) }
}

/// Spreadsheets often have columns for notes, so an unknown column is only a warning.
fn column_role(name: &str, args: &Args, sink: &mut Sink) -> Result<Role, String> {
    match role(name, args).filter(|role| !role.is_foreign()) {
        Some(role) => Ok(role),
        None if name == "op" || TELLING.iter().any(|word| plain(name).contains(word)) => {
            Err(unknown(name))
        }
        None => {
            sink.tally
                .notes
                .insert(format!("ignored the column {}", kvinput::quoted(name.as_bytes())));
            Ok(Role::Ignored)
        }
    }
}

fn check_cell(role: Role, field: &[u8], separator: u8) -> Result<(), &'static str> {
    match role {
        Role::Key if field.contains(&0) => Err(
            "the key contains a zero byte: is a part of the file UTF-16? Use key_b64 for binary keys",
        ),
        Role::Ttl
            if separator != b',' && is_grouped(String::from_utf8_lossy(field).trim(), &['.']) =>
        {
            Err("the point in the ttl is ambiguous: write it without a thousands separator")
        }
        _ => Ok(()),
    }
}

fn of_json(item: &Item, args: &Args) -> Result<Record, Error> {
    let mut record = Record::default();
    for (name, value) in item.fields()? {
        let invalid = |reason| Error::at(item.line, reason);
        let role = role(&name, args).ok_or_else(|| invalid(unknown(&name)))?;
        let text = match value.get() {
            "null" => None,
            text if text.starts_with('"') => Some(
                serde_json::from_str::<String>(text)
                    .map_err(|error| invalid(format!("invalid JSON: {}", json::reason(&error))))?,
            ),
            text if role == Role::Key && text.starts_with(['{', '[']) => {
                return Err(invalid("expected text in `key`".to_owned()));
            }
            text => Some(json::compact(text)),
        };
        record.set(role, &name, text.map(String::into_bytes)).map_err(invalid)?;
    }
    Ok(record)
}
