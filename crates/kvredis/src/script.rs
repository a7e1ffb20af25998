//! Lua scripts: how they are identified, and what an interpreter must provide.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha1_smol::Sha1;

use crate::reply::Reply;

/// The maximum length of a script. A script is sent to the partition's leader with every call.
pub const SCRIPT_BYTES_MAX: usize = 128 << 10;

/// The SHA-1 digest of a script's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ScriptId([u8; 20]);

impl ScriptId {
    /// Computes the digest of arbitrary bytes.
    #[must_use]
    pub fn of(text: &[u8]) -> Self {
        Self(Sha1::from(text).digest().bytes())
    }

    /// Parses 40 hexadecimal digits, in either case.
    #[must_use]
    pub fn parse(digits: &[u8]) -> Option<Self> {
        let mut digest = [0; 20];
        hex::decode_to_slice(digits, &mut digest).ok().map(|()| Self(digest))
    }
}

impl fmt::Display for ScriptId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

/// A script whose length and `#!lua` line are valid. It may still fail to compile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    id: ScriptId,
    text: Bytes,
    code_offset: usize,
    is_read_only: bool,
}

impl Script {
    /// Parses the text of a script.
    ///
    /// # Errors
    /// The error reply, if the script is too long or its `#!` line is invalid.
    pub fn parse(text: Bytes) -> Result<Self, Reply> {
        if text.len() > SCRIPT_BYTES_MAX {
            let text = format!("the script is too long: the limit is {SCRIPT_BYTES_MAX} bytes");
            return Err(Reply::error(text));
        }
        let mut code_offset = 0;
        let mut is_read_only = false;
        if text.starts_with(b"#!") {
            let end = text.iter().position(|byte| *byte == b'\n');
            code_offset = end.ok_or_else(|| Reply::error("Invalid script shebang"))?;
            is_read_only = forbids_writes(&String::from_utf8_lossy(&text[..code_offset]))?;
        }
        Ok(Self { id: ScriptId::of(&text), text, code_offset, is_read_only })
    }

    /// Returns a copy that does not keep the request's buffer in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { text: Bytes::copy_from_slice(&self.text), ..*self }
    }

    /// Returns the digest that identifies the script in `EVALSHA`.
    #[must_use]
    pub fn id(&self) -> ScriptId {
        self.id
    }

    /// Returns the text as the client sent it.
    #[must_use]
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// Returns the Lua code. A `#!` line is left empty, so that line numbers stay correct.
    #[must_use]
    pub fn code(&self) -> &[u8] {
        &self.text[self.code_offset..]
    }

    /// Whether the script declares the `no-writes` flag.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }
}

/// Parses a line such as `#!lua flags=no-writes,allow-stale`, and returns whether it has
/// `no-writes`.
fn forbids_writes(line: &str) -> Result<bool, Reply> {
    let mut words = line.split_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(Reply::error(format_args!("Unexpected engine in script shebang: {engine}")));
    }
    let mut forbids = false;
    for word in words {
        let unknown = || Reply::error(format_args!("Unknown lua shebang option: {word}"));
        for flag in word.strip_prefix("flags=").ok_or_else(unknown)?.split(',') {
            match flag {
                "no-writes" => forbids = true,
                "" | "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => {
                    let text = format!("Unexpected flag in script shebang: {flag}");
                    return Err(Reply::error(text));
                }
            }
        }
    }
    Ok(forbids)
}

/// Returns the reply to an `EVALSHA` of a script that no node has.
#[must_use]
pub fn no_script() -> Reply {
    Reply::Error("NOSCRIPT No matching script. Please use EVAL.".to_owned())
}

/// An error that a script cannot catch, such as an exceeded limit. All writes of the script are
/// discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Halt(pub Reply);

/// How a script has ended by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    pub reply: Reply,
    /// Where the reply comes from, if it is an error.
    pub source: ErrorSource,
}

/// Where the error of a script comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorSource {
    /// The script has passed on the error of the last command that failed.
    Command,
    /// The script has failed after using a function that Redis has and the interpreter lacks.
    MissingFunction,
    Script,
}

/// Executes the commands of a running script. An ordinary error is a [`Reply::Error`].
pub type Host<'a> = dyn FnMut(&[Bytes]) -> Result<Reply, Halt> + 'a;

/// Runs scripts. No run may influence a later one.
pub trait Interpreter {
    /// Compiles a script without running it.
    ///
    /// # Errors
    /// The error reply, if the script does not compile.
    fn compile(&mut self, script: &Script) -> Result<(), Reply>;

    /// Runs a script with these `KEYS` and `ARGV`. An error that the script raises or returns is a
    /// [`Reply::Error`].
    ///
    /// # Errors
    /// The script exceeded a limit, or `host` halted it.
    fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        host: &mut Host<'_>,
    ) -> Result<Ending, Halt>;
}
