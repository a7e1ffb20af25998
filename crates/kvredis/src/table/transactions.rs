//! Parses transaction and script commands.

use super::keyspace::flush_mode;
use super::{Arguments, Parsed};
use crate::call::{Call, Control, Eval, ScriptCall};
use crate::reply::Reply;
use crate::script::{Script, ScriptId, no_script};

pub(super) fn watch(arguments: &Arguments<'_>) -> Parsed {
    let keys = arguments.words[1..].iter().map(|key| arguments.stored(key));
    Ok(Call::Control(Control::Watch(keys.collect())))
}

/// `EVAL script count [key ...] [argument ...]`, and its three other forms.
pub(super) fn eval(arguments: &Arguments<'_>) -> Parsed {
    const DIGEST_DIGITS: usize = 40;
    let is_digest = arguments.name.starts_with("evalsha");
    if is_digest && arguments.words[1].len() != DIGEST_DIGITS {
        return Err(no_script());
    }
    let count = usize::try_from(arguments.number(2)?)
        .map_err(|_| Reply::error("Number of keys can't be negative"))?;
    let (names, rest) = arguments.words[3..]
        .split_at_checked(count)
        .ok_or_else(|| Reply::error("Number of keys can't be greater than number of args"))?;
    let script = match is_digest {
        true => Err(ScriptId::parse(&arguments.words[1]).ok_or_else(no_script)?),
        false => Ok(Script::parse(arguments.word(1))?),
    };
    Ok(Call::Eval(Eval {
        is_read_only: arguments.name.ends_with("_ro"),
        script,
        names: names.to_vec(),
        keys: names.iter().map(|name| arguments.stored(name)).collect(),
        arguments: rest.to_vec(),
    }))
}

pub(super) fn script(arguments: &Arguments<'_>) -> Parsed {
    Ok(Call::Scripts(match (arguments.subcommand, &arguments.words[2..]) {
        ("load", words) => ScriptCall::Load(Script::parse(words[0].clone())?),
        ("exists", ids) => ScriptCall::Exists(ids.iter().map(|id| ScriptId::parse(id)).collect()),
        ("flush", mode) => flush_mode(mode)
            .map(|()| ScriptCall::Flush)
            .map_err(|_| Reply::error("SCRIPT FLUSH only support SYNC|ASYNC option"))?,
        // `SCRIPT KILL` is never needed, because the limits end every script.
        _ => return Err(Reply::Error("NOTBUSY No scripts in execution right now.".to_owned())),
    }))
}
