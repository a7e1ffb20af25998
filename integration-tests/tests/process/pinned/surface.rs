//! Every name that the last release documents still exists. Additions are allowed.
//!
//! `surface.txt` has one entry per line, which starts with its kind. An entry that the current
//! binaries do not list is probed, so a hidden alias counts.
//!
//! With `RINGKV_SURFACE_TO=FILE`, the tests append the names that they find to the file.
//! `scripts/pin-surface` keeps the documented names of that file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary, ports};
use integration_tests::plans::{kvctl_ok, wait_check};
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Request, Wire};
use serde_json::Value;

use super::Release;

type Entries = BTreeSet<String>;

const COMMAND_LINE_KINDS: &[&str] = &["command", "flag", "variable", "setting"];
const API_KINDS: &[&str] = &["route", "parameter", "field", "error", "output"];
const METRIC_KINDS: &[&str] = &["metric", "label"];
const REDIS_KINDS: &[&str] = &["redis"];
/// Names that no binary lists, such as a metric that appears only during a transfer. They are
/// looked up in the source.
const LITERAL_KINDS: &[&str] = &["literal"];

/// Commands whose JSON output is pinned, in the order in which they run. `DIR` stands for a
/// temporary directory.
const JSON_COMMANDS: &[&str] = &[
    "put pinned/key value --ttl 1h",
    "get pinned/key",
    "scan pinned/ --values",
    "status",
    "check",
    "node ls",
    "ring show",
    "settings",
    "backup create DIR",
    "backup ls DIR",
    "del pinned/key",
    "del --prefix pinned/ --yes",
];

/// Checks commands, flags, environment variables and settings.
pub(super) fn check_command_lines(release: Release) -> anyhow::Result<()> {
    let mut found = Entries::new();
    describe_command("kvctl", &mut found)?;
    describe_command("kvnode", &mut found)?;
    for line in run("kvnode --print-config")?.1.lines() {
        let unset = line.strip_prefix("# ").and_then(|line| line.strip_suffix(" is not set"));
        let set = line.split_once(" = ").map(|(name, _)| name).filter(|_| !line.starts_with('#'));
        found.extend(unset.or(set).map(|name| format!("setting {name}")));
    }
    let mut removed = Vec::new();
    for entry in missing(release, COMMAND_LINE_KINDS, &found)? {
        if !is_accepted(&entry)? {
            removed.push(entry);
        }
    }
    ensure!(removed.is_empty(), "no longer exists: {removed:#?}");

    // The probes depend on the wording of error messages.
    for entry in ["command kvctl nil", "flag kvctl get --nil", "flag kvnode --nil", "setting nil"] {
        ensure!(!is_accepted(entry)?, "the probe accepts `{entry}`, which never existed");
    }
    Ok(())
}

/// Loads the configuration file that the release printed.
pub(super) fn check_configuration_file(release: Release) -> anyhow::Result<()> {
    let directory = release.unpack()?;
    let (is_success, output) = load_configuration(&directory.path().join("kvnode.toml"))?;
    ensure!(is_success, "{output}");
    Ok(())
}

/// Checks routes, JSON fields, error codes and metrics.
pub(super) async fn check_api(release: Release) -> anyhow::Result<()> {
    let options = ClusterOptions { partitions: 4, is_secure: true, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let redis = ports::reserve()?;
    cluster.add_spare_with("z1", &["--redis-addr", &redis.address()]).await?;
    wait_check(&cluster, READY_DEADLINE).await?;

    let mut found = Entries::new();
    describe_api(
        &serde_json::from_slice(&cluster.http_get(0, "/openapi.json").await?)?,
        &mut found,
    )?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().display().to_string();
    for command in JSON_COMMANDS {
        let arguments = command.split(' ').map(|word| if word == "DIR" { &path } else { word });
        let arguments: Vec<&str> = arguments.chain(["-o", "json"]).collect();
        let output = kvctl_ok(&cluster, &arguments).await?;
        for document in serde_json::Deserializer::from_str(&output).into_iter() {
            describe_json(&format!("output kvctl {command}: "), &document?, &mut found);
        }
    }
    let mut removed = Vec::new();
    for entry in missing(release, API_KINDS, &found)? {
        if !is_served(&cluster, &entry).await {
            removed.push(entry);
        }
    }
    ensure!(removed.is_empty(), "no longer exists: {removed:#?}");
    ensure!(!is_served(&cluster, "route GET /v1/nil").await, "the probe accepts any route");

    // Some metrics appear with the first periodic update.
    wait_for("all pinned metrics", READY_DEADLINE, async || {
        let removed =
            missing_metrics(release, &cluster).await.map_err(|error| format!("{error:#}"))?;
        if removed.is_empty() { Ok(()) } else { Err(format!("no longer exists: {removed:#?}")) }
    })
    .await?;
    cluster.finish()
}

/// Checks the commands of the Redis port.
pub(super) async fn check_redis_commands(release: Release) -> anyhow::Result<()> {
    let port = ports::reserve()?;
    let arguments = vec!["--redis-addr".to_owned(), port.address()];
    let options = ClusterOptions {
        nodes: 1,
        partitions: 4,
        arguments,
        is_secure: false,
        ..Default::default()
    };
    let cluster = Cluster::start(options).await?;
    let list = Redis::connect(&port.address()).await?.call(&["COMMAND", "LIST"]).await?;
    let names = list.trim_matches(['[', ']']).split(", ");
    let found: Entries = names.map(|name| format!("redis {name}")).collect();
    let removed = missing(release, REDIS_KINDS, &found)?;
    ensure!(removed.is_empty(), "no longer exists: {removed:#?}");
    cluster.finish()
}

/// Searches the source for the names that no binary lists.
pub(super) fn check_literals(release: Release) -> anyhow::Result<()> {
    let mut source = String::new();
    for name in [
        "kvctl",
        "kvnode",
        "crates/backup",
        "crates/kvapi",
        "crates/launcher",
        "crates/loadgen",
        "crates/storage",
        "crates/studies",
    ] {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        read_source(&root.join(name).join("src"), &mut source)?;
    }
    let mut removed = pinned(release, LITERAL_KINDS)?;
    removed.retain(|entry| !source.contains(&format!("\"{}\"", split(entry).1)));
    ensure!(removed.is_empty(), "no longer exists: {removed:#?}");
    Ok(())
}

/// Splits an entry into its kind and the rest.
fn split(entry: &str) -> (&str, &str) {
    entry.split_once(' ').unwrap_or((entry, ""))
}

/// Returns the pinned entries of these kinds.
fn pinned(release: Release, kinds: &[&str]) -> anyhow::Result<Vec<String>> {
    let all_kinds =
        [COMMAND_LINE_KINDS, API_KINDS, METRIC_KINDS, REDIS_KINDS, LITERAL_KINDS].concat();
    let mut entries = Vec::new();
    let text = fs::read_to_string(release.fixture("surface.txt"))?;
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (kind, _) = split(line);
        ensure!(all_kinds.contains(&kind), "no test checks `{line}`");
        entries.extend(kinds.contains(&kind).then(|| line.to_owned()));
    }
    Ok(entries)
}

/// Returns the pinned entries of these kinds that are not in `found`.
fn missing(release: Release, kinds: &[&str], found: &Entries) -> anyhow::Result<Vec<String>> {
    if let Some(path) = std::env::var_os("RINGKV_SURFACE_TO") {
        let lines: String = found.iter().flat_map(|entry| [entry, "\n"]).collect();
        File::options().create(true).append(true).open(path)?.write_all(lines.as_bytes())?;
    }
    let mut entries = pinned(release, kinds)?;
    entries.retain(|entry| !found.contains(entry));
    Ok(entries)
}

/// Runs a command line of `kvnode` or `kvctl` that needs no cluster. Returns whether it succeeded,
/// and all its output.
fn run(line: &str) -> anyhow::Result<(bool, String)> {
    let (name, arguments) = split(line);
    run_with(name, arguments.split(' '))
}

fn run_with<'a>(
    name: &str,
    arguments: impl IntoIterator<Item = &'a str>,
) -> anyhow::Result<(bool, String)> {
    let binary = find_binary(name, &name.to_uppercase())?;
    let output = Command::new(binary).args(arguments).env_clear().output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8(text)?))
}

fn load_configuration(file: &Path) -> anyhow::Result<(bool, String)> {
    run_with("kvnode", ["--print-config", "--config", &file.display().to_string()])
}

/// Adds the flags, environment variables and subcommands in a command's help.
fn describe_command(command: &str, found: &mut Entries) -> anyhow::Result<()> {
    let (is_success, help) = run(&format!("{command} --help"))?;
    ensure!(is_success, "{command} --help: {help}");
    let mut section = "";
    for line in help.lines().filter(|line| !line.is_empty()) {
        let indent = line.len() - line.trim_start().len();
        let mut words = line.split([' ', ',', '[']).filter(|word| !word.is_empty());
        match (indent, section) {
            (0, _) => section = line,
            (2, _) if section == "Commands:" || section.ends_with(" commands:") => {
                if let Some(name) = words.next().filter(|name| *name != "help") {
                    found.insert(format!("command {command} {name}"));
                    describe_command(&format!("{command} {name}"), found)?;
                }
            }
            // Global options are listed once, and not for each subcommand.
            (_, "Global options:") if command != "kvctl" => {}
            (2 | 6, _) => {
                let flags = words.take_while(|word| word.starts_with('-'));
                let flags = flags.filter(|it| !["-h", "--help", "-V", "--version"].contains(it));
                found.extend(flags.map(|flag| format!("flag {command} {flag}")));
            }
            _ => {}
        }
    }
    let words: Vec<&str> = help.split_whitespace().collect();
    for pair in words.windows(2).filter(|pair| pair[0] == "[env:") {
        found.insert(format!("variable {}", pair[1].trim_end_matches(['=', ']'])));
    }
    Ok(())
}

/// Returns whether a binary accepts a command, flag or setting that its help does not list. No
/// probe runs the command.
fn is_accepted(entry: &str) -> anyhow::Result<bool> {
    Ok(match split(entry) {
        ("command", command) => run(&format!("{command} --help"))?.0,
        ("flag", line) => {
            let (_, output) = run(&format!("{line}=1 --help"))?;
            !output.contains("unexpected argument") && !output.contains("unrecognized subcommand")
        }
        ("setting", name) => {
            let file = tempfile::NamedTempFile::new()?;
            fs::write(file.path(), format!("{name} = 1"))?;
            !load_configuration(file.path())?.1.contains("unknown key")
        }
        _ => false,
    })
}

/// Returns whether a node serves a route that the OpenAPI document does not list.
async fn is_served(cluster: &Cluster, entry: &str) -> bool {
    let ("route", route) = split(entry) else { return false };
    let (method, path) = split(route);
    let methods = ["GET", "PUT", "POST", "DELETE"];
    let Some(method) = methods.into_iter().find(|it| *it == method) else { return false };
    let request = Request::new(method, path.replace(['{', '}'], ""));
    match Wire::new(cluster.node(0).client_address()).exchange(&request, READY_DEADLINE).await {
        Exchange::Responded(reply) => !reply
            .problem()
            .is_some_and(|it| ["no-such-route", "method-not-allowed"].contains(&it.code.as_str())),
        Exchange::NotSent(_) | Exchange::Lost(_) => false,
    }
}

/// Adds the routes of an OpenAPI document with their parameters and fields. Fields are named by
/// their paths in a body, because the names of schemas are not visible on the wire.
fn describe_api(api: &Value, found: &mut Entries) -> anyhow::Result<()> {
    let mut schemas = Schemas { api, found, open: Vec::new() };
    for (path, item) in members(&api["paths"]) {
        for (method, operation) in members(item) {
            let route = format!("{} {path}", method.to_uppercase());
            schemas.found.insert(format!("route {route}"));
            for parameter in elements(&operation["parameters"]) {
                let (location, name) = (text(&parameter["in"]), text(&parameter["name"]));
                schemas.describe(
                    &format!("parameter {route} {location} {name}"),
                    &parameter["schema"],
                );
            }
            let responses = members(&operation["responses"]).filter(|(it, _)| *it != "default");
            let responses = responses.map(|(status, response)| (status.as_str(), response));
            for (name, body) in responses.chain([("request", &operation["requestBody"])]) {
                for (_, content) in members(&body["content"]) {
                    schemas.describe(&format!("field {route} {name} $"), &content["schema"]);
                }
            }
        }
    }
    // These bodies belong to no single route, or are parts of streams.
    for name in ["Problem", "PartitionHead", "KeyChange", "Progress"] {
        schemas.describe(&format!("field {name} $"), &api["components"]["schemas"][name]);
    }
    let codes = api["components"]["schemas"]["ProblemCode"]["enum"].as_array();
    let codes = codes.context("the OpenAPI document has no error codes")?;
    found.extend(codes.iter().map(|code| format!("error {}", text(code))));
    Ok(())
}

struct Schemas<'a> {
    api: &'a Value,
    found: &'a mut Entries,
    /// The references that are being followed, to stop at a recursive schema.
    open: Vec<&'a str>,
}

impl<'a> Schemas<'a> {
    /// Adds a value with its type or its enumerated values, and everything inside it.
    fn describe(&mut self, path: &str, schema: &'a Value) {
        if let Some(reference) = schema["$ref"].as_str() {
            // Error codes are separate entries.
            if reference.ends_with("/ProblemCode") {
                self.found.insert(format!("{path}: string"));
            } else if !self.open.contains(&reference) {
                self.open.push(reference);
                self.describe(path, self.api.pointer(&reference[1..]).unwrap_or(&Value::Null));
                self.open.pop();
            }
        }
        let types = elements(&schema["type"]).chain([&schema["type"]]).filter_map(Value::as_str);
        self.found.extend(types.filter(|it| *it != "null").map(|it| format!("{path}: {it}")));
        self.found.extend(elements(&schema["enum"]).map(|value| format!("{path} = {value}")));
        for part in ["oneOf", "anyOf", "allOf"].into_iter().flat_map(|it| elements(&schema[it])) {
            self.describe(path, part);
        }
        for (name, property) in members(&schema["properties"]) {
            self.describe(&format!("{path}.{name}"), property);
        }
        for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
            if schema[keyword].is_object() {
                self.describe(&format!("{path}{suffix}"), &schema[keyword]);
            }
        }
    }
}

/// Adds the paths of all fields of a JSON document.
fn describe_json(path: &str, value: &Value, found: &mut Entries) {
    for (name, field) in members(value) {
        let path = format!("{path}.{name}");
        describe_json(&path, field, found);
        found.insert(path);
    }
    elements(value).for_each(|element| describe_json(&format!("{path}[]"), element, found));
}

/// Returns the pinned metrics and labels that no node exports.
async fn missing_metrics(release: Release, cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let mut found = Entries::new();
    for node in cluster.running() {
        for line in String::from_utf8(cluster.http_get(node, "/metrics").await?)?.lines() {
            if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
                found.insert(format!("metric {name_and_type}"));
            } else if let Some((name, labels)) = line.split_once('{') {
                let labels = labels.split(',').filter_map(|label| label.split_once("=\""));
                found.extend(labels.map(|(label, _)| format!("label {name} {label}")));
            }
        }
    }
    missing(release, METRIC_KINDS, &found)
}

/// Appends the Rust files below a directory, without their tests.
fn read_source(directory: &Path, source: &mut String) -> anyhow::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_stem().is_some_and(|stem| stem == "tests") {
            continue;
        }
        if path.is_dir() {
            read_source(&path, source)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            source.extend(fs::read_to_string(path)?.split("mod tests {").next());
        }
    }
    Ok(())
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
