//! Reading the configuration from flags, environment and file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command};

use super::declare::{Config, KEYS, Key, Source};
use super::error::ConfigError;
use super::machine::Machine;
use super::value::{Setting, Shape};

/// Prefix of all variables of the environment.
const PREFIX: &str = "KVNODE_";

const AFTER_HELP: &str = "\
Every option can also be set by an environment variable (--data-dir: KVNODE_DATA_DIR) or in the
configuration file (data_dir). Options take precedence over variables, variables over the file.

These commands work on the data directories of stopped nodes; each has its own --help:
  kvnode backup          Write a backup from data directories
  kvnode new-cluster-id  Turn copied data directories into a separate cluster
  kvnode unfence         Let a fenced node start again

Exit codes: 0 stopped on request; 1 runtime failure; 2 invalid option, variable, key or value;
3 cannot read the configuration file; 4 address is not loopback, without --credentials or --insecure;
5 cannot use the credentials; 10 cannot listen for clients; 11 cannot listen for other nodes;
12 data directory in use; 13 not a data directory of kvnode; 14 written by another version;
15 data directory damaged; 16 cannot read or write it; 17 cannot start a thread;
18 did not stop in time; 19 backup: partitions are missing; 20 backup: different histories;
21 fenced; 74 storage failure; 134 (SIGABRT) internal error.";

/// What the program was called for.
#[derive(Debug)]
pub enum Invocation {
    /// To run a node.
    Run(Box<Config>),
    /// To print this and end.
    Print(String),
}

/// Reads the configuration. The environment, files and machine are arguments so that tests have their own.
///
/// # Errors
/// [`ConfigError`] names what is wrong and where it stands.
pub fn load(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl Fn(&str) -> Option<OsString>,
    read_file: impl Fn(&Path) -> std::io::Result<String>,
    machine: &Machine,
) -> Result<Invocation, ConfigError> {
    let matches = match command(machine).try_get_matches_from(arguments) {
        Ok(matches) => matches,
        Err(error) => return usage(&error),
    };
    let environment = |name: &str| environment(name).filter(|value| !value.is_empty());
    let file = matches.get_one::<String>("config").map(PathBuf::from);
    let file = file.or_else(|| environment("KVNODE_CONFIG").map(PathBuf::from));
    let table = match file {
        None => None,
        Some(file) => {
            let table = read_table(&file, read_file)?;
            Some((file, table))
        }
    };
    let sources = Sources { matches: &matches, environment, table: &table };
    let config = Config::gather(&sources, machine)?.check()?;
    if matches.get_flag("print-config") {
        return Ok(Invocation::Print(config.to_toml()));
    }
    Ok(Invocation::Run(Box::new(config)))
}

fn command(machine: &Machine) -> Command {
    let version = env!("CARGO_PKG_VERSION");
    let mut command = Command::new("kvnode")
        .about("Run a ringkv storage node")
        .version(version)
        .after_help(AFTER_HELP)
        .arg(Arg::new("config").long("config").value_name("FILE").help("Configuration file (TOML)"))
        .arg(
            Arg::new("print-config")
                .long("print-config")
                .action(ArgAction::SetTrue)
                .help("Print the effective configuration as TOML and exit"),
        );
    for (key, default) in Config::defaults(machine).values() {
        // The command is made once in the life of a program, so that leaking its words costs nothing.
        let long: &'static str = key.name.replace('_', "-").leak();
        let help = match default.as_ref().and_then(shown) {
            // A default that depends on the machine is described by its rule.
            Some(default) if !key.help.contains("defaults to") => {
                format!("{} [default: {default}]", key.help.trim())
            }
            Some(_) | None => key.help.trim().to_owned(),
        };
        let mut argument = Arg::new(key.name).long(long).value_name("VALUE").help(help);
        argument = match key.shape {
            Shape::One => argument.action(ArgAction::Set),
            Shape::Many => argument.action(ArgAction::Append),
            Shape::Switch => argument
                .action(ArgAction::Set)
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true"),
        };
        command = command.arg(argument);
    }
    command
}

/// A default for people; none where it says nothing, as an empty list or `false`.
fn shown(default: &toml::Value) -> Option<String> {
    match default {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Boolean(false) => None,
        toml::Value::Array(values) if values.is_empty() => None,
        value => Some(value.to_string()),
    }
}

/// What clap has to say: help and version are asked for, the rest is an error of one line.
fn usage(error: &clap::Error) -> Result<Invocation, ConfigError> {
    let text = error.render().to_string();
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(Invocation::Print(text)),
        _ => {
            let line = text.lines().next().unwrap_or_default();
            let reason = line.strip_prefix("error: ").unwrap_or(line).to_owned();
            Err(ConfigError::Usage { reason })
        }
    }
}

fn read_table(
    file: &Path,
    read_file: impl Fn(&Path) -> std::io::Result<String>,
) -> Result<toml::Table, ConfigError> {
    let text =
        read_file(file).map_err(|source| ConfigError::File { file: file.to_owned(), source })?;
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
        let line = error.span().map(|span| text[..span.start].matches('\n').count() + 1);
        let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
        let reason = format!("{place}{}", error.message().replace('\n', " "));
        ConfigError::Syntax { file: file.to_owned(), reason }
    })?;
    match table.keys().find(|name| KEYS.iter().all(|key| key.name != *name)) {
        Some(key) => Err(ConfigError::UnknownKey { file: file.to_owned(), key: key.clone() }),
        None => Ok(table),
    }
}

struct Sources<'a, E> {
    matches: &'a ArgMatches,
    environment: E,
    table: &'a Option<(PathBuf, toml::Table)>,
}

impl<E: Fn(&str) -> Option<OsString>> Source for Sources<'_, E> {
    fn value<T: Setting>(&self, key: &Key) -> Result<Option<T>, ConfigError> {
        if let Some(values) = self.matches.get_many::<String>(key.name) {
            let text = values.cloned().collect::<Vec<_>>().join(",");
            let place = format!("--{}", key.name.replace('_', "-"));
            return from_text(key, place, &text).map(Some);
        }
        let variable = format!("{PREFIX}{}", key.name.to_ascii_uppercase());
        if let Some(value) = (self.environment)(&variable) {
            let text = value.to_string_lossy();
            return from_text(key, variable, &text).map(Some);
        }
        if let Some((file, table)) = self.table
            && let Some(value) = table.get(key.name)
        {
            return match T::from_toml(value) {
                Some(value) => Ok(Some(value)),
                None => Err(ConfigError::Value {
                    place: format!("{}: {}", file.display(), key.name),
                    found: value.to_string(),
                    expected: key.expected.to_owned(),
                }),
            };
        }
        Ok(None)
    }
}

fn from_text<T: Setting>(key: &Key, place: String, text: &str) -> Result<T, ConfigError> {
    T::from_text(text).ok_or_else(|| ConfigError::Value {
        place,
        found: text.to_owned(),
        expected: key.expected.to_owned(),
    })
}
