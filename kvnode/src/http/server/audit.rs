//! The audit log of operator commands: one JSON line before each request under `/v1/admin`, and one
//! after it.

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use kvapi::ProblemCode;
use kvapi::moment::utc;
use rustix::fs::OFlags;
use serde::Serialize;
use tokio::sync::Mutex;

use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, reject};
use crate::observability::log_once::LogOnce;
use crate::runtime::clock;

/// Longer paths are truncated in the log.
const PATH_CHARACTERS_MAX: usize = 200;
/// A file system that takes longer than this to write one line is considered stuck.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The audit log file. It is reopened for each line, so it can be rotated at any time.
#[derive(Clone, Debug)]
pub struct AuditLog {
    file: Arc<PathBuf>,
    /// Held by the writing thread, so that a stuck file system blocks one thread and not the whole
    /// pool that the store uses.
    writing: Arc<Mutex<()>>,
    failures: LogOnce<()>,
}

/// One line of the audit log.
#[derive(Clone, Debug, Serialize)]
pub struct AuditEntry {
    time: String,
    /// The token's ID in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// The token's name, or the kind of caller if there is no token.
    caller: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<SocketAddr>,
    call: String,
    /// The response status, or `begun` in the line before the request runs.
    outcome: String,
}

impl AuditEntry {
    /// Creates the entry for the start of a request.
    pub fn new(head: &Parts, caller: &Caller, address: Option<SocketAddr>) -> Self {
        let token = caller.token();
        // Omit the query, which may contain a secret.
        let path: String = head.uri.path().chars().take(PATH_CHARACTERS_MAX).collect();
        let name = match caller {
            Caller::Anonymous => "nobody",
            Caller::Unrestricted => "anybody",
            Caller::Operator => "operator",
            Caller::TokenHolder(..) => token.map_or("revoked", |(_, token)| &token.name),
        };
        Self {
            time: utc(clock::wall_ms()),
            token: token.map(|(id, _)| format!("{:016x}", id.0)),
            caller: name.to_owned(),
            address,
            call: format!("{} {path}", head.method),
            outcome: "begun".to_owned(),
        }
    }

    /// Returns the entry for the end of the same request.
    #[must_use]
    pub fn completed(self, status: u16) -> Self {
        Self { time: utc(clock::wall_ms()), outcome: status.to_string(), ..self }
    }
}

impl AuditLog {
    /// Opens or creates the audit log, and checks that it is writable.
    pub fn open(file: PathBuf) -> io::Result<Self> {
        append(&file, &[])?;
        Ok(Self { file: Arc::new(file), writing: Arc::default(), failures: LogOnce::default() })
    }

    /// Appends an entry.
    ///
    /// # Errors
    /// `not-audited` if the write fails or times out.
    pub async fn write(&self, call: &AuditEntry) -> Result<(), ApiError> {
        let mut line = serde_json::to_vec(call).expect("an audit entry has only strings");
        line.push(b'\n');
        let file = Arc::clone(&self.file);
        let written = tokio::time::timeout(WRITE_TIMEOUT, async {
            let guard = Arc::clone(&self.writing).lock_owned().await;
            let write = move || (append(&file, &line), guard).0;
            tokio::task::spawn_blocking(write).await?
        });
        match written.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(()) => {
                self.failures.succeeded(&());
                Ok(())
            }
            Err(error) => {
                if self.failures.failed((), &error.to_string()) {
                    let file = self.file.display();
                    tracing::error!(
                        "rejecting admin requests: cannot write to the audit log {file}: {error}"
                    );
                }
                let detail =
                    "the admin request was rejected because the node cannot write to its audit log";
                Err(reject(ProblemCode::NotAudited, detail))
            }
        }
    }
}

/// Appends a line with a single write, so that lines do not interleave. Never blocks on the reader
/// of a pipe.
fn append(file: &PathBuf, line: &[u8]) -> io::Result<()> {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let mut options = File::options();
    options.create(true).append(true).mode(0o600).custom_flags(flags);
    options.open(file)?.write_all(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_are_rejected_while_an_audit_write_is_stuck() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit");
        let log = AuditLog::open(file.clone()).unwrap();
        let call =
            AuditEntry::new(&http::Request::new(()).into_parts().0, &Caller::Unrestricted, None);
        let stuck = log.writing.lock().await;
        let problem = log.write(&call).await.unwrap_err().into_problem();
        assert_eq!(problem.code, ProblemCode::NotAudited);
        drop(stuck);
        assert!(log.write(&call).await.is_ok());
        assert_eq!(std::fs::read_to_string(file).unwrap().lines().count(), 1);
    }
}
