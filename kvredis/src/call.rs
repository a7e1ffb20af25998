//! What a request asks for.

use bytes::Bytes;
use kvcore::partition::{Action, Condition, Lifetime, Write, WriteOutcome};

use crate::operation::{Event, Operation};
use crate::reply::{Protocol, Reply};

/// A request that was understood.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// It needs nothing to be answered.
    Answered(Reply),
    /// It is about the connection or the node.
    Session(Session),
    /// It is about one key.
    Key(Operation),
    /// It is about several keys, each by itself.
    Keys(Vec<Operation>, Combine),
    /// It stores several values together.
    Together(Together),
    /// A page of the names of keys.
    Scan(Scan),
    /// The number of keys.
    Size,
    /// Removes all keys.
    #[cfg(feature = "faults")]
    Clear,
}

/// How the answers for several keys become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// As a list, in the order of the keys.
    List,
    /// As their sum.
    Sum,
}

/// What is asked of the connection or the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Session {
    /// `HELLO`: who the client is and what it speaks.
    Hello {
        /// The version of the protocol, if it is to change.
        protocol: Option<Protocol>,
        /// A name and a password.
        credentials: Option<(Bytes, Bytes)>,
        /// A name for the connection.
        name: Option<Bytes>,
    },
    /// `AUTH`: who the client is.
    Authenticate {
        /// The name, if there is one.
        user: Option<Bytes>,
        /// The password.
        password: Bytes,
    },
    /// The number of the connection.
    Id,
    /// The connection's name.
    Name,
    /// Names the connection.
    SetName(Bytes),
    /// A line about the connection.
    Describe,
    /// `INFO` with the sections that are wanted; all if none is named.
    Info(Vec<Bytes>),
    /// `CONFIG GET` with patterns of names.
    Settings(Vec<Bytes>),
    /// Makes the connection as it was in the beginning.
    Reset,
    /// Ends the connection.
    Quit,
}

/// Values that are stored together, under keys that share a tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Together {
    /// Keys with their values; of several values for a key the last one counts.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Whether all keys must be absent.
    pub only_new: bool,
}

impl Together {
    /// The writes, which are one batch.
    #[must_use]
    pub fn writes(self) -> Vec<Write> {
        let condition = if self.only_new { Condition::Absent } else { Condition::Always };
        let write = |(key, value)| {
            let action = Action::Put { value, content_type: None, lifetime: Lifetime::Unlimited };
            Write { key, action, condition, once: None }
        };
        self.pairs.into_iter().map(write).collect()
    }

    /// The answer to what became of them.
    #[must_use]
    pub fn answer(only_new: bool, outcome: WriteOutcome) -> Reply {
        match Event::of(outcome) {
            Some(Event::Written(_)) if only_new => Reply::flag(true),
            Some(Event::Written(_)) => Reply::OK,
            Some(Event::Refused(_)) if only_new => Reply::flag(false),
            _ => Reply::error("unexpected result for this command"),
        }
    }
}

/// Which names of keys are wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// Where to go on; 0 is the beginning.
    pub cursor: u64,
    /// What they match.
    pub pattern: Option<Bytes>,
    /// How many there should be on a page, before the pattern is looked at.
    pub count: u32,
}

impl Call {
    /// Whether somebody may ask for it who has not said who they are.
    #[must_use]
    pub fn is_for_strangers(&self) -> bool {
        matches!(
            self,
            Self::Session(
                Session::Hello { .. }
                    | Session::Authenticate { .. }
                    | Session::Reset
                    | Session::Quit
            )
        )
    }
}
