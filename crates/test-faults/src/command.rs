//! Runs short-lived external commands.

use std::process::Command;

use anyhow::{Context, ensure};

/// Runs a command that must succeed, and returns its trimmed standard output.
pub fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
