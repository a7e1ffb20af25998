//! Tracks a script's use of the functions and constants that Redis has and the sandbox lacks.
//!
//! They are absent, because a stub would mislead the scripts that test for them. A lookup is therefore
//! harmless, until Lua raises an error that the script has not asked for.

use mlua::{Lua, Result, Table};

/// The names that some version of Redis or Valkey has, by library.
const NAMES: [(&str, &str); 5] = [
    ("_G", "getfenv newproxy os setfenv"),
    ("cjson", "decode_array_with_array_mt new"),
    ("cmsgpack", "_COPYRIGHT _DESCRIPTION _NAME _VERSION"),
    ("redis", "SERVER_NAME VALKEY_VERSION VALKEY_VERSION_NUM acl_check_cmd"),
    ("string", "dump"),
];

/// How far the current run has gone with a missing name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Missing {
    Unused,
    /// The script has looked up a name, perhaps only to test for it.
    LookedUp,
    /// An error has followed the lookup.
    Failed,
}

impl Missing {
    pub(crate) fn of(lua: &Lua) -> Self {
        lua.app_data_ref::<Self>().map_or(Self::Unused, |state| *state)
    }

    /// Advances the current run to at least this state.
    pub(crate) fn note(self, lua: &Lua) {
        lua.set_app_data(self.max(Self::of(lua)));
    }
}

/// Returns a table of the missing names of each library.
pub(crate) fn names(lua: &Lua) -> Result<Table> {
    lua.create_table_from(NAMES)
}

pub(crate) fn reset(lua: &Lua) {
    lua.set_app_data(Missing::Unused);
}

/// Records an error that may come from the use of a missing name.
pub(crate) fn note_error(lua: &Lua) {
    if Missing::of(lua) == Missing::LookedUp {
        Missing::Failed.note(lua);
    }
}
