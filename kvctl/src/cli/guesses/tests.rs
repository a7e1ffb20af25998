//! Tests of guessed commands and flags.

use super::*;
use crate::cli::{Cli, ParseError, command, parse};
use crate::exit::Exit;

fn arguments(line: &str) -> Vec<OsString> {
    std::iter::once("kvctl").chain(line.split_whitespace()).map(OsString::from).collect()
}

fn parsed(line: &str) -> Result<Cli, ParseError> {
    parse(arguments(line))
}

/// The help or the version that a command line prints.
fn printed(line: &str) -> String {
    match parsed(line) {
        Err(ParseError::Clap(error)) if !error.use_stderr() => error.render().to_string(),
        other => panic!("{line}: {other:?}"),
    }
}

fn hint(line: &str) -> String {
    match parsed(line) {
        Err(ParseError::Guess(Failure { exit: Exit::Usage, hint: Some(hint), .. })) => hint,
        other => panic!("{line}: {other:?}"),
    }
}

fn check_same(guess: &str, real: &str) {
    let (left, right) = (parsed(guess).expect(guess), parsed(real).expect(real));
    assert_eq!(format!("{left:?}"), format!("{right:?}"), "{guess}");
}

#[test]
fn every_synonym_runs_its_command() {
    for (real, guesses) in SYNONYMS {
        let expected = printed(&format!("{real} --help"));
        for guess in *guesses {
            assert_eq!(printed(&format!("{guess} --help")), expected, "{guess}");
        }
    }
    assert_eq!(printed("version"), format!("kvctl {}\n", env!("CARGO_PKG_VERSION")));
    assert_eq!(printed("help rollback"), printed("help migrate rollback"));
}

#[test]
fn a_synonym_keeps_its_arguments() {
    check_same("set set delete --ttl 1h", "put set delete --ttl 1h");
    check_same("node drain n1 n2 --now", "drain n1 n2 --now");
    check_same("backup restore dir name", "restore dir name");
    check_same("rollback 3 --yes", "migrate rollback 3 --yes");
}

#[test]
fn global_flags_may_precede_or_split_a_guess() {
    for flags in ["--endpoints a:1", "--endpoints=a:1", "-o json", "-ojson", "--ca ls --timeout 1s"]
    {
        check_same(&format!("{flags} member list"), &format!("{flags} node ls"));
        check_same(&format!("node {flags} drain n1"), &format!("{flags} drain n1"));
        check_same(&format!("{flags} get --prefix a"), &format!("{flags} scan --values a"));
        assert_eq!(hint(&format!("{flags} rm k")), hint("rm k"));
    }
    check_same("--json nodes", "-o json node ls");
    check_same("status --json", "status -o json");
}

#[test]
fn a_prefix_flag_selects_keys_to_list_or_watch() {
    check_same("get --prefix a/", "scan --values a/");
    check_same("get a/ --prefix --limit 2", "scan --values a/ --limit 2");
    check_same("get --keys-only --prefix a/", "scan a/");
    check_same("get --prefix=--reverse", "scan --values -- --reverse");
    check_same("ls --prefix a/", "scan a/");
    check_same("watch a/ --prefix", "watch a/");
}

#[test]
fn the_spellings_of_redis_cli_and_etcdctl_work_or_get_a_hint() {
    check_same("SET Key VALUE", "put Key VALUE");
    check_same("GET KEY", "get KEY");
    assert_eq!(printed("help version"), printed("version"));
    assert_eq!(hint("set a 1 EX 10"), TTL_HINT);
    assert_eq!(hint("del a/ --prefix"), "use `kvctl del --prefix PREFIX`");
    assert_eq!(hint("member list -w table"), "use --output FORMAT");
}

#[test]
fn a_key_is_never_taken_for_a_guess() {
    for key in ["nodes", "--prefix", "--json"] {
        let cli = parsed(&format!("get -- {key}")).expect(key);
        assert!(matches!(cli.command, crate::cli::Command::Get(_)), "{key}");
    }
}

#[test]
fn every_ambiguous_guess_is_a_usage_error_with_its_hint() {
    for (guesses, expected) in COMMAND_HINTS {
        for guess in *guesses {
            assert_eq!(hint(&format!("{guess} x")), *expected, "{guess}");
        }
    }
    for (owner, flags, expected) in FLAG_HINTS {
        for flag in *flags {
            assert_eq!(hint(&format!("{owner} {flag} x")), *expected, "{owner} {flag}");
        }
    }
}

#[test]
fn hints_name_only_commands_and_flags_that_exist() {
    let mut root = command();
    root.build();
    let hints = COMMAND_HINTS.iter().map(|it| it.1).chain(FLAG_HINTS.iter().map(|it| it.2));
    for line in hints.flat_map(|hint| hint.split('`')).filter_map(|it| it.strip_prefix("kvctl ")) {
        let mut current = &root;
        for word in line.split(' ') {
            if let Some(long) = word.strip_prefix("--") {
                assert!(current.get_arguments().any(|it| it.get_long() == Some(long)), "{line}");
            } else if current.has_subcommands() {
                current = current.find_subcommand(word).expect(line);
            }
        }
    }
}

#[test]
fn other_mistakes_keep_the_error_of_the_parser() {
    for line in ["stauts", "node frobnicate", "get k --nil", "set", "--nil ls"] {
        assert!(matches!(parsed(line), Err(ParseError::Clap(it)) if it.use_stderr()), "{line}");
    }
}
