//! `cjson.encode`. Strings are bytes: they need not be UTF-8.

use mlua::{Error, Function, Lua, LuaString, Result, Table, Value};

use super::Settings;
use crate::budget::{Limit, Meter, REPLY_BYTES_MAX};
use crate::value::{as_number, format_number, type_name};

/// Encodes a value iteratively, so that deep nesting cannot overflow the thread's stack. `next` is
/// Lua's `next` function.
pub(super) fn encode(
    lua: &Lua,
    value: Value,
    settings: Settings,
    next: &Function,
) -> Result<LuaString> {
    let meter = Meter::new(lua);
    let mut encoder = Encoder { meter, settings, output: Vec::new(), stack: Vec::new() };

    encoder.value(value)?;
    while let Some(open) = encoder.stack.pop() {
        encoder.advance(open, next)?;
    }
    lua.create_string(encoder.output)
}

/// A table whose end has not been written yet.
enum Open {
    Array {
        table: Table,
        written: usize,
        length: usize,
    },
    /// `previous` is nil before the first key.
    Object {
        table: Table,
        previous: Value,
    },
}

struct Encoder<'a> {
    meter: Meter<'a>,
    settings: Settings,
    output: Vec<u8>,
    stack: Vec<Open>,
}

impl Encoder<'_> {
    /// Writes a scalar, or opens a table.
    fn value(&mut self, value: Value) -> Result<()> {
        self.meter.value()?;
        let Value::Table(table) = value else { return self.scalar(&value) };
        if self.stack.len() == self.settings.encode_depth_max {
            let text = format!("Cannot serialise, excessive nesting ({})", self.stack.len() + 1);
            return Err(Error::runtime(text));
        }
        let (open, bracket) = match self.array_length(&table)? {
            0 => (Open::Object { table, previous: Value::Nil }, b"{"),
            length => (Open::Array { table, written: 0, length }, b"["),
        };
        self.stack.push(open);
        self.put(bracket)
    }

    /// Writes the end of a table, or returns the table to the stack and starts its next entry.
    fn advance(&mut self, open: Open, next: &Function) -> Result<()> {
        let (open, value) = match open {
            Open::Array { written, length, .. } if written == length => return self.put(b"]"),
            Open::Array { table, written, length } => {
                if written > 0 {
                    self.put(b",")?;
                }
                let value = table.raw_get(written + 1)?;
                (Open::Array { table, written: written + 1, length }, value)
            }
            Open::Object { table, previous } => {
                let (key, value): (Value, Value) = next.call((&table, &previous))?;
                if key.is_nil() {
                    return self.put(b"}");
                }
                if !previous.is_nil() {
                    self.put(b",")?;
                }
                self.key(&key)?;
                (Open::Object { table, previous: key }, value)
            }
        };
        self.stack.push(open);
        self.value(value)
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        if let Some(number) = as_number(key) {
            self.put(b"\"")?;
            self.number(number)?;
            self.put(b"\"")?;
        } else if let Value::String(text) = key {
            self.string(&text.as_bytes())?;
        } else {
            return Err(unsupported(type_name(key), "table key must be a number or string"));
        }
        self.put(b":")
    }

    /// Returns the highest index, or 0 if the table is encoded as an object.
    fn array_length(&mut self, table: &Table) -> Result<usize> {
        let mut length = 0;
        let mut count = 0_usize;
        for pair in table.pairs::<Value, Value>() {
            self.meter.value()?;
            let Value::Integer(index @ 1..) = pair?.0 else { return Ok(0) };
            length = length.max(index as usize);
            count += 1;
        }

        let Settings { sparse_ratio, sparse_length_safe, converts_sparse, .. } = self.settings;
        if sparse_ratio == 0 || length <= count.saturating_mul(sparse_ratio).max(sparse_length_safe)
        {
            return Ok(length);
        }
        if converts_sparse { Ok(0) } else { Err(unsupported("table", "excessively sparse array")) }
    }

    fn scalar(&mut self, value: &Value) -> Result<()> {
        match value {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Integer(number) => self.number(*number as f64),
            Value::Number(number) => self.number(*number),
            Value::Boolean(flag) => self.put(if *flag { b"true" } else { b"false" }),
            _ if value.is_nil() || value.is_null() => self.put(b"null"),
            _ => Err(unsupported(type_name(value), "type not supported")),
        }
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() && !self.settings.encodes_invalid_numbers {
            return Err(unsupported("number", "must not be NaN or Inf"));
        }
        self.put(format_number(number, self.settings.digits).as_bytes())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.meter.steps(text.len())?;
        self.put(b"\"")?;
        for byte in text {
            match byte {
                b'"' | b'\\' | b'/' => self.put(&[b'\\', *byte]),
                0x08 => self.put(b"\\b"),
                0x0C => self.put(b"\\f"),
                b'\n' => self.put(b"\\n"),
                b'\r' => self.put(b"\\r"),
                b'\t' => self.put(b"\\t"),
                ..0x20 | 0x7F => self.put(format!("\\u{byte:04x}").as_bytes()),
                _ => self.put(&[*byte]),
            }?;
        }
        self.put(b"\"")
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        if self.output.len() + bytes.len() > REPLY_BYTES_MAX {
            return Err(Limit::ReplySize.exceeded(self.meter.lua));
        }
        self.output.extend_from_slice(bytes);
        Ok(())
    }
}

fn unsupported(kind: &str, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {reason}"))
}
