//! The `redis` library.

use bytes::Bytes;
use kvredis::script::{Host, ScriptId};
use kvredis::{Protocol, REDIS_VERSION, Reply};
use mlua::{Error, Lua, Result, Table, Value};

use super::{Library, setting};
use crate::budget::{self, Limit};
use crate::convert;
use crate::failure::CommandError;
use crate::value::{EXACT_DIGITS, as_number, format_number};

const CONSTANTS: [(&str, u8); 9] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
];

pub(super) fn register(redis: &Library<'_>) -> Result<()> {
    for (name, value) in CONSTANTS {
        redis.constant(name, value)?;
    }
    let parts = REDIS_VERSION.split('.').filter_map(|part| part.parse::<u32>().ok());
    redis.constant("REDIS_VERSION_NUM", parts.fold(0, |number, part| number << 8 | part))?;
    redis.constant("REDIS_VERSION", REDIS_VERSION)?;

    redis.function("error_reply", |lua, text: Value| match text {
        Value::String(text) => lua.create_table_from([("err", with_code(lua, &text.as_bytes())?)]),
        _ => wrong_arguments(lua),
    })?;
    redis.function("status_reply", |lua, text: Value| match text {
        Value::String(text) => lua.create_table_from([("ok", text)]),
        _ => wrong_arguments(lua),
    })?;

    redis.function("sha1hex", |lua, (values, count): (Table, usize)| {
        if count != 1 {
            return Err(raise("wrong number of arguments"));
        }
        let text = lua.coerce_string(values.raw_get(1)?)?.map(|text| text.as_bytes());
        let text = text.as_deref().unwrap_or_default();
        budget::charge(lua, text.len() as u64 / 16)?;
        Ok(ScriptId::of(text).to_string())
    })?;

    redis.function("log", |lua, (values, count): (Table, usize)| {
        match lua.coerce_number(values.raw_get(1)?)? {
            _ if count < 2 => Err(raise("redis.log() requires two arguments or more.")),
            None => Err(raise("First argument must be a number (log level).")),
            Some(0.0..4.0) => Ok(()),
            Some(_) => Err(raise("Invalid debug level.")),
        }
    })?;

    redis.function("setresp", |lua, version: Value| {
        *setting(lua) = match lua.coerce_number(version.clone())? {
            Some(2.0) => Protocol::Resp2,
            Some(3.0) => Protocol::Resp3,
            _ if version.is_nil() => return Err(raise("redis.setresp() requires one argument.")),
            _ => return Err(raise("RESP version must be 2 or 3.")),
        };
        Ok(())
    })?;

    redis.function("set_repl", |lua, flags: Value| match lua.coerce_number(flags)? {
        Some(0.0..4.0) => Ok(()),
        Some(_) => Err(raise(
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
        None => Err(raise("redis.set_repl() requires one argument.")),
    })?;

    redis.function("replicate_commands", |_, ()| Ok(true))?;
    redis.function("breakpoint", |_, ()| Ok(false))?;
    redis.function("debug", |_, ()| Ok(()))
}

pub(super) fn reset(lua: &Lua) {
    lua.set_app_data(Protocol::Resp2);
}

/// Returns the protocol that the script has selected with `redis.setresp`.
pub(crate) fn protocol(lua: &Lua) -> Protocol {
    *setting(lua)
}

/// Implements `redis.call` if `raises` is set, and `redis.pcall` otherwise. Stores the table of a
/// command's error in `last_error`.
pub(crate) fn call(
    lua: &Lua,
    host: &mut Host<'_>,
    last_error: &mut Option<Value>,
    (values, count, raises): (Table, usize, bool),
) -> Result<Value> {
    // A halted script must not execute another command.
    budget::charge(lua, count as u64)?;
    let words = words(lua, &values, count)?;
    let is_from_host = words.as_ref().is_some_and(|words| !words.is_empty());
    let reply = match words {
        None => Reply::error("Lua redis lib command arguments must be strings or integers"),
        Some(words) if words.is_empty() => {
            Reply::error("Please specify at least one argument for this redis lib call")
        }
        Some(words) => host(&words).map_err(|halt| budget::halt(lua, halt))?,
    };

    let reply = match reply {
        Reply::Error(text) if raises => {
            *last_error = None;
            return Err(Error::external(CommandError { text, is_from_host }));
        }
        reply => reply,
    };
    let value = convert::to_lua(lua, &reply, protocol(lua))?;
    if reply.is_error() {
        *last_error = is_from_host.then(|| value.clone());
    }
    Ok(value)
}

/// Converts Lua values to the words of a command. Returns `None` unless all values are strings or
/// numbers.
fn words(lua: &Lua, values: &Table, count: usize) -> Result<Option<Vec<Bytes>>> {
    let mut words = Vec::with_capacity(count);
    let mut bytes = 0;
    let bytes_max = budget::memory_bytes_max(lua);
    for index in 1..=count {
        let value: Value = values.raw_get(index)?;
        if let Value::String(text) = &value {
            // Lua stores a repeated string once, but each word is a copy.
            bytes += text.as_bytes().len();
            if bytes > bytes_max {
                return Err(Limit::Memory.exceeded(lua));
            }
            words.push(Bytes::copy_from_slice(&text.as_bytes()));
        } else if let Some(number) = as_number(&value) {
            words.push(format_number(number, EXACT_DIGITS).into());
        } else {
            return Ok(None);
        }
    }
    Ok(Some(words))
}

/// Builds the text of an error reply. A single word is treated as a message, and gets the code
/// `ERR`.
fn with_code(lua: &Lua, text: &[u8]) -> Result<mlua::LuaString> {
    let mut text = text.strip_prefix(b"-").unwrap_or(text);
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    let code: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
    lua.create_string([code, text].concat())
}

fn wrong_arguments(lua: &Lua) -> Result<Table> {
    lua.create_table_from([("err", "ERR wrong number or type of arguments")])
}

fn raise(message: &str) -> Error {
    Error::external(CommandError { text: format!("ERR {message}"), is_from_host: false })
}
