//! Tests of the grouped help, and of guessed commands and flags.

use super::{MACHINE, config, load_from};
use crate::config::Invocation;
use crate::config::declare::KEYS;
use crate::config::help::{GROUPS, SUMMARIES};
use crate::config::load::{command, flag};

fn printed(flags: &[&str]) -> String {
    match load_from(flags, &[], None) {
        Ok(Invocation::Print(text)) => text,
        other => panic!("{flags:?}: {other:?}"),
    }
}

#[test]
fn every_setting_is_in_exactly_one_group() {
    let mut declared: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
    let mut listed: Vec<&str> =
        GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    declared.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, declared, "add each setting to GROUPS");
}

#[test]
fn the_long_help_lists_every_setting_under_its_heading() {
    let help = printed(&["--help"]);
    let mut rest = help.as_str();
    for (heading, names) in GROUPS {
        let flags = names.iter().map(|name| format!("\n      {}", flag(name)));
        for part in std::iter::once(format!("\n{heading}:")).chain(flags) {
            rest = rest.split_once(&part).unwrap_or_else(|| panic!("no {part:?} in {help}")).1;
        }
    }
    assert!(rest.contains("Exit codes:"), "{help}");
}

#[test]
fn the_short_help_fits_on_one_screen() {
    let help = command(&MACHINE).term_width(80).render_help().to_string();
    assert!(help.lines().count() <= 40, "{help}");
    for (name, _) in SUMMARIES {
        assert!(help.contains(&flag(name)), "{name}: {help}");
    }
    assert!(!printed(&["-h"]).contains("--memtable-bytes"));
}

#[test]
fn guessed_commands_work_in_any_position() {
    assert_eq!(printed(&["version"]), printed(&["--version"]));
    assert_eq!(printed(&["--zone", "a", "version"]), printed(&["--version"]));
    assert_eq!(printed(&["help"]), printed(&["--help"]));
    assert_eq!(config(&["start", "--zone", "a"], &[], None), config(&["--zone", "a"], &[], None));
    assert_eq!(config(&["--name", "version"], &[], None).name.as_str(), "version");
}

#[test]
fn other_guesses_are_usage_errors_that_name_the_alternative() {
    let table: [(&[&str], &str); 7] = [
        (&["--replication-factor", "3"], "use `kvctl init`"),
        (&["init"], "use `kvctl init`"),
        (&["--zone", "a", "backup", "data"], "`kvnode backup --help`"),
        (&["start", "--join", "a:1"], "use --seeds"),
        (&["--port=1"], "use --client-addr"),
        (&["start", "now"], "unexpected argument 'now'"),
        (&["--insecure", "false"], "unexpected argument 'false'"),
    ];
    for (flags, expected) in table {
        let error = load_from(flags, &[], None).expect_err("a usage error");
        assert!(error.to_string().contains(expected), "{flags:?}: {error}");
        assert_eq!(error.exit_code(), 2, "{error}");
    }
}
