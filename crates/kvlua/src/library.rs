//! The library functions that are written in Rust. `sandbox.lua` completes them and makes them
//! read-only.
//!
//! No function here calls script code, so errors of scripts never pass through Rust.

mod bit;
mod json;
mod message_pack;
mod pattern;
mod random;
pub(crate) mod redis;
mod string;
mod structure;

use kvredis::script::SCRIPT_BYTES_MAX;
use mlua::{FromLuaMulti, IntoLua, IntoLuaMulti, Lua, Result, Table};

use crate::budget::{self, HOOK_INSTRUCTIONS};
use crate::failure;
use crate::missing::{self, Missing};

/// Returns a table of all libraries by name. The `sandbox` library is hidden from scripts.
pub(crate) fn functions(lua: &Lua) -> Result<Table> {
    let all = lua.create_table()?;
    let library = |name: &str| -> Result<Library<'_>> {
        let table = lua.create_table()?;
        all.raw_set(name, &table)?;
        Ok(Library { lua, table })
    };
    let sandbox = library("sandbox")?;
    sandbox.constant("HOOK_INSTRUCTIONS", HOOK_INSTRUCTIONS)?;
    sandbox.constant("SCRIPT_BYTES_MAX", SCRIPT_BYTES_MAX)?;
    sandbox.constant("MISSING", missing::names(lua)?)?;
    sandbox.function("note_missing", |lua, raises: bool| {
        let state = if raises { Missing::Failed } else { Missing::LookedUp };
        state.note(lua);
        Ok(())
    })?;
    sandbox.function("caught", failure::caught)?;
    sandbox
        .function("charge", |lua, instructions: f64| budget::charge(lua, instructions as u64))?;
    string::register(&library("string")?, &sandbox)?;
    bit::register(&library("bit")?)?;
    json::register(&library("cjson")?)?;
    message_pack::register(&library("cmsgpack")?)?;
    random::register(&library("math")?)?;
    redis::register(&library("redis")?)?;
    structure::register(&library("struct")?)?;
    Ok(all)
}

/// Restores everything that a script can configure.
pub(crate) fn reset(lua: &Lua) {
    json::reset(lua);
    missing::reset(lua);
    random::reset(lua);
    redis::reset(lua);
}

/// A library under construction.
struct Library<'a> {
    lua: &'a Lua,
    table: Table,
}

impl Library<'_> {
    fn constant(&self, name: &str, value: impl IntoLua) -> Result<()> {
        self.table.raw_set(name, value)
    }

    fn function<A: FromLuaMulti, R: IntoLuaMulti>(
        &self,
        name: &str,
        body: impl Fn(&Lua, A) -> Result<R> + Send + 'static,
    ) -> Result<()> {
        let located =
            move |lua: &Lua, values| body(lua, values).map_err(|error| failure::locate(lua, error));
        self.constant(name, self.lua.create_function(located)?)
    }
}

/// Returns the current run's value of a setting that [`reset`] restores.
fn setting<T: 'static>(lua: &Lua) -> mlua::AppDataRefMut<'_, T> {
    lua.app_data_mut().expect("settings are reset before each run")
}
