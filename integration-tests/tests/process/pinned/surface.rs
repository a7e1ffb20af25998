//! The names that only the last release's manual lists still exist. Additions are allowed.
//!
//! `surface.txt` has one entry per line, which starts with its kind. With `RINGKV_SURFACE_TO=FILE`, the
//! tests append the names that they find to the file. `scripts/pin-surface` keeps the documented ones.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary, ports};
use integration_tests::plans::{kvctl_ok, wait_check};
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use serde_json::Value;

use super::Release;

type Entries = BTreeSet<String>;

const SETTING_KINDS: &[&str] = &["setting"];
const OUTPUT_KINDS: &[&str] = &["output"];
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

/// Checks the aliases of settings.
pub(super) fn check_setting_aliases(release: Release) -> anyhow::Result<()> {
    for entry in pinned(release, SETTING_KINDS)? {
        ensure!(is_setting(split(&entry).1)?, "no longer exists: {entry}");
    }

    // The probe depends on the wording of an error message.
    ensure!(!is_setting("nil")?, "the probe accepts a setting that never existed");
    Ok(())
}

/// Loads the configuration file that the release printed.
pub(super) fn check_configuration_file(release: Release) -> anyhow::Result<()> {
    let directory = release.unpack()?;
    let (is_success, output) = load_configuration(&directory.path().join("kvnode.toml"))?;
    ensure!(is_success, "{output}");
    Ok(())
}

/// Checks the JSON output of `kvctl`, and the metrics.
pub(super) async fn check_output(release: Release) -> anyhow::Result<()> {
    let options = ClusterOptions { partitions: 4, is_secure: true, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let redis = ports::reserve()?;
    cluster.add_spare_with("z1", &["--redis-addr", &redis.address()]).await?;
    wait_check(&cluster, READY_DEADLINE).await?;

    let mut found = Entries::new();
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
    let removed = missing(release, OUTPUT_KINDS, &found)?;
    ensure!(removed.is_empty(), "no longer exists: {removed:#?}");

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
        [SETTING_KINDS, OUTPUT_KINDS, METRIC_KINDS, REDIS_KINDS, LITERAL_KINDS].concat();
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

/// Returns whether `kvnode` accepts a file, and all its output.
fn load_configuration(file: &Path) -> anyhow::Result<(bool, String)> {
    let mut kvnode = Command::new(find_binary("kvnode", "KVNODE")?);
    let output = kvnode.args(["--print-config", "--config"]).arg(file).env_clear().output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8(text)?))
}

fn is_setting(name: &str) -> anyhow::Result<bool> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), format!("{name} = 1"))?;
    Ok(!load_configuration(file.path())?.1.contains("unknown key"))
}

/// Adds the paths of all fields of a JSON document.
fn describe_json(path: &str, value: &Value, found: &mut Entries) {
    for (name, field) in value.as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        describe_json(&path, field, found);
        found.insert(path);
    }
    for element in value.as_array().into_iter().flatten() {
        describe_json(&format!("{path}[]"), element, found);
    }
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
