//! Makes calls through the client libraries that users have, with their default settings.

use std::path::{Path, PathBuf};
use std::process;

use anyhow::{Context, bail, ensure};
use kvapi::{
    Client, ClientError, ClientOptions, Endpoint, Precondition, ProblemCode, PutOptions, Routing,
};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::cluster::READY_DEADLINE;
use crate::command::output_of;
use crate::history::{Call, Outcome};
use crate::wait::wait_for;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Library {
    Rust,
    Python,
    RedisPy,
}

/// The process in which all Python clients run: `clients/scenarios/history_driver.py`.
#[derive(Debug)]
pub(super) struct PythonDriver {
    socket: PathBuf,
    _process: Child,
}

/// One client object of a library.
#[derive(Debug)]
pub(super) enum LibraryCaller {
    Rust(Client),
    Python(BufReader<UnixStream>),
}

impl PythonDriver {
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let environment =
            output_of(process::Command::new(root.join("scripts/clients")).arg("--install"))?;
        let socket = directory.join("python.socket");

        let mut command = Command::new(Path::new(environment.trim()).join("bin/python"));
        command.arg(root.join("clients/scenarios/history_driver.py")).arg(&socket);
        command
            .env("PYTHONPATH", root.join("clients/python/src"))
            .env("PYTHONDONTWRITEBYTECODE", "1");
        Ok(Self { socket, _process: command.kill_on_drop(true).spawn()? })
    }
}

impl LibraryCaller {
    /// Creates a client. With a proxy's address, the Rust client must not route by the ring.
    pub async fn connect(
        library: Library,
        addresses: &[String],
        is_direct: bool,
        python: &PythonDriver,
    ) -> anyhow::Result<Self> {
        if library == Library::Rust {
            let routing = if is_direct { Routing::default() } else { Routing::Any };
            let endpoints = Endpoint::parse_list(&addresses.join(","))?;
            return Ok(Self::Rust(Client::new(
                &endpoints,
                ClientOptions { routing, ..Default::default() },
            )));
        }

        let connect =
            async || UnixStream::connect(&python.socket).await.map_err(|it| it.to_string());
        let mut stream = wait_for("the Python driver", READY_DEADLINE, connect).await?;
        let setup = json!({ "library": library, "addresses": addresses });
        stream.write_all(format!("{setup}\n").as_bytes()).await?;
        Ok(Self::Python(BufReader::new(stream)))
    }

    pub async fn call(&mut self, key: &str, call: Call) -> anyhow::Result<Outcome> {
        match self {
            Self::Rust(client) => {
                call_rust(client, key.as_bytes(), call).await.or_else(outcome_of_error)
            }
            Self::Python(stream) => call_python(stream, key, json!(call)).await,
        }
    }

    /// Increments a counter. The outcome of a success [holds](Outcome::Holds) the new number.
    pub async fn increment(&mut self, key: &str) -> anyhow::Result<Outcome> {
        match self {
            Self::Rust(client) => {
                match client.increment(key.as_bytes(), 1, &Default::default()).await {
                    Ok((number, _)) => Ok(Outcome::Holds(number.try_into()?)),
                    Err(error) => outcome_of_error(error.into()),
                }
            }
            Self::Python(stream) => call_python(stream, key, json!("Increment")).await,
        }
    }
}

async fn call_python(
    stream: &mut BufReader<UnixStream>,
    key: &str,
    call: Value,
) -> anyhow::Result<Outcome> {
    stream.write_all(format!("{}\n", json!({ "key": key, "call": call })).as_bytes()).await?;

    let mut line = String::new();
    ensure!(stream.read_line(&mut line).await? > 0, "the Python driver has failed on {call}");
    Ok(serde_json::from_str(&line)?)
}

async fn call_rust(client: &Client, key: &[u8], call: Call) -> anyhow::Result<Outcome> {
    let (value, precondition) = match call {
        Call::Get => {
            let found = client.get(key, Default::default()).await?.into_value();
            let Some(found) = found else { return Ok(Outcome::Absent) };
            return Ok(Outcome::Found {
                value: str::from_utf8(&found.bytes)?.parse()?,
                version: found.version,
            });
        }
        Call::Delete => {
            client.delete(key, Precondition::None).await?;
            return Ok(Outcome::Deleted);
        }
        Call::Put(value) => (value, Precondition::None),
        Call::Create(value) => (value, Precondition::Absent),
        Call::Swap { version, value } => (value, Precondition::Version(version)),
        Call::PutFor { .. } | Call::DeleteIf(_) => bail!("unsupported call: {call:?}"),
    };

    let options = PutOptions { precondition, ..Default::default() };
    let written = client.put(key, value.to_string().into(), &options).await?;
    Ok(Outcome::Written(written.version.context("an acknowledgement without version")?))
}

fn outcome_of_error(error: anyhow::Error) -> anyhow::Result<Outcome> {
    let error = error.downcast::<ClientError>()?;
    if let Some(problem) = error.problem().filter(|it| it.code == ProblemCode::PreconditionFailed) {
        return Ok(Outcome::Refused(problem.etag.as_deref().and_then(kvapi::headers::parse_etag)));
    }

    Ok(match error.outcome() {
        kvapi::Outcome::NotApplied => Outcome::NotApplied,
        kvapi::Outcome::Applied | kvapi::Outcome::Unknown => Outcome::Unknown,
    })
}
