//! Parses commands on the connection and the node.

use bytes::Bytes;

use super::{Arguments, Parsed, ROWS, Row, database, matches_arity, row, syntax, wrong_arity};
use crate::call::{Call, ClusterQuery, Session};
use crate::number::integer;
use crate::reply::{Protocol, Reply};

fn immediate(reply: Reply) -> Parsed {
    Ok(Call::Immediate(reply))
}

fn session_call(session: Session) -> Parsed {
    Ok(Call::Session(session))
}

pub(super) fn ping(arguments: &Arguments<'_>) -> Parsed {
    match arguments.words {
        [_] => immediate(Reply::status("PONG")),
        [_, text] => immediate(Reply::Bulk(text.clone())),
        _ => Err(wrong_arity(arguments.name)),
    }
}

pub(super) fn select(arguments: &Arguments<'_>) -> Parsed {
    session_call(Session::Select(database(&arguments.words[1])?))
}

pub(super) fn time(arguments: &Arguments<'_>) -> Parsed {
    let now_ms = arguments.origin.now_ms;
    let parts = [now_ms / 1000, now_ms % 1000 * 1000].map(|part| Reply::text(part.to_string()));
    immediate(Reply::Array(parts.into()))
}

pub(super) fn cluster(arguments: &Arguments<'_>) -> Parsed {
    session_call(Session::Cluster(match arguments.subcommand {
        "slots" => ClusterQuery::Slots,
        "shards" => ClusterQuery::Shards,
        "nodes" => ClusterQuery::Nodes,
        "info" => ClusterQuery::Info,
        _ => ClusterQuery::Id,
    }))
}

pub(super) fn auth(arguments: &Arguments<'_>) -> Parsed {
    let (user, password) = match arguments.words {
        [_, password] => (None, password),
        [_, user, password] => (Some(user.clone()), password),
        _ => return syntax(),
    };
    session_call(Session::Authenticate { user, password: password.clone() })
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`
pub(super) fn hello(arguments: &Arguments<'_>) -> Parsed {
    let protocol = match arguments.words.get(1).map(|word| integer(word)) {
        None => None,
        Some(Some(2)) => Some(Protocol::Resp2),
        Some(Some(3)) => Some(Protocol::Resp3),
        Some(Some(_)) => return Err(Reply::Error("NOPROTO unsupported protocol version".into())),
        Some(None) => {
            return Err(Reply::error("Protocol version is not an integer or out of range"));
        }
    };

    let mut credentials = None;
    let mut name = None;
    let mut options = arguments.words.get(2..).unwrap_or_default();
    while let [option, after @ ..] = options {
        options = match after {
            [user, password, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                credentials = Some((user.clone(), password.clone()));
                rest
            }
            [word, rest @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                name = Some(validate_name(word)?);
                rest
            }
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::error(format_args!("Syntax error in HELLO option '{option}'")));
            }
        };
    }

    session_call(Session::Hello { protocol, credentials, name })
}

/// Validates a client name, which appears in the space-separated output of `CLIENT INFO`.
fn validate_name(word: &Bytes) -> Result<Bytes, Reply> {
    if word.iter().all(u8::is_ascii_graphic) {
        return Ok(word.clone());
    }
    Err(Reply::error("Client names cannot contain spaces, newlines or special characters."))
}

pub(super) fn client(arguments: &Arguments<'_>) -> Parsed {
    let operands = &arguments.words[2..];
    match arguments.subcommand {
        "id" => session_call(Session::Id),
        "getname" => session_call(Session::Name),
        "setname" => session_call(Session::SetName(validate_name(&operands[0])?)),
        "info" => session_call(Session::ClientInfo),
        "setinfo" => match &operands[0].to_ascii_lowercase()[..] {
            b"lib-name" | b"lib-ver" => immediate(Reply::OK),
            other => {
                let option = String::from_utf8_lossy(other);
                Err(Reply::error(format_args!("Unrecognized option '{option}'")))
            }
        },
        _ => match &operands[0].to_ascii_lowercase()[..] {
            b"on" | b"off" => immediate(Reply::OK),
            _ => syntax(),
        },
    }
}

pub(super) fn config(arguments: &Arguments<'_>) -> Parsed {
    session_call(Session::ConfigGet(arguments.words_from(2)))
}

pub(super) fn command(arguments: &Arguments<'_>) -> Parsed {
    immediate(match (arguments.subcommand, arguments.words.get(2..).unwrap_or_default()) {
        ("count", _) => Reply::count(ROWS.len()),
        ("list", _) => Reply::Array(ROWS.iter().map(|row| Reply::text(row.name)).collect()),
        ("getkeys", words) => keys_of(words)?,
        (_, []) => Reply::Array(ROWS.iter().map(Row::describe).collect()),
        (_, names) => {
            let describe = |name: &Bytes| row(name).map_or(Reply::Null, Row::describe);
            Reply::Array(names.iter().map(describe).collect())
        }
    })
}

/// Executes `COMMAND GETKEYS`.
fn keys_of(request: &[Bytes]) -> Result<Reply, Reply> {
    let row = row(&request[0]).ok_or_else(|| Reply::error("Invalid command specified"))?;
    if !matches_arity(row.arity, request.len()) {
        return Err(Reply::error("Invalid number of arguments specified for command"));
    }
    if row.name.starts_with("eval") {
        let count = integer(&request[2]).and_then(|count| usize::try_from(count).ok());
        let keys = count.and_then(|count| request[3..].get(..count));
        return Ok(Reply::Array(
            keys.unwrap_or_default().iter().cloned().map(Reply::Bulk).collect(),
        ));
    }
    let [first, last, step] = row.keys.map(|position| usize::try_from(position).ok());
    let (Some(first @ 1..), Some(step)) = (first, step) else {
        return Err(Reply::error("The command has no key arguments"));
    };
    let last = last.unwrap_or(request.len() - 1);
    let keys = request[first..=last].iter().step_by(step).cloned();
    Ok(Reply::Array(keys.map(Reply::Bulk).collect()))
}
