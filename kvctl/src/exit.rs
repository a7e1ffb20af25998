//! Exit codes, and the one place that maps failures to them.

use std::fmt;
use std::io::{self, Write};
use std::process::ExitCode;

use kvapi::{ClientError, ErrorKind, Problem, ProblemCode};

/// What helps where a node names no next step itself.
const HINTS: [(ProblemCode, &str); 7] = [
    (ProblemCode::NoSuchRoute, "the node runs an older version than kvctl: upgrade the node"),
    (
        ProblemCode::Unauthenticated,
        "pass a token with --token-file, or the cluster's credentials with --credentials",
    ),
    (ProblemCode::Forbidden, "`kvctl token ls` shows the scopes of each token"),
    (ProblemCode::TlsRequired, "pass --credentials, or --ca and a token"),
    (ProblemCode::NoSuchToken, "kvctl token ls"),
    (ProblemCode::NodeUnreachable, "kvctl status"),
    (ProblemCode::Overloaded, "`kvctl hot` shows the busiest keys"),
];

/// How the program ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Everything asked for was done.
    Ok = 0,
    /// A check failed, or something unexpected happened.
    CheckFailed = 1,
    /// The command line, a file or the input is wrong.
    Usage = 2,
    /// The key, node or partition is not there.
    NotFound = 3,
    /// The state excludes it: a false condition, a taken name, a stale plan.
    Conflict = 4,
    /// Refused because it would lower redundancy.
    Unsafe = 5,
    /// No token, or one that does not allow it.
    Auth = 6,
    /// Nobody answered, or no quorum did; nothing was applied.
    Unreachable = 7,
    /// Whether it was applied is unknown.
    Unknown = 8,
    /// Ctrl-c ended the command; as shells report it of other programs.
    Interrupted = 130,
}

/// Why a command failed, for one line on stderr.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Kind of end.
    pub exit: Exit,
    /// What went wrong; empty when nothing is to be said.
    pub message: String,
    /// What to do next.
    pub hint: Option<String>,
}

impl Failure {
    /// A failure of this kind.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), hint: None }
    }

    /// Something is wrong with what the user gave.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Ctrl-c ended the command; `left` says what becomes of its work.
    pub fn interrupted(left: impl fmt::Display) -> Self {
        Self::new(Exit::Interrupted, format!("interrupted; {left}"))
    }

    /// Names the next step.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// A failed write to stdout. A reader that has gone away ends the program quietly.
    pub fn of_stdout(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::new(Exit::Ok, ""),
            _ => Self::new(Exit::CheckFailed, format!("cannot write to stdout: {error}")),
        }
    }

    /// Prints it to stderr and gives the code for the operating system.
    pub fn report(&self) -> ExitCode {
        if !self.message.is_empty() {
            // With stderr gone there is nobody to tell.
            let _ = writeln!(io::stderr(), "{self}");
        }
        ExitCode::from(self.exit as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "kvctl: {}", one_line(&self.message))?;
        match &self.hint {
            Some(hint) => write!(formatter, "\nhint: {}", one_line(hint)),
            None => Ok(()),
        }
    }
}

impl From<ErrorKind> for Exit {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::Invalid => Self::Usage,
            ErrorKind::NotFound => Self::NotFound,
            ErrorKind::Conflict => Self::Conflict,
            ErrorKind::Unsafe => Self::Unsafe,
            ErrorKind::Denied => Self::Auth,
            ErrorKind::Unavailable => Self::Unreachable,
            ErrorKind::OutcomeUnknown => Self::Unknown,
            ErrorKind::Other => Self::CheckFailed,
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let hint = match &error {
            ClientError::Problem(problem) => problem.hint.clone().or_else(|| hint_for(problem)),
            ClientError::Unknown { .. } => {
                Some("check whether the request was applied before you retry".to_owned())
            }
            ClientError::Unreachable { .. } => {
                Some("check --endpoints, or start a node with `kvctl dev up`".to_owned())
            }
            ClientError::OtherHash { .. } => {
                Some("use the kvctl version that matches the cluster".to_owned())
            }
            ClientError::Unexpected { .. } | ClientError::Key(_) | ClientError::Argument { .. } => {
                None
            }
        };
        let needs_init = error.is_not_initialised() && hint.is_none();
        let hint = if needs_init { Some("kvctl init".to_owned()) } else { hint };
        Self { exit: error.kind().into(), message: error.to_string(), hint }
    }
}

fn hint_for(problem: &Problem) -> Option<String> {
    let known = HINTS.iter().find(|(code, _)| *code == problem.code);
    known.map(|(_, hint)| (*hint).to_owned())
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
