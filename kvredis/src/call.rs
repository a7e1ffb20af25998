//! What a request asks for.

use bytes::Bytes;
use kvcore::partition::{Action, Condition, Lifetime, Write, WriteOutcome};
use placement::share_tag;

use crate::access::KeyUse;
use crate::database::Database;
use crate::operation::{Event, Operation};
use crate::reply::{Protocol, Reply};
use crate::script::{Script, ScriptId};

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
    /// `KEYS` with a pattern.
    Names(Bytes),
    /// `FLUSHDB`.
    FlushDatabase,
    /// `FLUSHALL`.
    FlushAll,
    /// It renames or copies a key.
    Transfer(Transfer),
    /// It runs a script.
    Eval(Eval),
    /// It is about the script cache.
    Scripts(ScriptCall),
    /// It begins, ends or guards a transaction.
    Control(Control),
}

/// `RENAME`, `RENAMENX` or `COPY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The source key.
    pub from: Bytes,
    /// The destination key.
    pub to: Bytes,
    /// Whether the source is deleted.
    pub is_rename: bool,
    /// Whether an existing destination is overwritten.
    pub replaces: bool,
}

/// `EVAL`, `EVALSHA`, or one of their read-only forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eval {
    /// The script, or the digest of a script that must be looked up first.
    pub script: Result<Script, ScriptId>,
    /// `KEYS`, as the client has named them.
    pub names: Vec<Bytes>,
    /// The stored keys for these names.
    pub keys: Vec<Bytes>,
    /// `ARGV`.
    pub arguments: Vec<Bytes>,
    /// Whether write commands are rejected.
    pub is_read_only: bool,
}

/// A subcommand of `SCRIPT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptCall {
    /// `LOAD`.
    Load(Script),
    /// `EXISTS`; none for an argument that is no digest.
    Exists(Vec<Option<ScriptId>>),
    /// `FLUSH`.
    Flush,
}

/// A command that controls a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// `MULTI`.
    Multi,
    /// `EXEC`.
    Exec,
    /// `DISCARD`.
    Discard,
    /// `WATCH` with stored keys.
    Watch(Vec<Bytes>),
    /// `UNWATCH`.
    Unwatch,
}

/// A subcommand of `CLUSTER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterQuery {
    /// `SLOTS`.
    Slots,
    /// `SHARDS`.
    Shards,
    /// `NODES`.
    Nodes,
    /// `INFO`.
    Info,
    /// `MYID`.
    Id,
}

/// How the answers for several keys become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// As a list, in the order of the keys.
    List,
    /// As their sum.
    Sum,
}

impl Combine {
    /// Combines the replies for single keys. A sum with an error in it is that error.
    #[must_use]
    pub fn replies(self, replies: Vec<Reply>) -> Reply {
        if self == Self::List {
            return Reply::Array(replies).bounded();
        }
        let add =
            |sum, reply| if let Reply::Number(it) = reply { Ok(sum + it) } else { Err(reply) };
        replies.into_iter().try_fold(0, add).map_or_else(|error| error, Reply::Number)
    }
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
    /// `CLUSTER`.
    Cluster(ClusterQuery),
    /// `SELECT`.
    Select(Database),
    /// Makes the connection as it was in the beginning.
    Reset,
    /// Ends the connection.
    Quit,
}

/// Values that are stored together. That is atomic for keys that share a tag.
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
    /// The type that they must have, in lower case.
    pub kind: Option<Bytes>,
}

impl Call {
    /// The keys that it names.
    #[must_use]
    pub fn uses(&self) -> Vec<KeyUse<'_>> {
        let used = |reads, writes| move |key| KeyUse { key, reads, writes };
        match self {
            Self::Key(operation) => vec![operation.key_use()],
            Self::Keys(operations, _) => operations.iter().map(Operation::key_use).collect(),
            Self::Together(it) => {
                it.pairs.iter().map(|(key, _)| key).map(used(false, true)).collect()
            }
            Self::Transfer(it) => {
                vec![used(true, it.is_rename)(&it.from), used(false, true)(&it.to)]
            }
            Self::Eval(eval) => eval.keys.iter().map(used(false, false)).collect(),
            Self::Control(Control::Watch(keys)) => keys.iter().map(used(true, false)).collect(),
            Self::Answered(_)
            | Self::Session(_)
            | Self::Scan(_)
            | Self::Size
            | Self::Names(_)
            | Self::FlushDatabase
            | Self::FlushAll
            | Self::Scripts(_)
            | Self::Control(_) => Vec::new(),
        }
    }

    /// Whether all of its keys share a tag.
    #[must_use]
    pub fn has_one_tag(&self) -> bool {
        self.uses().windows(2).all(|pair| share_tag(pair[0].key, pair[1].key))
    }

    /// Whether it may change a key.
    #[must_use]
    pub fn writes(&self) -> bool {
        match self {
            Self::Key(operation) => operation.writes(),
            Self::Keys(operations, _) => operations.iter().any(Operation::writes),
            Self::Eval(eval) => !eval.is_read_only,
            Self::Together(_)
            | Self::Transfer(_)
            | Self::FlushDatabase
            | Self::FlushAll
            | Self::Control(Control::Exec) => true,
            Self::Answered(_)
            | Self::Session(_)
            | Self::Scan(_)
            | Self::Size
            | Self::Names(_)
            | Self::Scripts(_)
            | Self::Control(_) => false,
        }
    }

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
