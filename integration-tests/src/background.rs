//! A background process whose output a test can read while it runs.

use std::fs;
use std::path::Path;

use anyhow::Context;
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

use crate::cluster::READY_DEADLINE;
use crate::wait::wait_for;

/// A running process, which is killed on drop.
#[derive(Debug)]
pub struct Background {
    _child: Child,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl Background {
    pub fn start(binary: &Path, arguments: &[&str]) -> anyhow::Result<Self> {
        let (stdout, stderr) = (NamedTempFile::new()?, NamedTempFile::new()?);
        let child = Command::new(binary)
            .args(arguments)
            .stdout(stdout.reopen()?)
            .stderr(stderr.reopen()?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {}", binary.display()))?;
        Ok(Self { _child: child, stdout, stderr })
    }

    /// Returns the standard output so far.
    pub fn stdout(&self) -> String {
        read(&self.stdout)
    }

    /// Returns the standard error so far.
    pub fn stderr(&self) -> String {
        read(&self.stderr)
    }

    /// Waits for a line of standard output that contains `text`, and returns it.
    pub async fn wait_stdout(&self, text: &str) -> anyhow::Result<String> {
        self.wait_line(&self.stdout, text).await
    }

    /// Waits for a line of standard error that contains `text`, and returns it.
    pub async fn wait_stderr(&self, text: &str) -> anyhow::Result<String> {
        self.wait_line(&self.stderr, text).await
    }

    async fn wait_line(&self, file: &NamedTempFile, text: &str) -> anyhow::Result<String> {
        wait_for(&format!("a line with {text:?}"), READY_DEADLINE, async || {
            let output = read(file);
            let line =
                output.split_inclusive('\n').find(|it| it.ends_with('\n') && it.contains(text));
            line.map(|it| it.trim_end().to_owned()).ok_or_else(|| self.stdout() + &self.stderr())
        })
        .await
    }
}

fn read(file: &NamedTempFile) -> String {
    String::from_utf8_lossy(&fs::read(file.path()).unwrap_or_default()).into_owned()
}
