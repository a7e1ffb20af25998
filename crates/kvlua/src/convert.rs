//! Converts between replies and Lua values as Redis does.
//!
//! Tables are read without their metamethods, so no script code runs during a conversion.

use bytes::Bytes;
use kvredis::{Protocol, Reply};
use mlua::{IntoLua, Lua, LuaString, Result, Table, Value};

use crate::budget::{Limit, Meter, REPLY_BYTES_MAX, REPLY_DEPTH_MAX};
use crate::value::{EXACT_DIGITS, as_number, format_number};

/// The overhead that each value adds to the size of a reply, in addition to its text.
const VALUE_BYTES: usize = 16;
/// The additional overhead of a table, which needs its own allocation.
const TABLE_BYTES: usize = 112;

/// Converts the reply of a command for a script that has selected `protocol`.
pub(crate) fn to_lua(lua: &Lua, reply: &Reply, protocol: Protocol) -> Result<Value> {
    let is_resp3 = protocol == Protocol::Resp3;
    let convert = |reply| to_lua(lua, reply, protocol);

    match reply {
        Reply::Status(text) => tagged(lua, "ok", &**text),
        Reply::Error(text) => tagged(lua, "err", text.as_str()),
        Reply::Failure(failure) => tagged(lua, "err", failure.to_string()),
        Reply::Number(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Null | Reply::NullArray if is_resp3 => Ok(Value::Nil),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Boolean(flag) if is_resp3 => Ok(Value::Boolean(*flag)),
        Reply::Boolean(flag) => Ok(Value::Integer((*flag).into())),
        Reply::Double(text) if is_resp3 => tagged(lua, "double", text.parse().unwrap_or(f64::NAN)),
        Reply::BigNumber(text) if is_resp3 => tagged(lua, "big_number", text.as_str()),
        Reply::Text(text) if is_resp3 => {
            let fields = lua.create_table_from([("format", "txt"), ("string", text)])?;
            tagged(lua, "verbatim_string", fields)
        }
        Reply::Double(text) | Reply::BigNumber(text) | Reply::Text(text) => {
            text.as_str().into_lua(lua)
        }
        Reply::Set(members) if is_resp3 => {
            let set = lua.create_table()?;
            for member in members {
                set.raw_set(convert(member)?, true)?;
            }
            tagged(lua, "set", set)
        }
        Reply::Map(pairs) if is_resp3 => {
            let map = lua.create_table()?;
            for (key, value) in pairs {
                map.raw_set(convert(key)?, convert(value)?)?;
            }
            tagged(lua, "map", map)
        }
        Reply::Array(items) | Reply::Set(items) => array(lua, items.iter().map(convert)),
        Reply::Pairs(pairs) if is_resp3 => array(
            lua,
            pairs.iter().map(|(key, value)| array(lua, [key, value].into_iter().map(convert))),
        ),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            array(lua, pairs.iter().flat_map(|(key, value)| [key, value]).map(convert))
        }
    }
}

/// Creates an array of strings, such as `KEYS`.
pub(crate) fn strings(lua: &Lua, strings: &[Bytes]) -> Result<Value> {
    array(lua, strings.iter().map(|bytes| lua.create_string(bytes).map(Value::String)))
}

/// Converts the result of a script that has selected `protocol`. Halts the run if the result is too
/// large or deep.
pub(crate) fn to_reply(lua: &Lua, value: &Value, protocol: Protocol) -> Result<Reply> {
    ReplyBuilder { meter: Meter::new(lua), protocol, bytes: 0 }.reply(value, 0)
}

struct ReplyBuilder<'a> {
    meter: Meter<'a>,
    protocol: Protocol,
    bytes: usize,
}

impl ReplyBuilder<'_> {
    fn reply(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.meter.value()?;
        self.grow(VALUE_BYTES)?;
        Ok(match value {
            Value::String(text) => {
                self.grow(text.as_bytes().len())?;
                Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes()))
            }
            Value::Boolean(flag) if self.protocol == Protocol::Resp3 => Reply::Boolean(*flag),
            Value::Boolean(true) => Reply::Number(1),
            Value::Integer(number) => Reply::Number(*number),
            Value::Number(number) if number.abs() < i64::MAX as f64 => {
                Reply::Number(*number as i64)
            }
            // Matches Redis on x86-64, where the conversion overflows to this value.
            Value::Number(_) => Reply::Number(i64::MIN),
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => Reply::Null,
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        if depth > REPLY_DEPTH_MAX {
            return Err(Limit::ReplyDepth.exceeded(self.meter.lua));
        }
        self.grow(TABLE_BYTES)?;
        if let Some(reply) = self.tagged(table, depth)? {
            return Ok(reply);
        }
        let items = table.sequence_values().map(|item| self.reply(&item?, depth));
        items.collect::<Result<_>>().map(Reply::Array)
    }

    /// Converts a table that has a special field such as `err`. Returns `None` for any other table.
    fn tagged(&mut self, table: &Table, depth: usize) -> Result<Option<Reply>> {
        let reply = if let Value::String(text) = table.raw_get("err")? {
            Reply::Error(self.text(&text)?.trim_matches(['\r', '\n']).to_owned())
        } else if let Value::String(text) = table.raw_get("ok")? {
            Reply::Status(self.text(&text)?.into())
        } else if let Some(number) = as_number(&table.raw_get("double")?) {
            Reply::Double(format_number(number, EXACT_DIGITS))
        } else if let Value::String(text) = table.raw_get("big_number")? {
            Reply::BigNumber(self.text(&text)?.replace(['\r', '\n'], " "))
        } else if let Value::Table(fields) = table.raw_get("verbatim_string")?
            && let Value::String(_) = fields.raw_get("format")?
            && let Value::String(text) = fields.raw_get("string")?
        {
            Reply::Text(self.text(&text)?)
        } else if let Value::Table(map) = table.raw_get("map")? {
            let pairs = map.pairs().map(|pair| {
                let (key, value) = pair?;
                Ok((self.reply(&key, depth)?, self.reply(&value, depth)?))
            });
            Reply::Map(pairs.collect::<Result<_>>()?)
        } else if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.reply(&pair?.0, depth));
            Reply::Set(members.collect::<Result<_>>()?)
        } else {
            return Ok(None);
        };
        Ok(Some(reply))
    }

    fn text(&mut self, text: &LuaString) -> Result<String> {
        let bytes = text.as_bytes().len();
        self.grow(bytes)?;
        // Replacement characters are longer than the bytes that they replace.
        let text = text.to_string_lossy();
        self.grow(text.len().saturating_sub(bytes))?;
        Ok(text)
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > REPLY_BYTES_MAX {
            return Err(Limit::ReplySize.exceeded(self.meter.lua));
        }
        Ok(())
    }
}

fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// Builds an array one item at a time, because mlua can hold only about 8,000 values
/// simultaneously.
fn array(lua: &Lua, items: impl Iterator<Item = Result<Value>>) -> Result<Value> {
    let table = lua.create_table_with_capacity(items.size_hint().0, 0)?;
    let mut meter = Meter::new(lua);
    for (index, item) in items.enumerate() {
        meter.value()?;
        table.raw_seti(index + 1, item?)?;
    }
    Ok(Value::Table(table))
}
