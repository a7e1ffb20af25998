//! Compiles small C libraries for `LD_PRELOAD`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context;

use crate::command::output_of;

/// Compiles the C code `source` with `cc`, and writes the shared library to `library`.
pub fn compile(source: &str, library: &Path) -> anyhow::Result<()> {
    let source_path = library.with_extension("c");
    fs::write(&source_path, source)?;

    let mut command = Command::new("cc");
    // Many tests compile a library, and optimizing takes more than twice as long.
    command.args(["-std=c11", "-O0", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o"]);
    command.arg(library).arg(&source_path);
    output_of(&mut command).context("cannot build a library with the C compiler `cc`")?;
    Ok(())
}
