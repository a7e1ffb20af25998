//! The `bit` library, as specified by Lua BitOp: operations on signed 32-bit integers.

use mlua::{Result, Table, Value};

use super::Library;
use crate::budget;
use crate::value::Arguments;

type Unary = fn(i32) -> i32;
type Binary = fn(i32, i32) -> i32;

const UNARY: [(&str, Unary); 3] = [("tobit", |a| a), ("bnot", |a| !a), ("bswap", i32::swap_bytes)];
const FOLDS: [(&str, Binary); 3] =
    [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
const SHIFTS: [(&str, Binary); 5] = [
    ("lshift", |a, bits| a.wrapping_shl(bits as u32)),
    ("rshift", |a, bits| (a as u32).wrapping_shr(bits as u32) as i32),
    ("arshift", |a, bits| a.wrapping_shr(bits as u32)),
    ("rol", |a, bits| a.rotate_left(bits as u32)),
    ("ror", |a, bits| a.rotate_right(bits as u32)),
];

pub(super) fn register(bit: &Library<'_>) -> Result<()> {
    for (name, apply) in UNARY {
        bit.function(name, move |lua, a| operand(Arguments(lua, name), 1, a).map(apply))?;
    }
    for (name, apply) in SHIFTS {
        bit.function(name, move |lua, (a, bits)| {
            let arguments = Arguments(lua, name);
            Ok(apply(operand(arguments, 1, a)?, operand(arguments, 2, bits)?))
        })?;
    }
    for (name, apply) in FOLDS {
        bit.function(name, move |lua, (values, count): (Table, usize)| {
            let at = |index| operand(Arguments(lua, name), index, values.raw_get(index)?);
            (2..=count).try_fold(at(1)?, |result, index| {
                budget::charge(lua, 1)?;
                Ok(apply(result, at(index)?))
            })
        })?;
    }
    bit.function("tohex", |lua, (a, digits): (Value, Value)| {
        let arguments = Arguments(lua, "tohex");
        let text = format!("{:08x}", operand(arguments, 1, a)?);
        let digits = if digits.is_nil() { 8 } else { operand(arguments, 2, digits)? };
        let text = &text[8 - digits.unsigned_abs().min(8) as usize..];
        Ok(if digits < 0 { text.to_uppercase() } else { text.to_owned() })
    })
}

fn operand(arguments: Arguments<'_>, position: usize, value: Value) -> Result<i32> {
    Ok(arguments.number(position, value)?.round_ties_even() as i64 as i32)
}
