//! Tests that need something this machine may lack, such as the previous release or the right to
//! mount.
//!
//! The test harness has no "skipped" result, so such a test passes. To keep that from hiding a gap,
//! the skip is written to the file that `RINGKV_SKIPS` names, which `scripts/test` prints at the
//! end, and it is a failure in CI.

use std::fs::File;
use std::io::Write;

use anyhow::ensure;

/// Reports that the current test is skipped. Return the result from the test.
///
/// # Errors
/// Fails if `CI` is `true`.
pub fn skip(reason: &str) -> anyhow::Result<()> {
    let is_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
    match std::env::var_os("RINGKV_SKIPS") {
        Some(path) => report(reason, is_ci, &mut File::options().append(true).open(path)?),
        // The harness captures `eprintln!`, but not writes to the stream itself.
        None => report(reason, is_ci, &mut std::io::stderr()),
    }
}

fn report(reason: &str, is_ci: bool, output: &mut impl Write) -> anyhow::Result<()> {
    ensure!(!is_ci, "this test must not be skipped when CI=true: {reason}");
    // The harness names each thread after its test.
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"));
    Ok(output.write_all(line.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_is_printed_and_fails_only_in_ci() -> anyhow::Result<()> {
        let mut output = Vec::new();
        report("no disk", false, &mut output)?;
        let line = String::from_utf8(output)?;
        assert!(line.starts_with("SKIPPED ") && line.ends_with(": no disk\n"), "{line}");
        let failure = report("no disk", true, &mut Vec::new()).expect_err("CI runs every test");
        assert!(failure.to_string().contains("no disk"), "{failure}");
        Ok(())
    }
}
