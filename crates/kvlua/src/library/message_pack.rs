//! The `cmsgpack` library: MessagePack without the binary and extension types.

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use rmp::encode::ByteBuf;
use rmp::{Marker, decode, encode};

use super::Library;
use crate::budget::{Limit, Meter, REPLY_BYTES_MAX};
use crate::value::Arguments;

/// Deeper tables are packed as nil, as in Redis.
const PACK_DEPTH_MAX: usize = 16;
/// Bounded because each level uses stack space.
const UNPACK_DEPTH_MAX: usize = 256;

pub(super) fn register(library: &Library<'_>) -> Result<()> {
    library.function("pack", pack)?;
    library.function("unpack", |lua, data: Value| {
        let data = Arguments(lua, "unpack").string(1, data)?;
        let values = lua.create_table()?;
        let (count, _) = unpack_into(lua, &values, 0, &data.as_bytes(), i64::MAX)?;
        Ok((values, count))
    })?;
    library.function("unpack_one", |lua, (data, offset): (Value, Value)| {
        let arguments = Arguments(lua, "unpack_one");
        unpack_some(lua, &arguments.string(1, data)?, 1, arguments.integer(2, offset)?)
    })?;
    library.function("unpack_limit", |lua, (data, count, offset): (Value, Value, Value)| {
        let arguments = Arguments(lua, "unpack_limit");
        let data = arguments.string(1, data)?;
        let count = arguments.number(2, count)?;
        unpack_some(lua, &data, count as i64, arguments.integer(3, offset)?)
    })
}

fn pack(lua: &Lua, (values, count): (Table, usize)) -> Result<LuaString> {
    if count == 0 {
        return Err(Arguments(lua, "pack").invalid(0, "MessagePack pack needs input."));
    }
    let mut meter = Meter::new(lua);
    let mut output = ByteBuf::new();
    for index in 1..=count {
        pack_value(&mut meter, &mut output, &values.raw_get(index)?, 0)?;
    }
    lua.create_string(output.as_slice())
}

fn pack_value(
    meter: &mut Meter<'_>,
    output: &mut ByteBuf,
    value: &Value,
    depth: usize,
) -> Result<()> {
    meter.value()?;

    match value {
        Value::Table(table) if depth < PACK_DEPTH_MAX => {
            pack_table(meter, output, table, depth + 1)
        }
        Value::Boolean(flag) => encode::write_bool(output, *flag).map_err(Error::external),
        Value::Integer(number) => {
            encode::write_sint(output, *number).map(drop).map_err(Error::external)
        }
        Value::Number(number) if f64::from(*number as f32) == *number => {
            encode::write_f32(output, *number as f32).map_err(Error::external)
        }
        Value::Number(number) => encode::write_f64(output, *number).map_err(Error::external),
        Value::String(text) => {
            let text = text.as_bytes();
            encode::write_str_len(output, text.len() as u32).map_err(Error::external)?;
            output.as_mut_vec().extend_from_slice(&text);
            Ok(())
        }
        _ => encode::write_nil(output).map_err(Error::external),
    }?;

    if output.as_slice().len() > REPLY_BYTES_MAX {
        return Err(Limit::ReplySize.exceeded(meter.lua));
    }
    Ok(())
}

fn pack_table(
    meter: &mut Meter<'_>,
    output: &mut ByteBuf,
    table: &Table,
    depth: usize,
) -> Result<()> {
    let mut count = 0;
    let mut index_max = 0;
    for pair in table.pairs::<Value, Value>() {
        meter.value()?;
        let index = if let Value::Integer(index @ 1..) = pair?.0 { index } else { i64::MAX };
        count += 1;
        index_max = index_max.max(index);
    }

    if i64::from(count) == index_max {
        encode::write_array_len(output, count).map_err(Error::external)?;
        return table
            .sequence_values()
            .try_for_each(|item| pack_value(meter, output, &item?, depth));
    }

    encode::write_map_len(output, count).map_err(Error::external)?;
    table.pairs().try_for_each(|pair| {
        let (key, value) = pair?;
        pack_value(meter, output, &key, depth)?;
        pack_value(meter, output, &value, depth)
    })
}

/// Returns the next offset, or -1 at the end, followed by the values.
fn unpack_some(
    lua: &Lua,
    data: &LuaString,
    count: i64,
    offset: Option<i64>,
) -> Result<(Table, i64)> {
    let data = data.as_bytes();
    let rest = usize::try_from(offset.unwrap_or(0)).ok().and_then(|offset| data.get(offset..));
    let rest = rest.filter(|_| count >= 0);
    let rest = rest.ok_or_else(|| Error::runtime("Invalid offset or limit for unpacking."))?;
    let values = lua.create_table()?;
    let (count, bytes_left) = unpack_into(lua, &values, 1, rest, count)?;
    values.raw_set(1, if bytes_left == 0 { -1 } else { (data.len() - bytes_left) as i64 })?;
    Ok((values, count + 1))
}

/// Stores values after index `skipped`. Returns their count and the number of unread bytes.
fn unpack_into(
    lua: &Lua,
    values: &Table,
    skipped: i64,
    mut data: &[u8],
    count_max: i64,
) -> Result<(i64, usize)> {
    let mut meter = Meter::new(lua);
    let mut count = 0;
    while count < count_max && !data.is_empty() {
        count += 1;
        values.raw_set(skipped + count, unpack_value(&mut meter, &mut data, 0)?)?;
    }
    Ok((count, data.len()))
}

fn unpack_value(meter: &mut Meter<'_>, data: &mut &[u8], depth: usize) -> Result<Value> {
    meter.value()?;
    if depth > UNPACK_DEPTH_MAX {
        return Err(Error::runtime("Too many nested tables in input."));
    }
    let (length, is_map) = match Marker::from_u8(*data.first().ok_or_else(|| missing(()))?) {
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
            (decode::read_array_len(data).map_err(missing)?, false)
        }
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
            (decode::read_map_len(data).map_err(missing)?, true)
        }
        marker => return unpack_scalar(meter.lua, data, marker),
    };
    let table = meter.lua.create_table()?;
    for index in 1..=length {
        let mut next = || unpack_value(meter, data, depth + 1);
        let key = if is_map { next()? } else { Value::Integer(index.into()) };
        table.raw_set(key, next()?)?;
    }
    Ok(Value::Table(table))
}

fn unpack_scalar(lua: &Lua, data: &mut &[u8], marker: Marker) -> Result<Value> {
    use Marker::{FixNeg, FixPos, I8, I16, I32, I64, U8, U16, U32, U64};
    Ok(match marker {
        Marker::Null => decode::read_nil(data).map(|()| Value::Nil).map_err(missing)?,
        Marker::True | Marker::False => Value::Boolean(decode::read_bool(data).map_err(missing)?),
        Marker::F32 => Value::Number(decode::read_f32(data).map_err(missing)?.into()),
        Marker::F64 => Value::Number(decode::read_f64(data).map_err(missing)?),
        FixPos(_) | FixNeg(_) | U8 | U16 | U32 | U64 | I8 | I16 | I32 | I64 => {
            Value::Number(decode::read_int(data).map_err(missing)?)
        }
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
            let length = decode::read_str_len(data).map_err(missing)? as usize;
            Value::String(lua.create_string(data.split_off(..length).ok_or_else(|| missing(()))?)?)
        }
        _ => return Err(Error::runtime("Bad data format in input.")),
    })
}

fn missing<E>(_: E) -> Error {
    Error::runtime("Missing bytes in input.")
}
