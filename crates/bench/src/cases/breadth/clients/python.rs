//! The Python client and redis-py, in an interpreter that runs `client.py`.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::redis_port;
use crate::cases::breadth::job::{Job, Op, PART, Shape, TTL_SECONDS, Work};
use crate::cluster::Cluster;

/// An interpreter. It starts on first use, and keeps its clients until it is stopped.
pub struct Python {
    binary: PathBuf,
    child: Option<Child>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Library {
    Ringkv,
    Redis,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Response {
    CpuSeconds(f64),
    Error(String),
}

impl Python {
    pub fn new(binary: &Path) -> Self {
        Self { binary: binary.to_owned(), child: None }
    }

    pub fn can_import(&self, module: &str) -> bool {
        let output = self.command(&format!("import {module}")).output();
        output.is_ok_and(|output| output.status.success())
    }

    /// Runs a job, and returns the interpreter's CPU time.
    pub fn execute(&mut self, library: Library, cluster: &Cluster, job: &Job) -> Result<Duration> {
        let (op, shape) = match job.work {
            Work::Keys(op, shape) => (op, shape),
            _ => (Op::Put, Shape::Batch),
        };
        let request = json!({
            "library": library,
            "addresses": cluster.addresses(),
            "redis_port": redis_port(cluster)?,
            "work": job.work,
            "prefix": job.prefix,
            "requests": job.keys.chunks(job.keys_per_request(op, shape)).collect::<Vec<_>>(),
            "value": job.value,
            "part": PART,
            "ttl": TTL_SECONDS,
        });

        match self.exchange(&request.to_string()).inspect_err(|_| self.stop())? {
            Response::CpuSeconds(seconds) => Ok(Duration::try_from_secs_f64(seconds)?),
            Response::Error(error) => bail!(error),
        }
    }

    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The interpreter may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn exchange(&mut self, request: &str) -> Result<Response> {
        if self.child.is_none() {
            let mut command = self.command(include_str!("client.py"));
            self.child = Some(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        }
        let Some(Child { stdin: Some(stdin), stdout: Some(stdout), .. }) = &mut self.child else {
            bail!("Python has no pipes");
        };

        writeln!(stdin, "{request}")?;
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line)?;
        serde_json::from_str(&line).context("Python has exited")
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["-B", "-c", script]);
        command
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        self.stop();
    }
}
