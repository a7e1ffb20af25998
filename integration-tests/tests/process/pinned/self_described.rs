//! Every name in the last release's `--help`, `--print-config` and OpenAPI document still exists.
//! Additions are allowed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, find_binary, released_binary};
use serde_json::Value;

type Entries = BTreeSet<String>;

/// The routes whose removal has an upgrade step in the changelog.
const REMOVED_ROUTES: [&str; 1] = ["POST /v1/multiplex"];

/// Checks commands, flags, environment variables and settings.
pub(super) fn check_command_lines(commit: &str) -> anyhow::Result<()> {
    let released = command_lines(|name| released_binary(name, commit))?;
    let current = command_lines(|name| find_binary(name, &name.to_uppercase()))?;
    check_subset(&released, &current, "flag kvctl put --ttl")
}

/// Checks routes, parameters, JSON fields and error codes.
pub(super) async fn check_api(commit: &str) -> anyhow::Result<()> {
    let mut released = Box::pin(api_of(released_binary("kvnode", commit)?)).await?;
    released.retain(|entry| !REMOVED_ROUTES.iter().any(|route| entry.contains(route)));

    let current = Box::pin(api_of(find_binary("kvnode", "KVNODE")?)).await?;
    check_subset(&released, &current, "field POST /v1/batch request $.ops[].min: integer")
}

/// `sample` shows that the release's names were found at all.
fn check_subset(released: &Entries, current: &Entries, sample: &str) -> anyhow::Result<()> {
    ensure!(released.contains(sample), "the release's names lack `{sample}`");

    let removed: Vec<_> = released.difference(current).collect();
    ensure!(removed.is_empty(), "no longer exists: {removed:#?}");
    Ok(())
}

fn command_lines(locate: impl Fn(&str) -> anyhow::Result<PathBuf>) -> anyhow::Result<Entries> {
    let kvnode = locate("kvnode")?;
    let mut found = Entries::new();
    describe_command(&locate("kvctl")?, "kvctl", &mut found)?;
    describe_command(&kvnode, "kvnode", &mut found)?;

    for line in run(&kvnode, ["--print-config"])?.lines() {
        let unset = line.strip_prefix("# ").and_then(|line| line.strip_suffix(" is not set"));
        let set = line.split_once(" = ").map(|(name, _)| name).filter(|_| !line.starts_with('#'));
        found.extend(unset.or(set).map(|name| format!("setting {name}")));
    }
    Ok(found)
}

async fn api_of(kvnode: PathBuf) -> anyhow::Result<Entries> {
    let options = ClusterOptions { nodes: 1, binary: Some(kvnode), ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let document = cluster.http_get(0, "/openapi.json").await?;
    cluster.finish()?;

    let mut found = Entries::new();
    describe_api(&serde_json::from_slice(&document)?, &mut found)?;
    Ok(found)
}

/// Runs a command that needs no cluster, and returns its output.
fn run<'a>(binary: &Path, arguments: impl IntoIterator<Item = &'a str>) -> anyhow::Result<String> {
    let mut command = Command::new(binary);
    let output = command.args(arguments).env_clear().output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Adds the flags, environment variables and subcommands in a command's help.
fn describe_command(binary: &Path, command: &str, found: &mut Entries) -> anyhow::Result<()> {
    let help = run(binary, command.split(' ').skip(1).chain(["--help"]))?;
    let mut section = "";
    for line in help.lines().filter(|line| !line.is_empty()) {
        let indent = line.len() - line.trim_start().len();
        let mut words = line.split([' ', ',', '[']).filter(|word| !word.is_empty());
        match (indent, section) {
            (0, _) => section = line,
            (2, _) if section == "Commands:" || section.ends_with(" commands:") => {
                if let Some(name) = words.next().filter(|name| *name != "help") {
                    found.insert(format!("command {command} {name}"));
                    describe_command(binary, &format!("{command} {name}"), found)?;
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

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
