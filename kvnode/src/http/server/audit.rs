//! The audit log of operator commands: one JSON line before each request under `/v1/admin`, and one after it.

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use http::request::Parts;
use kvapi::ProblemCode;
use kvapi::moment::utc;
use rustix::fs::OFlags;
use serde::Serialize;

use crate::frontend::auth::Caller;
use crate::frontend::rejection::{Refusal, refuse};
use crate::observability::log_once::LogOnce;
use crate::runtime::clock;

/// Longest path of a call on record.
const PATH_CHARACTERS_MAX: usize = 200;

/// The file to which calls are written. Opened for each line, so that it may be moved away at any time.
#[derive(Clone, Debug)]
pub struct AuditLog {
    file: Arc<PathBuf>,
    failures: LogOnce<()>,
}

/// A call, as it stands on record.
#[derive(Clone, Debug, Serialize)]
pub struct AuditedCall {
    time: String,
    /// Id of the token, in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// Name of the token, or what else the caller has shown.
    caller: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<SocketAddr>,
    call: String,
    /// The status of its answer; `begun` before there is one.
    outcome: String,
}

impl AuditedCall {
    /// A call that begins now.
    pub fn new(head: &Parts, caller: &Caller, address: Option<SocketAddr>) -> Self {
        let token = caller.token();
        // Without its parameters, where somebody may have written a secret.
        let path: String = head.uri.path().chars().take(PATH_CHARACTERS_MAX).collect();
        let name = match caller {
            Caller::Nobody => "nobody",
            Caller::Anybody => "anybody",
            Caller::Operator => "operator",
            Caller::Holder(..) => token.map_or("revoked", |(_, token)| &token.name),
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

    /// The same call, once it is answered.
    #[must_use]
    pub fn answered(self, status: u16) -> Self {
        Self { time: utc(clock::wall_ms()), outcome: status.to_string(), ..self }
    }
}

impl AuditLog {
    /// Writes to this file.
    ///
    /// # Errors
    /// What the system says, if that is not possible now.
    pub fn open(file: PathBuf) -> io::Result<Self> {
        append(&file, &[])?;
        Ok(Self { file: Arc::new(file), failures: LogOnce::default() })
    }

    /// Puts a call on record.
    ///
    /// # Errors
    /// A refusal of the call, if that fails.
    pub async fn write(&self, call: &AuditedCall) -> Result<(), Refusal> {
        let mut line = serde_json::to_vec(call).expect("a call has only strings");
        line.push(b'\n');
        let file = Arc::clone(&self.file);
        let written = tokio::task::spawn_blocking(move || append(&file, &line)).await;
        let written = written.unwrap_or_else(|interrupted| Err(io::Error::other(interrupted)));
        match written {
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
                Err(refuse(ProblemCode::NotAudited, detail))
            }
        }
    }
}

/// In one write, so that lines do not mix. Never waits for the reader of a pipe.
fn append(file: &PathBuf, line: &[u8]) -> io::Result<()> {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let mut options = File::options();
    options.create(true).append(true).mode(0o600).custom_flags(flags);
    options.open(file)?.write_all(line)
}
