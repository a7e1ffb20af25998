//! The `struct` library, which converts between values and C structures with the sizes of a 64-bit
//! machine.

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::Library;
use crate::budget::{Limit, Meter, memory_bytes_max};
use crate::value::{Arguments, as_number};

const INTEGER_BYTES_MAX: usize = 32;

pub(super) fn register(library: &Library<'_>) -> Result<()> {
    library.function("pack", pack)?;
    library.function("unpack", unpack)?;
    library.function("size", |lua, format: Value| {
        let arguments = Arguments(lua, "size");
        let format = arguments.string(1, format)?.as_bytes();
        let mut format = Format::new(lua, &format);
        let mut size = 0;
        while let Some(field) = format.next(size)? {
            if matches!((field.kind, field.bytes), (Kind::Terminated | Kind::Fixed, 0)) {
                return Err(arguments.invalid(1, "options 'c0' - 's' have undefined sizes"));
            }
            size += field.padding + field.bytes;
        }
        Ok(size)
    })
}

fn pack(lua: &Lua, values: Table) -> Result<LuaString> {
    let arguments = Arguments(lua, "pack");
    let format = arguments.string(1, values.raw_get(1)?)?.as_bytes();

    let mut format = Format::new(lua, &format);
    let mut output = Vec::new();
    let mut position = 1;
    while let Some(Field { kind, bytes, padding }) = format.next(output.len())? {
        output.resize(output.len() + padding, 0);
        position += usize::from(kind != Kind::Padding);
        let value: Value = values.raw_get(position)?;

        match kind {
            Kind::Padding => output.push(0),
            Kind::Fixed | Kind::Terminated => {
                let text = arguments.string(position, value)?.as_bytes();
                let text = text.get(..if bytes == 0 { text.len() } else { bytes });
                output.extend(text.ok_or_else(|| arguments.invalid(position, "string too short"))?);
                output.extend((kind == Kind::Terminated).then_some(0));
            }
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                format.meter.steps(value.as_string().map_or(0, |text| text.as_bytes().len()))?;
                let number = arguments.number(position, value)?;
                let bits = match (kind, bytes) {
                    (Kind::Float, 4) => (number as f32).to_bits().into(),
                    (Kind::Float, _) => number.to_bits(),
                    _ if number < 0.0 => number as i64 as u64,
                    _ => number as u64,
                };

                let start = output.len();
                output.extend(bits.to_le_bytes());
                output.resize(start + bytes, 0);
                if format.is_big_endian {
                    output[start..].reverse();
                }
            }
        }

        if output.len() > memory_bytes_max(lua) {
            return Err(Limit::Memory.exceeded(lua));
        }
    }
    lua.create_string(output)
}

/// Returns the values, followed by the next position.
fn unpack(lua: &Lua, (format, data, start): (Value, Value, Value)) -> Result<(Table, usize)> {
    let arguments = Arguments(lua, "unpack");
    let format = arguments.string(1, format)?.as_bytes();
    let data = arguments.string(2, data)?.as_bytes();
    let start @ 1.. = arguments.integer(3, start)?.unwrap_or(1) else {
        return Err(arguments.invalid(3, "offset must be 1 or greater"));
    };

    let mut format = Format::new(lua, &format);
    let mut at = start as usize - 1;
    let values = lua.create_table()?;
    let mut count = 0;
    let too_short = || arguments.invalid(2, "data string too short");
    while let Some(Field { kind, mut bytes, padding }) = format.next(at)? {
        at += padding;
        let rest = data.get(at..).ok_or_else(too_short)?;
        if kind == Kind::Terminated {
            let end = memchr::memchr(0, rest);
            bytes = end.ok_or_else(|| Error::runtime("unfinished string in data"))?;
        } else if kind == Kind::Fixed && bytes == 0 {
            let size = as_number(&values.raw_get(count)?);
            bytes =
                size.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))? as usize;
            count -= 1;
        }

        let field = rest.get(..bytes).ok_or_else(too_short)?;
        at += bytes + usize::from(kind == Kind::Terminated);
        let value = match kind {
            Kind::Padding => continue,
            Kind::Fixed | Kind::Terminated => Value::String(lua.create_string(field)?),
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                Value::Number(number(kind, field, format.is_big_endian))
            }
        };
        count += 1;
        values.raw_set(count, value)?;
    }

    values.raw_set(count + 1, at + 1)?;
    Ok((values, count + 1))
}

fn number(kind: Kind, field: &[u8], is_big_endian: bool) -> f64 {
    let add = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits = if is_big_endian { field.iter().fold(0, add) } else { field.iter().rfold(0, add) };
    let unused = 64_usize.saturating_sub(8 * field.len()) as u32;
    match (kind, field.len()) {
        (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
        (Kind::Float, _) => f64::from_bits(bits),
        (Kind::Signed, _) => (bits.wrapping_shl(unused) as i64).wrapping_shr(unused) as f64,
        _ => bits as f64,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Fixed,
    Terminated,
    Padding,
}

struct Field {
    kind: Kind,
    /// The size in bytes, or 0 for a variable-length string.
    bytes: usize,
    padding: usize,
}

struct Format<'a> {
    meter: Meter<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(lua: &'a Lua, rest: &'a [u8]) -> Self {
        Self { meter: Meter::new(lua), rest, is_big_endian: false, alignment: 1 }
    }

    /// Parses the next field. `offset` is the end of the previous field, and determines the
    /// padding.
    fn next(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.meter.value()?;
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, bytes) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.size(4, INTEGER_BYTES_MAX)?),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'c' => (Kind::Fixed, self.size(1, i32::MAX as usize)?),
                b's' => (Kind::Terminated, 0),
                b'x' => (Kind::Padding, 1),
                other => {
                    self.configure(other)?;
                    continue;
                }
            };
            let alignment = if kind == Kind::Fixed { 1 } else { bytes.clamp(1, self.alignment) };
            return Ok(Some(Field {
                kind,
                bytes,
                padding: offset.wrapping_neg() & (alignment - 1),
            }));
        }
        Ok(None)
    }

    fn configure(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => self.alignment = self.size(8, i32::MAX as usize)?,
            _ => return Err(Error::runtime(format!("invalid format option '{}'", option as char))),
        }
        if !self.alignment.is_power_of_two() {
            return Err(Error::runtime(format!(
                "alignment {} is not a power of 2",
                self.alignment
            )));
        }
        Ok(())
    }

    fn size(&mut self, default: usize, size_max: usize) -> Result<usize> {
        let mut size = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            self.rest = rest;
            size = Some(size.unwrap_or(0) * 10 + usize::from(digit - b'0'));
            if size > Some(size_max) {
                return Err(Error::runtime(format!(
                    "integral size is larger than limit of {size_max}"
                )));
            }
        }
        Ok(size.unwrap_or(default))
    }
}
