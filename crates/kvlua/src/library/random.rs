//! `math.random` and `math.randomseed`, with POSIX's `lrand48` generator, which Redis also uses.

use mlua::{Lua, Result, Value};

use super::{Library, setting};
use crate::value::Arguments;

struct Generator(u64);

impl Generator {
    fn new(seed: u32) -> Self {
        Self(u64::from(seed) << 16 | 0x330E)
    }

    /// Returns a number in `[0, 1)`.
    fn next(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & ((1 << 48) - 1);
        ((self.0 >> 17) % i32::MAX as u64) as f64 / f64::from(i32::MAX)
    }
}

pub(super) fn register(math: &Library<'_>) -> Result<()> {
    math.function("random", |lua, (first, second): (Value, Value)| {
        let arguments = Arguments(lua, "random");
        let fraction = setting::<Generator>(lua).next();
        let (position, low, high) =
            match (arguments.integer(1, first)?, arguments.integer(2, second)?) {
                (None, None) => return Ok(fraction),
                (Some(high), None) => (1, 1.0, high as f64),
                (Some(low), Some(high)) => (2, low as f64, high as f64),
                (None, Some(_)) => return Err(arguments.invalid(1, "number expected, got nil")),
            };
        if low > high {
            return Err(arguments.invalid(position, "interval is empty"));
        }
        Ok((fraction * (high - low + 1.0)).floor() + low)
    })?;
    math.function("randomseed", |lua, seed: Value| {
        let seed = Arguments(lua, "randomseed").number(1, seed)?;
        *setting(lua) = Generator::new(seed as i64 as u32);
        Ok(())
    })
}

/// Seeds each run randomly, as in Redis 7. This is safe because only the leader runs a script.
pub(super) fn reset(lua: &Lua) {
    lua.set_app_data(Generator::new(rand::random()));
}
