//! Replaces the string table of mlua's Lua with one that hashes whole strings. See
//! `src/string_hash.h` for the reason.
//!
//! This compiles Lua's `lstring.c` with one line changed. The object defines every symbol of the
//! original, so the linker does not take the original from mlua's archive.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

const HEADER: &str = "src/string_hash.h";
const SAMPLING: &str = "size_t step = (l>>5)+1;";
const REPLACEMENT: &str = "size_t step = hash_step(str, l, &h);";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={HEADER}");
    let output = PathBuf::from(env::var("OUT_DIR")?);
    let original = locate_source(&output.join("original"))?;
    let source = fs::read_to_string(&original)?;
    if !source.contains(SAMPLING) {
        return Err(format!("{} does not contain `{SAMPLING}`", original.display()).into());
    }
    let patched = output.join("lstring.c");
    fs::write(&patched, source.replace(SAMPLING, REPLACEMENT))?;
    cc::Build::new()
        .file(patched)
        .include(original.with_file_name(""))
        .flags(["-include", HEADER])
        .define("LUA_USE_LINUX", None)
        .opt_level(2)
        .link_lib_modifier("+whole-archive")
        .try_compile("ringkv_lua_strings")?;
    Ok(())
}

/// Returns the path of `lstring.c`. `lua-src` does not expose its sources, so this builds them in
/// `directory`, and reads the path from the dependency file that the compiler writes.
#[expect(unsafe_code, reason = "lua-src takes compiler flags only from the environment")]
fn locate_source(directory: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let flags = env::var("CFLAGS").unwrap_or_default();
    // SAFETY: no other thread has been started.
    unsafe { env::set_var("CFLAGS", format!("{flags} -MMD")) };
    let built =
        lua_src::Build::new().out_dir(directory).opt_level("0").try_build(lua_src::Lua51)?;
    for entry in fs::read_dir(built.lib_dir())? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with("lstring.d") {
            // Make's syntax: whitespace separates the paths, unless it is escaped.
            let rule = fs::read_to_string(path)?.replace("\\ ", "\0");
            let source = rule.split_whitespace().find(|word| word.ends_with("lstring.c"));
            return Ok(source.ok_or("lstring.d names no source")?.replace('\0', " ").into());
        }
    }
    Err("the C compiler wrote no dependency file for lstring.c".into())
}
