//! The command table: names, arities, flags and key positions.

mod expiry;
mod hashes;
mod invalid_keys;
mod keys;
mod keyspace;
mod session;
mod transactions;

use std::cell::Cell;

use bytes::Bytes;

use crate::call::{Call, Control, KeyspaceCall, Session};
use crate::database::Database;
use crate::hash::{HashRead, HashWrite};
use crate::number::{Float, integer};
use crate::operation::{Lookup, Operation, OperationKind, StringWrite};
use crate::reply::Reply;
use crate::{rejection, strings};
pub(crate) use invalid_keys::is_valid_key;

/// A command's metadata, as `COMMAND` reports it, and its parser.
#[derive(Debug)]
pub struct Row {
    /// The name, in lower case.
    name: &'static str,
    /// The number of words in a request, including the name. A negative arity is a minimum.
    arity: i64,
    /// Redis command flags, separated by spaces.
    flags: &'static str,
    /// The positions of the first and last key, and the step between keys.
    keys: [i64; 3],
    parse: fn(&Arguments<'_>) -> Parsed,
}

type Parsed = Result<Call, Reply>;

const NO_KEY: [i64; 3] = [0, 0, 0];
const ONE_KEY: [i64; 3] = [1, 1, 1];
const ALL_KEYS: [i64; 3] = [1, -1, 1];
const TWO_KEYS: [i64; 3] = [1, 2, 1];
const PAIRS: [i64; 3] = [1, -1, 2];

macro_rules! rows {
    ($($name:literal $arity:literal $flags:literal $keys:ident $parse:expr;)+) => {
        /// All commands. The most frequent come first, because lookup is linear.
        const ROWS: &[Row] = &[$(Row {
            name: $name, arity: $arity, flags: $flags, keys: $keys, parse: $parse,
        }),+];
    };
}

rows! {
    "get" 2 "readonly fast" ONE_KEY |it| it.lookup(Lookup::Value);
    "set" -3 "write denyoom" ONE_KEY keys::set;
    "incr" 2 "write denyoom fast" ONE_KEY |it| it.on_key(OperationKind::Increment(1));
    "mget" -2 "readonly fast" ALL_KEYS keys::mget;
    "del" -2 "write" ALL_KEYS keys::del;
    "exists" -2 "readonly fast" ALL_KEYS keys::exists;
    "expire" -3 "write fast" ONE_KEY expiry::expire;
    "ttl" 2 "readonly fast" ONE_KEY expiry::report;
    "append" 3 "write denyoom fast" ONE_KEY keys::append;
    "decr" 2 "write denyoom fast" ONE_KEY |it| it.on_key(OperationKind::Increment(-1));
    "decrby" 3 "write denyoom fast" ONE_KEY keys::decrby;
    "delifeq" 3 "write fast" ONE_KEY |it| it.write_string(StringWrite::DeleteIfEqual(it.word(2)));
    "expireat" -3 "write fast" ONE_KEY expiry::expire;
    "expiretime" 2 "readonly fast" ONE_KEY expiry::report;
    "getdel" 2 "write fast" ONE_KEY |it| it.write_string(StringWrite::GetAndDelete);
    "getex" -2 "write fast" ONE_KEY keys::getex;
    "getrange" 4 "readonly" ONE_KEY keys::getrange;
    "getset" 3 "write denyoom fast" ONE_KEY keys::getset;
    "incrby" 3 "write denyoom fast" ONE_KEY |it| it.on_key(OperationKind::Increment(it.number(2)?));
    "mset" -3 "write denyoom" PAIRS keys::mset;
    "msetnx" -3 "write denyoom" PAIRS keys::mset;
    "persist" 2 "write fast" ONE_KEY expiry::persist;
    "pexpire" -3 "write fast" ONE_KEY expiry::expire;
    "pexpireat" -3 "write fast" ONE_KEY expiry::expire;
    "pexpiretime" 2 "readonly fast" ONE_KEY expiry::report;
    "psetex" 4 "write denyoom" ONE_KEY keys::setex;
    "pttl" 2 "readonly fast" ONE_KEY expiry::report;
    "setex" 4 "write denyoom" ONE_KEY keys::setex;
    "setnx" 3 "write denyoom fast" ONE_KEY keys::setnx;
    "setrange" 4 "write denyoom" ONE_KEY keys::setrange;
    "strlen" 2 "readonly fast" ONE_KEY |it| it.lookup(Lookup::Length);
    "substr" 4 "readonly" ONE_KEY keys::getrange;
    "touch" -2 "readonly fast" ALL_KEYS keys::exists;
    "type" 2 "readonly fast" ONE_KEY |it| it.lookup(Lookup::Type);
    "unlink" -2 "write fast" ALL_KEYS keys::del;
    "scan" -2 "readonly" NO_KEY keyspace::scan;
    "dbsize" 1 "readonly fast" NO_KEY |_| Ok(Call::Keyspace(KeyspaceCall::Size));
    "keys" 2 "readonly" NO_KEY keyspace::keys;
    "flushall" -1 "write" NO_KEY keyspace::flush;
    "flushdb" -1 "write" NO_KEY keyspace::flush;
    "copy" -3 "write denyoom" TWO_KEYS keyspace::copy;
    "rename" 3 "write" TWO_KEYS keyspace::rename;
    "renamenx" 3 "write fast" TWO_KEYS keyspace::rename;
    "incrbyfloat" 3 "write denyoom fast" ONE_KEY keys::incrbyfloat;
    "eval" -3 "noscript stale movablekeys" NO_KEY transactions::eval;
    "eval_ro" -3 "readonly noscript stale movablekeys" NO_KEY transactions::eval;
    "evalsha" -3 "noscript stale movablekeys" NO_KEY transactions::eval;
    "evalsha_ro" -3 "readonly noscript stale movablekeys" NO_KEY transactions::eval;
    "script" -2 "noscript" NO_KEY transactions::script;
    "multi" 1 "noscript loading stale fast" NO_KEY |_| Ok(Call::Control(Control::Multi));
    "exec" 1 "noscript loading stale" NO_KEY |_| Ok(Call::Control(Control::Exec));
    "discard" 1 "noscript loading stale fast" NO_KEY |_| Ok(Call::Control(Control::Discard));
    "watch" -2 "noscript loading stale fast" ALL_KEYS transactions::watch;
    "unwatch" 1 "noscript loading stale fast" NO_KEY |_| Ok(Call::Control(Control::Unwatch));
    "hdel" -3 "write fast" ONE_KEY |it| it.write_hash(HashWrite::Delete(it.words_from(2)));
    "hexists" 3 "readonly fast" ONE_KEY |it| it.read_hash(HashRead::Exists(it.word(2)));
    "hget" 3 "readonly fast" ONE_KEY |it| it.read_hash(HashRead::Get(it.word(2)));
    "hgetall" 2 "readonly" ONE_KEY |it| it.read_hash(HashRead::All);
    "hincrby" 4 "write denyoom fast" ONE_KEY hashes::hincrby;
    "hincrbyfloat" 4 "write denyoom fast" ONE_KEY hashes::hincrbyfloat;
    "hkeys" 2 "readonly" ONE_KEY |it| it.read_hash(HashRead::Fields);
    "hlen" 2 "readonly fast" ONE_KEY |it| it.read_hash(HashRead::Length);
    "hmget" -3 "readonly fast" ONE_KEY |it| it.read_hash(HashRead::GetMany(it.words_from(2)));
    "hmset" -4 "write denyoom fast" ONE_KEY |it| it.write_hash(HashWrite::SetMany(it.pairs(2)?));
    "hrandfield" -2 "readonly" ONE_KEY hashes::hrandfield;
    "hscan" -3 "readonly" ONE_KEY hashes::hscan;
    "hset" -4 "write denyoom fast" ONE_KEY |it| it.write_hash(HashWrite::Set(it.pairs(2)?));
    "hsetnx" 4 "write denyoom fast" ONE_KEY hashes::hsetnx;
    "hstrlen" 3 "readonly fast" ONE_KEY |it| it.read_hash(HashRead::ValueLength(it.word(2)));
    "hvals" 2 "readonly" ONE_KEY |it| it.read_hash(HashRead::Values);
    "cluster" -2 "stale" NO_KEY session::cluster;
    "time" 1 "loading stale fast" NO_KEY session::time;
    "auth" -2 "noscript loading stale fast no_auth" NO_KEY session::auth;
    "client" -2 "noscript loading stale" NO_KEY session::client;
    "command" -1 "loading stale" NO_KEY session::command;
    "config" -2 "admin noscript loading stale" NO_KEY session::config;
    "echo" 2 "loading stale fast" NO_KEY |it| Ok(Call::Immediate(Reply::Bulk(it.word(1))));
    "hello" -1 "noscript loading stale fast no_auth" NO_KEY session::hello;
    "info" -1 "loading stale" NO_KEY |it| Ok(Call::Session(Session::Info(it.words_from(1))));
    "ping" -1 "fast" NO_KEY session::ping;
    "quit" -1 "noscript loading stale fast no_auth" NO_KEY |_| Ok(Call::Session(Session::Quit));
    // Redis Cluster clients send this before they read from a replica. Every node serves every read.
    "readonly" 1 "loading stale fast" NO_KEY |_| Ok(Call::Immediate(Reply::OK));
    "reset" 1 "noscript loading stale fast no_auth" NO_KEY |_| Ok(Call::Session(Session::Reset));
    "select" 2 "loading stale fast" NO_KEY session::select;
}

/// The commands that have subcommands, with the name and the arity of each.
const SUBCOMMANDS: [(&str, &[(&str, i64)]); 5] = [
    (
        "client",
        &[
            ("id", 2),
            ("getname", 2),
            ("setname", 3),
            ("info", 2),
            ("setinfo", 4),
            ("no-evict", 3),
            ("no-touch", 3),
        ],
    ),
    ("cluster", &[("slots", 2), ("shards", 2), ("nodes", 2), ("info", 2), ("myid", 2)]),
    ("command", &[("count", 2), ("info", -2), ("list", 2), ("getkeys", -4)]),
    ("config", &[("get", -3)]),
    ("script", &[("load", 3), ("exists", -3), ("flush", -2), ("kill", 2)]),
];

/// The reason that a request matches no command in the table.
enum Mismatch {
    Command,
    Subcommand(&'static Row),
    /// The number of arguments is wrong for the command with this full name.
    Arity(String),
}

/// A request that has been matched to a command.
struct Arguments<'a> {
    /// The command's name, in lower case.
    name: &'static str,
    /// The subcommand's name in lower case; empty if there is none.
    subcommand: &'static str,
    /// All words, the name included.
    words: &'a [Bytes],
    origin: Origin,
    /// Whether the parser has rejected a form of the command that Redis accepts.
    is_unsupported: Cell<bool>,
}

/// Why a request is not executed, with the error reply.
#[derive(Debug)]
pub(crate) enum ParseError {
    /// Redis would reject the request too.
    Invalid(Reply),
    /// Redis would execute the request.
    Unsupported(Reply),
}

/// The time and database in which a request is executed.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// Unix time in milliseconds.
    pub now_ms: u64,
    /// The selected database.
    pub database: Database,
}

impl Arguments<'_> {
    /// Builds an operation on the request's first key.
    fn on_key(&self, kind: OperationKind) -> Parsed {
        Ok(Call::Key(Operation { key: self.stored(&self.words[1]), kind }))
    }

    fn lookup(&self, lookup: Lookup) -> Parsed {
        self.on_key(OperationKind::Lookup(lookup))
    }

    fn write_string(&self, write: StringWrite) -> Parsed {
        self.on_key(OperationKind::WriteString(write))
    }

    fn read_hash(&self, read: HashRead) -> Parsed {
        self.on_key(OperationKind::ReadHash(read))
    }

    fn write_hash(&self, write: HashWrite) -> Parsed {
        self.on_key(OperationKind::WriteHash(write))
    }

    fn stored(&self, key: &Bytes) -> Bytes {
        self.origin.database.stored(key)
    }

    /// Returns the words starting at position `from`, as pairs.
    fn pairs(&self, from: usize) -> Result<Vec<(Bytes, Bytes)>, Reply> {
        let (pairs, []) = self.words[from..].as_chunks() else {
            return Err(wrong_arity(self.name));
        };
        Ok(pairs.iter().map(|[one, other]| (one.clone(), other.clone())).collect())
    }

    fn word(&self, position: usize) -> Bytes {
        self.words[position].clone()
    }

    fn words_from(&self, position: usize) -> Vec<Bytes> {
        self.words[position..].to_vec()
    }

    fn number(&self, position: usize) -> Result<i64, Reply> {
        number(&self.words[position])
    }

    fn float(&self, position: usize) -> Result<Float, Reply> {
        Float::parse(&self.words[position]).ok_or_else(|| Reply::error(strings::NOT_A_FLOAT))
    }

    /// Rejects a form of the command that Redis accepts.
    fn unsupported<T>(&self, error: Reply) -> Result<T, Reply> {
        self.is_unsupported.set(true);
        Err(error)
    }
}

fn number(word: &[u8]) -> Result<i64, Reply> {
    integer(word).ok_or_else(|| Reply::error(strings::NOT_AN_INTEGER))
}

/// Parses an integer within a range.
fn number_within(word: &[u8], min: i64, max: i64) -> Result<i64, Reply> {
    Some(number(word)?).filter(|number| (min..=max).contains(number)).ok_or_else(|| {
        Reply::error(format_args!("value is out of range, value must between {min} and {max}"))
    })
}

fn database(word: &[u8]) -> Result<Database, Reply> {
    Database::new(number_within(word, i32::MIN.into(), i32::MAX.into())?)
        .ok_or_else(|| Reply::error("DB index is out of range"))
}

fn wrong_arity(name: &str) -> Reply {
    Reply::error(format_args!("wrong number of arguments for '{name}' command"))
}

fn syntax<T>() -> Result<T, Reply> {
    Err(Reply::error(strings::SYNTAX))
}

/// Looks up a command by name, ignoring case.
fn row(name: &[u8]) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Parses a command name and its arguments. The keys in the call are stored keys, with the
/// database's prefix.
///
/// # Errors
/// The error reply for an invalid request.
pub fn parse(request: &[Bytes], origin: Origin) -> Result<Call, Reply> {
    let (row, subcommand) = look_up(request).map_err(|mismatch| mismatch.reply(request))?;
    row.call(subcommand, request, origin)
        .map_err(|(ParseError::Invalid(error) | ParseError::Unsupported(error))| error)
}

/// Like [`parse`], for a command that a script calls. As in Redis, the command's flags decide
/// whether it is allowed, regardless of its arguments.
pub(crate) fn parse_in_script(
    request: &[Bytes],
    origin: Origin,
    is_read_only: bool,
) -> Result<Call, ParseError> {
    let invalid = |text: &str| ParseError::Invalid(Reply::error(text));
    let unknown = || invalid("Unknown Redis command called from script");

    let (row, subcommand) = look_up(request).map_err(|mismatch| match mismatch {
        Mismatch::Command => {
            let missing = request.first().and_then(|name| rejection::missing_in_script(name));
            missing.map_or_else(unknown, ParseError::Unsupported)
        }
        // Redis has many more subcommands of these.
        Mismatch::Subcommand(row) if matches!(row.name, "cluster" | "command") => {
            ParseError::Unsupported(rejection::missing_subcommand_in_script(row.name))
        }
        Mismatch::Subcommand(_) => unknown(),
        Mismatch::Arity(_) => invalid("Wrong number of args calling Redis command from script"),
    })?;
    if row.has_flag("noscript") {
        return Err(invalid("This Redis command is not allowed from script"));
    }
    if is_read_only && row.has_flag("write") {
        return Err(invalid("Write commands are not allowed from read-only scripts."));
    }
    row.call(subcommand, request, origin)
}

/// Checks that a request names a supported command and subcommand, and has the right number of
/// arguments.
pub fn check(request: &[Bytes]) -> Result<(), Reply> {
    look_up(request).map(drop).map_err(|mismatch| mismatch.reply(request))
}

/// Returns the table row of a request's command, and the name of its subcommand.
fn look_up(request: &[Bytes]) -> Result<(&'static Row, &'static str), Mismatch> {
    let row = request.first().and_then(|name| row(name)).ok_or(Mismatch::Command)?;
    if !matches_arity(row.arity, request.len()) {
        return Err(Mismatch::Arity(row.name.to_owned()));
    }
    let Some((known, word)) = subcommands(row).zip(request.get(1)) else { return Ok((row, "")) };
    let found = known.iter().find(|(name, _)| name.as_bytes().eq_ignore_ascii_case(word));
    let &(name, arity) = found.ok_or(Mismatch::Subcommand(row))?;
    if !matches_arity(arity, request.len()) {
        return Err(Mismatch::Arity(format!("{}|{name}", row.name)));
    }
    Ok((row, name))
}

/// Returns the names and arities of a command's subcommands, if it has any.
fn subcommands(row: &Row) -> Option<&'static [(&'static str, i64)]> {
    SUBCOMMANDS.iter().find(|(name, _)| *name == row.name).map(|(_, known)| *known)
}

fn matches_arity(arity: i64, words: usize) -> bool {
    let words = i64::try_from(words).unwrap_or(i64::MAX);
    if arity < 0 { words >= -arity } else { words == arity }
}

/// Returns the lower-case name of a supported command.
pub(crate) fn name_of(word: &[u8]) -> Option<&'static str> {
    row(word).map(|row| row.name)
}

impl Row {
    fn call(
        &self,
        subcommand: &'static str,
        words: &[Bytes],
        origin: Origin,
    ) -> Result<Call, ParseError> {
        let is_unsupported = Cell::new(false);
        let arguments = Arguments { name: self.name, subcommand, words, origin, is_unsupported };

        match (self.parse)(&arguments) {
            Ok(call) => Ok(invalid_keys::treat_as_missing(call)),
            Err(error) if arguments.is_unsupported.get() => Err(ParseError::Unsupported(error)),
            Err(error) => Err(ParseError::Invalid(error)),
        }
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(' ').any(|it| it == flag)
    }

    /// Returns the command's entry in `COMMAND INFO`.
    fn describe(&self) -> Reply {
        let flags = self.flags.split(' ').map(Reply::status).collect();
        let [first, last, step] = self.keys.map(Reply::Number);
        let name = Reply::text(self.name);
        let arity = Reply::Number(self.arity);
        let categories = Reply::Set(Vec::new());
        let mut fields = vec![name, arity, Reply::Set(flags), first, last, step, categories];

        // No tips, key specifications or subcommands.
        fields.extend(std::iter::repeat_n(Reply::Array(Vec::new()), 3));
        Reply::Array(fields)
    }
}

impl Mismatch {
    fn reply(self, request: &[Bytes]) -> Reply {
        match self {
            Self::Command if request.is_empty() => Reply::error(strings::SYNTAX),
            Self::Command => unknown(request),
            Self::Subcommand(row) if request[1].eq_ignore_ascii_case(b"help") => {
                let names = subcommands(row).into_iter().flatten().map(|(name, _)| *name);
                Reply::error(format_args!(
                    "unknown subcommand '{}'. Supported: {}.",
                    shown(&request[1], SHOWN_MAX),
                    Vec::from_iter(names).join(", ").to_ascii_uppercase()
                ))
            }
            Self::Subcommand(row) => Reply::error(format_args!(
                "unknown subcommand '{}'. Try {} HELP.",
                shown(&request[1], SHOWN_MAX),
                row.name.to_ascii_uppercase()
            )),
            Self::Arity(name) if name == "exec" => Reply::Error(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' \
                 command"
                    .to_owned(),
            ),
            Self::Arity(name) => wrong_arity(&name),
        }
    }
}

/// The maximum number of bytes of a request that an error quotes.
const SHOWN_MAX: usize = 128;

fn shown(word: &[u8], bytes_max: usize) -> String {
    String::from_utf8_lossy(&word[..word.len().min(bytes_max)]).into_owned()
}

fn unknown(request: &[Bytes]) -> Reply {
    let mut arguments = String::new();
    for word in &request[1..] {
        if arguments.len() >= SHOWN_MAX {
            break;
        }
        let rest = SHOWN_MAX - arguments.len();
        arguments.push_str(&format!("'{}' ", shown(word, rest)));
    }
    let name = shown(&request[0], SHOWN_MAX);
    Reply::error(format_args!("unknown command '{name}', with args beginning with: {arguments}"))
}

#[cfg(test)]
mod tests;
