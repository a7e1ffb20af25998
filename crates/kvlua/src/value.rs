//! Argument checks for library functions, and number formatting.

use mlua::{Error, Lua, LuaString, Result, Value};

/// The significant digits with which Lua prints a number.
pub(crate) const LUA_DIGITS: usize = 14;
/// The significant digits needed to round-trip any number.
pub(crate) const EXACT_DIGITS: usize = 17;

/// Checks the arguments of the library function with this name. Positions begin at 1.
#[derive(Clone, Copy)]
pub(crate) struct Arguments<'a>(pub(crate) &'a Lua, pub(crate) &'static str);

impl Arguments<'_> {
    pub(crate) fn string(self, position: usize, value: Value) -> Result<LuaString> {
        let found = type_name(&value);
        self.0.coerce_string(value)?.ok_or_else(|| self.mismatch(position, "string", found))
    }

    pub(crate) fn number(self, position: usize, value: Value) -> Result<f64> {
        let found = type_name(&value);
        self.0.coerce_number(value)?.ok_or_else(|| self.mismatch(position, "number", found))
    }

    /// Returns an optional number, truncated to an integer.
    pub(crate) fn integer(self, position: usize, value: Value) -> Result<Option<i64>> {
        if value.is_nil() { Ok(None) } else { Ok(Some(self.number(position, value)? as i64)) }
    }

    pub(crate) fn invalid(self, position: usize, reason: &str) -> Error {
        Error::runtime(format!("bad argument #{position} to '{}' ({reason})", self.1))
    }

    fn mismatch(self, position: usize, expected: &str, found: &str) -> Error {
        self.invalid(position, &format!("{expected} expected, got {found}"))
    }
}

/// Returns the result of Lua's `type`.
pub(crate) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

/// Returns the value if it is a number. Lua 5.1 has only doubles, but mlua presents integral values
/// as integers.
pub(crate) fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(integer) => Some(*integer as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Formats a number as C's `%.{digits}g` does. `digits` is from 1 to 17.
pub(crate) fn format_number(number: f64, digits: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    let integer = number as i64;
    if integer != 0 && integer as f64 == number && number.abs() < 10_f64.powi(digits as i32) {
        return integer.to_string();
    }
    let trimmed = |text: &str| {
        let has_fraction = text.contains('.');
        if has_fraction { text.trim_end_matches('0').trim_end_matches('.') } else { text }
            .to_owned()
    };
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    if (-4..digits as i32).contains(&exponent) {
        trimmed(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize))
    } else {
        format!("{}e{exponent:+03}", trimmed(mantissa))
    }
}
