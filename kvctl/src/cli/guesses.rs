//! Commands and flags that users of etcdctl, redis-cli, kubectl and cockroach are likely to try.
//!
//! These tables apply only after the parser has rejected a command line, so they never change a
//! valid command. A guess is rewritten only if it has one meaning. Any other guess is a usage error
//! whose hint names the right command.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

use crate::exit::Failure;

/// Each command, and the guesses that run it.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("--version", &["version"]),
    ("put", &["set"]),
    ("del", &["delete"]),
    ("scan", &["ls", "list"]),
    ("status", &["info", "cluster-info", "cluster info", "cluster status"]),
    ("check", &["health", "cluster health", "endpoint health"]),
    ("init", &["cluster init"]),
    ("completion", &["completions"]),
    ("node ls", &["nodes", "nodes ls", "nodes list", "node list", "cluster nodes"]),
    ("node ls", &["members", "member ls", "member list", "endpoint status"]),
    ("node show", &["node describe", "node get", "node info", "describe node"]),
    ("ring show", &["ring status"]),
    ("ring locate", &["locate", "cluster keyslot"]),
    ("join", &["node add", "node join"]),
    ("drain", &["node drain", "node decommission", "decommission"]),
    ("remove", &["node evict", "evict"]),
    ("replace", &["node replace"]),
    ("reweight", &["node reweight"]),
    ("rezone", &["node rezone"]),
    ("plan clear", &["plan discard"]),
    ("migrate ls", &["migrate list", "plan ls", "plan list", "plans", "migrations"]),
    ("migrate show", &["migrate status", "rollout status"]),
    ("migrate why", &["plan why"]),
    ("migrate watch", &["plan watch"]),
    ("migrate pause", &["plan pause"]),
    ("migrate resume", &["plan resume"]),
    ("migrate rollback", &["rollback", "plan rollback", "rollout undo"]),
    ("migrate throttle", &["throttle", "plan throttle"]),
    ("backup create", &["backup save", "snapshot save", "snapshot create"]),
    ("backup ls", &["backup list", "snapshot ls", "snapshot list"]),
    ("restore", &["backup restore"]),
    ("mirror", &["make-mirror"]),
    ("token create", &["token add"]),
    ("token ls", &["token list", "tokens"]),
    ("token revoke", &["token rm", "token delete", "token remove"]),
    ("limit ls", &["limit list", "limits"]),
    ("limit rm", &["limit del", "limit delete", "limit remove"]),
    ("settings", &["settings show", "settings ls", "settings list"]),
    ("scrub --status", &["scrub status"]),
    ("compact", &["defrag"]),
    ("bench", &["benchmark"]),
];

/// Guesses that are ambiguous or take other arguments, and their hint.
const COMMAND_HINTS: &[(&[&str], &str)] = &[
    (
        &["rm"],
        "`kvctl del KEY` deletes a key, `kvctl drain NODE` removes a live node, and \
         `kvctl remove NODE` evicts a dead node",
    ),
    (&["keys"], "`kvctl scan [PREFIX]` lists keys; it takes a prefix, not a pattern"),
    (&["exists", "ttl"], "`kvctl get KEY -o json` shows a key's version and expiry time"),
    (&["expire", "setex"], "`kvctl put KEY VALUE --ttl DURATION` writes a key that expires"),
    (&["lease"], "keys expire individually: use `kvctl put KEY VALUE --ttl DURATION`"),
    (&["setnx"], "`kvctl put KEY VALUE --if-absent` writes a key that does not exist yet"),
    (&["mget", "mset"], "`kvctl batch FILE` reads and writes several keys"),
    (&["multi", "transaction"], "`kvctl txn FILE` applies all operations or none"),
    (&["flushall", "flushdb"], "`kvctl del --all` deletes all keys"),
    (&["monitor", "subscribe"], "`kvctl watch [PREFIX]` streams changes to keys"),
    (&["incr", "incrby", "decr", "append"], "`kvctl batch FILE` runs increments and appends"),
    (&["scale"], "`kvctl join NODE` adds a node, and `kvctl drain NODE` removes one"),
    (&["top"], "`kvctl hot` shows the busiest keys"),
    (
        &["ping", "dbsize", "alarm", "cluster", "endpoint"],
        "`kvctl status` shows the cluster, and `kvctl check` runs health checks",
    ),
    (
        &["member", "describe", "node status", "ls nodes", "list nodes"],
        "`kvctl node ls` lists the nodes, and `kvctl node show NAME` shows one node",
    ),
    (
        &["add", "member add", "cluster meet"],
        "start kvnode with --seeds, then add the node with `kvctl join NODE`",
    ),
    (
        &["node remove", "node rm", "node delete", "member remove", "delete node"],
        "`kvctl drain NODE` removes a live node, and `kvctl remove NODE` evicts a dead node",
    ),
    (
        &["cordon", "uncordon", "maintenance", "move-leader"],
        "`kvctl node maintenance on NODE` moves leaderships off a node, and \
         `kvctl node maintenance off NODE` lets it lead again",
    ),
    (
        &["plan commit", "migrate apply", "migrate start"],
        "`kvctl plan apply` applies the staged changes",
    ),
    (
        &["plan status"],
        "`kvctl plan show` shows the staged changes, and `kvctl migrate show` shows an applied plan",
    ),
    (
        &["cancel", "plan cancel", "plan abort", "migrate abort"],
        "`kvctl plan clear` discards the staged changes, and `kvctl migrate cancel` cancels an \
         applied plan",
    ),
    (
        &["snapshot", "save", "bgsave", "dump"],
        "`kvctl backup create TARGET` writes a backup, and `kvctl restore TARGET` restores it into \
         an empty cluster",
    ),
    (&["backup rm", "backup delete"], "`kvctl backup prune TARGET` deletes old backups"),
    (
        &["config", "settings get", "settings set"],
        "`kvctl settings` shows the cluster settings, and its flags change them: see \
         `kvctl settings --help`",
    ),
    (&["auth", "user", "role", "acl"], "`kvctl token` manages access tokens and their scopes"),
    (&["cert", "certs"], "`kvctl credentials` creates and renews certificates"),
    (
        &["start", "up", "demo", "start-single-node"],
        "`kvctl dev up` starts a local cluster, and `kvnode` runs one node",
    ),
    (
        &["stop", "down", "dev down"],
        "Ctrl-C stops `kvctl dev up` and its nodes, and `kvctl dev stop NAME` stops one node",
    ),
];

const TTL_HINT: &str = "use `kvctl put KEY VALUE --ttl DURATION`";

/// A command (empty for all commands), flags that it does not have, and their hint.
const FLAG_HINTS: &[(&str, &[&str], &str)] = &[
    ("get", &["--from-key", "--keys-only", "--limit"], "`kvctl scan [PREFIX]` lists keys"),
    ("get", &["--print-value-only"], "`kvctl get KEY` prints only the value"),
    ("get", &["--watch"], "`kvctl watch [PREFIX]` streams changes to keys"),
    ("get", &["--stale"], "use `kvctl get KEY --consistency stale`"),
    ("put", &["--lease", "--ex", "--expires"], TTL_HINT),
    ("put", &["--nx"], "use `kvctl put KEY VALUE --if-absent`"),
    ("del", &["--recursive", "-r"], "use `kvctl del --prefix PREFIX`"),
    ("scan", &["--pattern", "--match"], "`kvctl scan [PREFIX]` takes a prefix, not a pattern"),
    ("node", &["--cluster"], "`kvctl node ls` always lists the whole cluster"),
    ("export", &["--prefix"], "pass the prefix after the file: `kvctl export FILE PREFIX`"),
    (
        "init",
        &["--nodes", "--data-size"],
        "`kvctl init --planned-nodes N --planned-data-size SIZE` chooses the number of partitions, \
         and --initial-nodes lists the nodes to start with",
    ),
    ("", &["--endpoint", "--host", "--url", "--server"], "use --endpoints HOST:PORT"),
    ("", &["--cacert"], "use --ca FILE"),
    ("", &["--certs-dir"], "use --credentials DIR"),
    ("", &["--token", "--password"], "use --token-file FILE, or set KVCTL_TOKEN"),
    ("", &["--write-out", "-w", "--format"], "use --output FORMAT"),
];

/// What to do with a command line that the parser rejected.
#[derive(Debug)]
pub enum Correction {
    /// Parse these arguments instead.
    Rewrite(Vec<OsString>),
    /// Report this usage error.
    Reject(Failure),
}

/// Looks up a rejected command line. `arguments` starts with the binary's name.
pub fn correct(root: &Command, arguments: &[OsString], error: &clap::Error) -> Option<Correction> {
    let words = command_words(root, arguments);
    let command = words.first().copied();

    match (error.kind(), command, error.get(ContextKind::InvalidArg)) {
        // etcdctl's `del PREFIX --prefix`. It is destructive, so it is not rewritten.
        (
            ErrorKind::InvalidValue,
            Some(Word { text: "del", .. }),
            Some(ContextValue::String(flag)),
        ) if flag.starts_with("--prefix") => {
            let failure = Failure::usage("--prefix needs a value");
            return Some(Correction::Reject(failure.with_hint("use `kvctl del --prefix PREFIX`")));
        }
        // redis-cli's `GET` and `SET`.
        (ErrorKind::InvalidSubcommand, Some(Word { index, text }), _)
            if text.bytes().all(|byte| byte.is_ascii_uppercase()) && !text.is_empty() =>
        {
            let mut rewritten = arguments.to_vec();
            rewritten[index].make_ascii_lowercase();
            return Some(Correction::Rewrite(rewritten));
        }
        (ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument, ..) => {}
        _ => return None,
    }

    // Two words first, so that `member list` takes precedence over `member`.
    let found =
        [2_usize, 1].into_iter().find_map(|count| correct_command(arguments, words.get(..count)?));
    found.or_else(|| match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(flag)) => correct_flag(arguments, command, flag),
        _ => None,
    })
}

/// An argument that is not a flag or a flag's value.
#[derive(Clone, Copy, Debug)]
struct Word<'a> {
    index: usize,
    text: &'a str,
}

/// The words before the first flag that is not global, without a leading `help`.
fn command_words<'a>(root: &Command, arguments: &'a [OsString]) -> Vec<Word<'a>> {
    let mut words = Vec::new();
    let mut rest = arguments.iter().enumerate().skip(1);
    while let Some((index, argument)) = rest.next() {
        let text = argument.to_str().unwrap_or_default();
        if argument.as_bytes().starts_with(b"-") {
            match root.get_arguments().find_map(|flag| values_after(flag, argument)) {
                Some(0) => {}
                Some(_) => {
                    rest.next();
                }
                None => break,
            }
        } else if text != "help" || !words.is_empty() {
            words.push(Word { index, text });
        }
    }
    words
}

/// The number of following arguments that belong to `argument`; `None` if `argument` is not `flag`.
fn values_after(flag: &Arg, argument: &OsStr) -> Option<usize> {
    let strip = |name: String| argument.as_bytes().strip_prefix(name.as_bytes());
    let long = flag.get_long().and_then(|long| strip(format!("--{long}")));
    let long = long.filter(|value| value.is_empty() || value.starts_with(b"="));
    let value = long.or_else(|| strip(format!("-{}", flag.get_short()?)))?;
    Some(usize::from(value.is_empty() && flag.get_action().takes_values()))
}

fn correct_command(arguments: &[OsString], words: &[Word<'_>]) -> Option<Correction> {
    let typed = words.iter().map(|word| word.text).collect::<Vec<_>>().join(" ");
    let is_typed = |guesses: &[&str]| guesses.contains(&typed.as_str());
    if let Some((_, hint)) = COMMAND_HINTS.iter().find(|(guesses, _)| is_typed(guesses)) {
        let failure = Failure::usage(format!("unrecognized subcommand '{typed}'"));
        return Some(Correction::Reject(failure.with_hint(*hint)));
    }
    let (command, _) = SYNONYMS.iter().find(|(_, guesses)| is_typed(guesses))?;
    let mut rewritten = Vec::new();
    for (index, argument) in arguments.iter().enumerate() {
        match words.iter().position(|word| word.index == index) {
            Some(0) => rewritten.extend(command.split(' ').map(OsString::from)),
            Some(_) => {}
            // `help` takes no flags.
            None if argument == "help" && command.starts_with('-') => {}
            None => rewritten.push(argument.clone()),
        }
    }
    Some(Correction::Rewrite(rewritten))
}

fn correct_flag(
    arguments: &[OsString],
    command: Option<Word<'_>>,
    flag: &str,
) -> Option<Correction> {
    let name = command.map_or("", |word| word.text);
    let mut rewritten = arguments.to_vec();

    match (name, flag) {
        (_, "--json") => {
            let argument = rewritten.iter_mut().find(|argument| **argument == "--json")?;
            *argument = "--output=json".into();
        }
        ("scan" | "watch", "--prefix") => make_prefix_positional(&mut rewritten)?,
        // The next attempt handles `--prefix` as a flag of `scan`.
        ("get", "--prefix" | "--keys-only") if prefix_flag(arguments).is_some() => {
            let index = command?.index;
            rewritten[index] = "scan".into();
            rewritten.retain(|argument| *argument != "--keys-only");
            if rewritten.len() == arguments.len() {
                rewritten.insert(index + 1, "--values".into());
            }
        }
        ("put", "EX" | "PX" | "ex" | "px") => {
            let failure = Failure::usage(format!("unexpected argument '{flag}'"));
            return Some(Correction::Reject(failure.with_hint(TTL_HINT)));
        }
        _ => {
            let (_, _, hint) = FLAG_HINTS.iter().find(|(owner, flags, _)| {
                (owner.is_empty() || *owner == name) && flags.contains(&flag)
            })?;
            let failure = Failure::usage(format!("unexpected argument '{flag}'"));
            return Some(Correction::Reject(failure.with_hint(*hint)));
        }
    }

    Some(Correction::Rewrite(rewritten))
}

/// The index of `--prefix` or `--prefix=VALUE`.
fn prefix_flag(arguments: &[OsString]) -> Option<usize> {
    let mut flags = arguments.iter().take_while(|it| **it != "--");
    flags.position(|it| *it == "--prefix" || it.as_bytes().starts_with(b"--prefix="))
}

/// Removes `--prefix`, which leaves its value as a positional argument.
fn make_prefix_positional(arguments: &mut Vec<OsString>) -> Option<()> {
    let index = prefix_flag(arguments)?;
    let flag = arguments.remove(index);
    if let Some(value) = flag.as_bytes().strip_prefix(b"--prefix=") {
        // After `--`, a value that starts with a dash is not a flag.
        arguments.extend([OsString::from("--"), OsStr::from_bytes(value).to_owned()]);
    }
    Some(())
}

#[cfg(test)]
mod tests;
