//! Reads the records of a JSON file: objects with a key and a value, or one object of keys and
//! values.

use kvinput::json::{self, Envelope, Item, Items};
use kvinput::text::Text;
use kvinput::{Error, quoted};
use serde_json::value::RawValue;

use super::losses::Loss;
use super::record::{Record, Role, normalize, unknown};
use super::sink::Sink;
use super::{Args, Encoding};

/// The output of `etcdctl get -w json`.
const ETCD: Envelope = Envelope { list: "kvs", others: &["header", "count", "more"] };
/// The fields of `consul kv export`, in output order.
const CONSUL_FIELDS: [&str; 3] = ["key", "flags", "value"];
const CONSUL_STARTS: [&[u8]; 2] = [b"[\n\t{\n\t\t\"key\": ", b"[\r\n\t{\r\n\t\t\"key\": "];

/// A reader of the records in a JSON file.
pub struct Json {
    items: Items,
    is_array: bool,
    /// Whether the file is indented like the output of `consul kv export`.
    has_tabs: bool,
    /// Number of records read so far.
    count: u64,
    /// The line number of a key-value object.
    entries_line: u64,
    /// The remaining entries of that object.
    entries: std::vec::IntoIter<(String, String)>,
}

impl Json {
    pub fn new(text: Text, args: &Args) -> Result<Self, Error> {
        let head = text.head().trim_ascii_start();
        let is_array = head.starts_with(b"[");
        let has_tabs = CONSUL_STARTS.iter().any(|start| head.starts_with(start));
        let mut items = Items::new(text, ETCD);
        items.skip_to(args.from_line)?;
        Ok(Self {
            items,
            is_array,
            has_tabs,
            count: 0,
            entries_line: 0,
            entries: Default::default(),
        })
    }

    /// Returns the next record at or after `--from-line`, with its line number.
    pub fn read(&mut self, args: &Args, sink: &mut Sink) -> Result<Option<(u64, Record)>, Error> {
        loop {
            if let Some((key, value)) = self.entries.next() {
                return Ok(Some((self.entries_line, Record::of(key, value))));
            }

            let Some(item) = self.items.read()? else { return Ok(None) };
            match item.field {
                Some("more") if item.text == "true" => {
                    let reason = "etcd has more keys than this export: export without --limit";
                    note_partial(item.line, reason, args, sink)?;
                }
                Some("count") if self.count == 0 && item.text.trim() != "0" => {
                    let reason =
                        "the export counts keys, but has none: export without --count-only";
                    note_partial(item.line, reason, args, sink)?;
                }
                Some(_) => {}
                None => {
                    self.count += 1;
                    let may_be_map = self.count == 1 && !self.is_array && args.from_line == 1;
                    if may_be_map && self.take_map(&item, args, sink)? {
                        continue;
                    }
                    if item.line >= args.from_line {
                        return Ok(Some((item.line, self.record(&item, args, sink)?)));
                    }
                }
            }
        }
    }

    /// Treats `item` as a map of keys to values if it is the whole file and has no record fields.
    /// Returns whether it did.
    fn take_map(&mut self, item: &Item, args: &Args, sink: &mut Sink) -> Result<bool, Error> {
        let entries = item.entries()?;
        let is_record_field = |(name, value): &(String, &RawValue)| {
            let text = json::compact(value.get().get(..64).unwrap_or(value.get()));
            Role::of(name, args).is_some_and(Role::is_essential)
                || normalize(name) == "op"
                || text.starts_with("[{")
        };
        let is_renamed = args.key_column.is_some() || args.value_column.is_some();
        if is_renamed || entries.iter().any(is_record_field) || self.items.read()?.is_some() {
            // An item that was read ahead can be dropped: `item` then has no key, so the import
            // fails.
            return Ok(false);
        }
        let mut pairs = Vec::with_capacity(entries.len());
        for (key, value) in entries {
            if value.get().starts_with('{') {
                sink.warn("nested objects are stored as JSON text, not as further keys");
            }
            let text = text_of(value).map_err(|reason| Error::at(item.line, reason))?;
            let null =
                || Error::at(item.line, format!("the value of {} is null", quoted(key.as_bytes())));
            let text = text.ok_or_else(null)?;
            pairs.push((key, text));
        }
        self.entries_line = item.line;
        self.entries = pairs.into_iter();
        Ok(true)
    }

    fn record(&self, item: &Item, args: &Args, sink: &mut Sink) -> Result<Record, Error> {
        let invalid = |reason| Error::at(item.line, reason);
        let fields = item.fields()?;
        let mut record = Record::default();

        for (name, value) in &fields {
            let role = Role::of(name, args).ok_or_else(|| invalid(unknown(name)))?;
            if role == Role::Key && value.get().starts_with(['{', '[']) {
                return Err(invalid("expected text in `key`".to_owned()));
            }
            let text = text_of(value).map_err(invalid)?;
            record.set(role, name, text.map(String::into_bytes)).map_err(invalid)?;
        }

        if !record.has(Role::Flags) || record.is_foreign() {
            return Ok(record);
        }

        let is_consul = match args.values {
            Some(encoding) => encoding == Encoding::Base64,
            None => self.is_consul(fields, &record, args).map_err(invalid)?,
        };
        if is_consul {
            record.set(Role::Consul, "", None).map_err(invalid)?;
        } else {
            record.remove(Role::Flags);
            sink.warn("ignored the field \"flags\"");
        }
        Ok(record)
    }

    /// Returns whether a record with `flags` is from Consul, whose values are base64. Other files
    /// have that field too.
    fn is_consul(
        &self,
        mut fields: Vec<(String, &RawValue)>,
        record: &Record,
        args: &Args,
    ) -> Result<bool, String> {
        fields.retain(|(name, _)| Role::of(name, args) != Some(Role::Ignored));
        let is_value = |name: &str| Role::of(name, args) == Some(Role::Value);
        let value = fields.iter().find(|it| is_value(&it.0)).map_or("null", |it| it.1.get());
        let has_shape = self.is_array
            && fields.iter().map(|(name, _)| name.as_str()).eq(CONSUL_FIELDS)
            && fields[1].1.get().parse::<u64>().is_ok();
        let is_text = |bytes: &[u8]| {
            std::str::from_utf8(bytes)
                .is_ok_and(|it| it.chars().all(|it| !it.is_control() || it.is_whitespace()))
        };
        match record.padded_base64().filter(|_| value.starts_with('"')) {
            None if value == "null" => Ok(has_shape),
            Some(_) if has_shape && self.has_tabs => Ok(true),
            // A tool such as jq has reformatted the export.
            Some(bytes) if has_shape && is_text(&bytes) => Ok(true),
            Some(bytes) if !bytes.is_empty() => {
                Err("the record has a field `flags`, so its value may be base64 from \
                Consul, or text: pass --value-encoding base64 or --value-encoding text"
                    .to_owned())
            }
            Some(_) | None => Ok(false),
        }
    }
}

/// Rejects an export that lacks keys, or warns if that is allowed.
fn note_partial(line: u64, reason: &str, args: &Args, sink: &mut Sink) -> Result<(), Error> {
    if !Loss::Partial.is_allowed(args) {
        return Err(Error::at(line, format!("{reason}, or pass {}", Loss::Partial.flag())));
    }
    sink.warn(reason);
    Ok(())
}

/// Returns the contents of a string, the JSON text of any other value, or `None` for null.
fn text_of(value: &RawValue) -> Result<Option<String>, String> {
    match value.get() {
        "null" => Ok(None),
        text if text.starts_with('"') => serde_json::from_str(text)
            .map_err(|error| format!("invalid JSON: {}", json::reason(&error))),
        text => Ok(Some(json::compact(text))),
    }
}
