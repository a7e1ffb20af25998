//! Reads the records of a CSV file.

use std::io;

use kvinput::table::{Layout, Row, Rows, SkippedComments, is_total};
use kvinput::text::Text;
use kvinput::value::{is_grouped, is_rounded};
use kvinput::{Error, quoted};

use super::Args;
use super::record::{Record, Role, normalize, unknown};
use super::sink::Sink;
use crate::output::count;

/// A column with one of these words in its name may change what a row means, so it is not ignored.
const SIGNIFICANT_WORDS: [&str; 6] = ["ttl", "expir", "b64", "base64", "encod", "ifmatch"];

/// The rows of a CSV file and the roles of its columns.
pub struct Table {
    rows: Rows,
    columns: Vec<(Role, String)>,
    separator: u8,
    is_first_row: bool,
}

impl Table {
    /// Returns the layout from `--columns` or from the header, or `None` if there is neither.
    pub fn layout(text: &Text, args: &Args) -> Option<Layout> {
        if args.columns.is_empty() {
            return Layout::find(text, |names| has_key_and_value(names, args));
        }
        let names: Vec<&str> = args.columns.iter().map(String::as_str).collect();
        Some(Layout::without_header(text, &names))
    }

    pub fn new(
        text: Text,
        mut layout: Layout,
        args: &Args,
        sink: &mut Sink,
    ) -> Result<Self, Error> {
        if !has_key_and_value(&layout.columns, args) {
            return Err(io::Error::other("--columns must name the columns key and value").into());
        }
        if !args.columns.is_empty() && Layout::separators(&text, args.columns.len()).len() > 1 {
            let reason = "more than one separator fits the columns: add a header line, such as key;value, \
                          instead of --columns";
            return Err(io::Error::other(reason).into());
        }

        let columns = layout.columns.iter().map(|name| Ok((role(name, args, sink)?, name.clone())));
        let columns: Vec<_> = columns.collect::<Result<_, String>>().map_err(io::Error::other)?;

        if let Some(name) = &args.ttl_column
            && columns.iter().all(|(role, _)| *role != Role::Ttl)
        {
            let reason = format!("there is no column {}", quoted(name.as_bytes()));
            return Err(io::Error::other(reason).into());
        }

        let last_essential = columns.iter().rposition(|(role, _)| role.is_essential());
        layout.required_columns = last_essential.map_or(0, |index| index + 1);
        layout.skips_comments = true;
        let separator = layout.separator;
        Ok(Self { rows: Rows::new(text, layout), columns, separator, is_first_row: true })
    }

    /// Returns the next record at or after `--from-line`, with its line number.
    pub fn read(&mut self, args: &Args, sink: &mut Sink) -> Result<Option<(u64, Record)>, Error> {
        while let Some(Row { line, fields }) = self.rows.read()? {
            let is_named = |(field, (_, name)): (&Vec<u8>, &(Role, String))| {
                normalize(&String::from_utf8_lossy(field)) == normalize(name)
            };
            let may_be_header = std::mem::take(&mut self.is_first_row) && !args.columns.is_empty();
            if may_be_header && fields.iter().zip(&self.columns).any(is_named) {
                let reason = "this looks like a header: use --key-column and --value-column instead of --columns, \
                              or skip it with --from-line";
                if line >= args.from_line {
                    return Err(Error::at(line, reason));
                }
            }

            if line < args.from_line {
                continue;
            }

            if is_total(&fields[0]) {
                sink.warn("the row `Total` is taken as a key: is it a spreadsheet's row of sums?");
            } else if fields[0].starts_with(b"#") {
                sink.warn("rows that start with # are taken as keys: are they comments?");
            }

            let mut record = Record::default();
            for ((role, name), field) in self.columns.iter().zip(fields) {
                check_cell(*role, &field, self.separator)
                    .map_err(|reason| Error::at(line, reason))?;
                record.set(*role, name, Some(field)).map_err(|reason| Error::at(line, reason))?;
            }
            return Ok(Some((line, record)));
        }

        if let Some(line) = self.rows.dated_title() {
            sink.warn(format!("skipped line {line} as a title with a date: if it is data, move it below the header"));
        }
        if let Some(SkippedComments { count: rows, first_line }) = self.rows.skipped_comments() {
            sink.warn(format!(
                "skipped {}, the first on line {first_line}: to import such a row, put its first field in double quotes",
                count(rows, "comment or separator row")
            ));
        }
        Ok(None)
    }
}

fn has_key_and_value(names: &[String], args: &Args) -> bool {
    let has = |roles: [Role; 2]| {
        names.iter().filter_map(|it| Role::of(it, args)).any(|it| roles.contains(&it))
    };
    has([Role::Key, Role::KeyBase64]) && has([Role::Value, Role::ValueBase64])
}

/// Returns the role of a column. Spreadsheets often have columns for notes, so most unknown columns
/// only cause a warning.
fn role(name: &str, args: &Args, sink: &mut Sink) -> Result<Role, String> {
    match Role::of(name, args).filter(|role| !role.is_foreign()) {
        Some(role) => Ok(role),
        None if name == "op"
            || SIGNIFICANT_WORDS.iter().any(|word| normalize(name).contains(word)) =>
        {
            Err(unknown(name))
        }
        None => {
            sink.warn(format!("ignored the column {}", quoted(name.as_bytes())));
            Ok(Role::Ignored)
        }
    }
}

fn check_cell(role: Role, field: &[u8], separator: u8) -> Result<(), String> {
    let text = || String::from_utf8_lossy(field);
    Err(match role {
        Role::Key if field.contains(&0) => {
            "the key contains a zero byte: is a part of the file UTF-16? Use key_b64 for binary keys".to_owned()
        }
        Role::Ttl if separator != b',' && is_grouped(text().trim(), &['.']) => {
            "the point in the ttl is ambiguous: write it without a thousands separator".to_owned()
        }
        Role::ExpiresAt if is_rounded(&text()) => format!(
            "the expiry {} may have been rounded by a spreadsheet: format the column as a number, and save the file again",
            quoted(field)
        ),
        _ => return Ok(()),
    })
}
