//! Generates `docs/reference-kvnode.md` from the declarations of the settings.

use std::path::Path;
use std::{env, fs};

use super::MACHINE;
use crate::config::declare::KEYS;
use crate::config::load::{display_default, flag, variable};
use crate::config::{Config, Machine, MemorySource};

const INTRODUCTION: &str = "\
# kvnode settings

<!-- Generated from kvnode/src/config/declare.rs. To update it, run kvnode's unit tests with REWRITE=1. -->

A flag takes precedence over an environment variable, and a variable over the configuration file. Name the file with
`--config` or `KVNODE_CONFIG`. `kvnode --print-config` prints the effective values, including derived defaults. See
[Configuration](configuration.md) and [Sizing](sizing.md#defaults) for guidance.

[Values](configuration.md#values) lists the forms of sizes, durations and lists.

| Setting | Flag | Variable | Default | Meaning |
|---|---|---|---|---|
";

const ALIASES: &str = "
## Aliases

These names are also accepted as flags, variables and keys. Giving a setting under both of its names in one place is an
error.

| Alias | Setting |
|---|---|
";

fn reference(machine: &Machine) -> String {
    let settings = Config::defaults(machine).values().into_iter().map(|(key, default)| {
        let default = match default {
            _ if key.has_derived_default() => "derived".to_owned(),
            Some(toml::Value::Boolean(value)) => format!("`{value}`"),
            value => value
                .as_ref()
                .and_then(display_default)
                .map_or_else(|| "none".to_owned(), |it| format!("`{it}`")),
        };
        let (name, help) = (key.name, key.help.trim());
        format!("| `{name}` | `{}` | `{}` | {default} | {help} |\n", flag(name), variable(name))
    });
    let aliases =
        KEYS.iter().filter_map(|key| Some(format!("| `{}` | `{}` |\n", key.alias?, key.name)));
    [INTRODUCTION, &settings.collect::<String>(), ALIASES, &aliases.collect::<String>()].concat()
}

#[test]
fn the_reference_matches_the_settings() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference-kvnode.md");
    let generated = reference(&MACHINE);
    if env::var_os("REWRITE").is_some() {
        fs::write(&path, &generated).expect("the reference is writable");
    }
    let found = fs::read_to_string(&path).expect("the reference is readable");
    assert_eq!(found, generated, "the reference is outdated: run this test with REWRITE=1");
}

#[test]
fn the_reference_does_not_depend_on_the_machine() {
    let small = Machine {
        memory_bytes: 256 << 20,
        memory_source: MemorySource::Cgroup,
        cpus: 1,
        descriptors: 1024,
    };
    assert_eq!(reference(&small), reference(&MACHINE));
    // The host name is not part of `Machine`.
    assert!(reference(&MACHINE).contains("| `KVNODE_NAME` | derived |"));
}
