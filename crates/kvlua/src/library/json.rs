//! The `cjson` library, with the behavior of Lua CJSON 2.1. Its settings last for one run.

mod decode;
mod encode;

use mlua::{Function, Lua, Result, Value};

use super::{Library, setting};
use crate::value::{Arguments, LUA_DIGITS};

/// The default depth limit, as in Lua CJSON. A script cannot raise it, because each level holds two
/// of mlua's references.
const DEPTH_MAX: usize = 1000;

#[derive(Clone, Copy)]
struct Settings {
    encode_depth_max: usize,
    decode_depth_max: usize,
    digits: usize,
    encodes_invalid_numbers: bool,
    decodes_invalid_numbers: bool,
    /// Has no effect.
    keeps_buffer: bool,
    /// Whether an excessively sparse array becomes an object instead of an error.
    converts_sparse: bool,
    sparse_ratio: usize,
    sparse_length_safe: usize,
}

type Field<T> = fn(&mut Settings) -> &mut T;

const NUMBERS: [(&str, usize, Field<usize>); 3] = [
    ("encode_max_depth", DEPTH_MAX, |settings| &mut settings.encode_depth_max),
    ("decode_max_depth", DEPTH_MAX, |settings| &mut settings.decode_depth_max),
    ("encode_number_precision", LUA_DIGITS, |settings| &mut settings.digits),
];
const SWITCHES: [(&str, Field<bool>); 3] = [
    ("encode_invalid_numbers", |settings| &mut settings.encodes_invalid_numbers),
    ("decode_invalid_numbers", |settings| &mut settings.decodes_invalid_numbers),
    ("encode_keep_buffer", |settings| &mut settings.keeps_buffer),
];

pub(super) fn register(json: &Library<'_>) -> Result<()> {
    json.constant("null", Value::NULL)?;
    json.constant("_NAME", "cjson")?;
    json.constant("_VERSION", "2.1.0")?;

    let next: Function = json.lua.globals().raw_get("next")?;
    json.function("encode", move |lua, value: Value| {
        let settings = *setting(lua);
        encode::encode(lua, value, settings, &next)
    })?;
    json.function("decode", |lua, text: Value| {
        let settings = *setting(lua);
        decode::decode(lua, &Arguments(lua, "decode").string(1, text)?.as_bytes(), settings)
    })?;

    for (name, value_max, field) in NUMBERS {
        json.function(name, move |lua, value: Value| {
            let arguments = Arguments(lua, name);
            match arguments.integer(1, value)? {
                Some(value @ 1..) => *field(&mut setting(lua)) = value_max.min(value as usize),
                Some(_) => return Err(arguments.invalid(1, "expected a positive integer")),
                None => {}
            }
            Ok(*field(&mut setting(lua)))
        })?;
    }

    for (name, field) in SWITCHES {
        json.function(name, move |lua, value: Value| switch(Arguments(lua, name), &value, field))?;
    }

    json.function("encode_sparse_array", |lua, (converts, ratio, safe): (Value, Value, Value)| {
        let arguments = Arguments(lua, "encode_sparse_array");
        let converts = switch(arguments, &converts, |settings| &mut settings.converts_sparse)?;
        let ratio = arguments.integer(2, ratio)?;
        let safe = arguments.integer(3, safe)?;

        let mut settings = setting::<Settings>(lua);
        let or = |new: Option<i64>, old| new.map_or(old, |new| new.max(0) as usize);
        settings.sparse_ratio = or(ratio, settings.sparse_ratio);
        settings.sparse_length_safe = or(safe, settings.sparse_length_safe);
        Ok((converts, settings.sparse_ratio, settings.sparse_length_safe))
    })
}

pub(super) fn reset(lua: &Lua) {
    lua.set_app_data(Settings {
        encode_depth_max: DEPTH_MAX,
        decode_depth_max: DEPTH_MAX,
        digits: LUA_DIGITS,
        encodes_invalid_numbers: false,
        decodes_invalid_numbers: true,
        keeps_buffer: true,
        converts_sparse: false,
        sparse_ratio: 2,
        sparse_length_safe: 10,
    });
}

/// Changes a setting unless `value` is nil, and returns the setting.
fn switch(arguments: Arguments<'_>, value: &Value, field: Field<bool>) -> Result<bool> {
    let mut settings = setting(arguments.0);
    let field = field(&mut settings);
    match value {
        Value::Nil => {}
        Value::Boolean(flag) => *field = *flag,
        Value::String(word) if *word == "on" || *word == "off" => *field = *word == "on",
        _ => return Err(arguments.invalid(1, "invalid option")),
    }
    Ok(*field)
}
