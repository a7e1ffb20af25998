//! Generates `docs/reference-kvctl.md` from the clap definitions, and checks that the file is
//! current.

use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use crate::cli::{Cli, GROUPS};

const INTRODUCTION: &str = "\
# kvctl reference

<!-- Generated from kvctl's help. To update: REWRITE=1 make one-unit NAME=reference -->

`kvctl` prints data on standard output, and progress and errors on standard error. See also the
[exit codes](errors.md#kvctl-exit-codes).

## Global options

Every command accepts these options and `--help`.
";

fn page() -> String {
    let mut root = Cli::command();
    root.build();
    let mut page = INTRODUCTION.to_owned();
    page.push_str(&table(root.get_arguments().filter(|arg| arg.is_global_set())));
    page.push_str("\n## Commands by task\n\n| Group | Commands |\n|---|---|\n");
    for (heading, names) in GROUPS {
        let links: Vec<String> =
            names.iter().map(|name| format!("[`{name}`](#kvctl-{name})")).collect();
        page.push_str(&format!("| {heading} | {} |\n", links.join(", ")));
    }
    for name in GROUPS.iter().flat_map(|(_, names)| names.iter()) {
        let command = root.find_subcommand(name).expect("GROUPS lists only commands");
        describe(&mut page, &root, command, 2);
    }
    page
}

/// Appends the section of `command` and those of its subcommands.
fn describe(page: &mut String, parent: &Command, command: &Command, level: usize) {
    if command.is_hide_set() || command.get_name() == "help" {
        return;
    }

    let name = command.get_bin_name().expect("set by build");
    let summary = command.get_about().unwrap_or_else(|| panic!("{name} has no help"));
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").split_whitespace().collect::<Vec<_>>().join(" ");
    let heading = "#".repeat(level);
    let summary = markdown(&summary.to_string());
    page.push_str(&format!("\n{heading} {name}\n\n{summary}.\n\nUsage: `{usage}`\n"));

    let is_inherited = |arg: &Arg| {
        parent.get_arguments().any(|it| it.is_global_set() && it.get_id() == arg.get_id())
    };
    page.push_str(&table(command.get_arguments().filter(|arg| !is_inherited(arg))));

    for subcommand in command.get_subcommands() {
        describe(page, command, subcommand, level + 1);
    }
}

/// Formats a table of the visible arguments; empty if there are none.
fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let is_listed =
        |arg: &&Arg| !arg.is_hide_set() && !matches!(arg.get_long(), Some("help" | "version"));
    let rows: String = arguments.filter(is_listed).map(row).collect();
    match rows.is_empty() {
        true => rows,
        false => format!("\n| Argument | Description |\n|---|---|\n{rows}"),
    }
}

fn row(arg: &Arg) -> String {
    let help = arg.get_help().unwrap_or_else(|| panic!("{arg} has no help"));
    let mut text = format!("{}.", markdown(help.to_string().trim_end_matches('.')));
    let mut append = |label: &str, values: Vec<String>| {
        if values.iter().any(|value| !value.is_empty()) {
            text.push_str(&format!(" {label}: `{}`.", values.join("`, `")));
        }
    };
    if arg.get_action().takes_values() {
        if !arg.is_hide_possible_values_set() {
            let values = arg.get_possible_values();
            append("Values", values.iter().map(|it| it.get_name().to_owned()).collect());
        }
        let defaults = arg.get_default_values().iter();
        append("Default", defaults.map(|it| it.display().to_string()).collect());
    }
    append("Environment", arg.get_env().iter().map(|it| it.display().to_string()).collect());
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    format!("| {short}`{arg}` | {} |\n", text.replace('|', "\\|"))
}

/// Converts help text to Markdown: flags become code, and markup characters outside code are
/// escaped.
fn markdown(help: &str) -> String {
    let help = match help.strip_suffix(']').and_then(|it| it.split_once(" [default: ")) {
        Some((text, default)) => format!("{text}. Default: {default}"),
        None => help.to_owned(),
    };
    let word = |word: &str| {
        let flag = word.trim_end_matches([',', '.', ';', ':', ')']);
        match flag.starts_with("--") {
            true => format!("`{flag}`{}", &word[flag.len()..]),
            false => word.replace('*', "\\*").replace('<', "\\<").replace('[', "\\["),
        }
    };
    let part = |(index, part): (usize, &str)| match index % 2 {
        0 => part.split(' ').map(word).collect::<Vec<_>>().join(" "),
        _ => part.to_owned(),
    };
    help.split('`').enumerate().map(part).collect::<Vec<_>>().join("`")
}

#[test]
fn the_reference_matches_the_help() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference-kvctl.md");
    let page = page();
    if std::env::var_os("REWRITE").is_some() {
        fs::write(&path, &page).expect("the page is writable");
    }
    let found = fs::read_to_string(&path).expect("the page exists");
    assert!(
        found == page,
        "docs/reference-kvctl.md is outdated: run `REWRITE=1 make one-unit NAME=reference`"
    );
}

#[test]
fn help_text_is_escaped_outside_code() {
    assert_eq!(
        markdown("Use * or `a --b *` with --now, A[:B] [default: --dir]"),
        "Use \\* or `a --b *` with `--now`, A\\[:B]. Default: `--dir`"
    );
}
