//! Tests for rules of the code base that the compiler does not check.

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::{Path, PathBuf};

    fn root() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
    }

    fn read(path: impl AsRef<Path>) -> String {
        let path = root().join(path);
        std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    /// The names of the workspace's crates, with their directories.
    fn members() -> BTreeMap<String, PathBuf> {
        let workspace = read("Cargo.toml");
        let list = workspace.split("members = [").nth(1).unwrap().split(']').next().unwrap();
        let paths = list.split('"').skip(1).step_by(2);
        paths.map(|path| (path.rsplit('/').next().unwrap().to_owned(), root().join(path))).collect()
    }

    fn crate_dir(name: &str) -> PathBuf {
        members().remove(name).unwrap_or_else(|| panic!("the workspace has no crate {name}"))
    }

    fn manifest(name: &str) -> String {
        read(crate_dir(name).join("Cargo.toml"))
    }

    #[test]
    fn the_pure_crates_depend_on_no_runtime_or_database() {
        let impure = ["tokio", "rocksdb", "axum", "reqwest", "hyper", "rustix", "socket2"];
        for name in
            ["placement", "migration", "kvcore", "kvadmin", "kvredis", "backup-format", "webui"]
        {
            let manifest = manifest(name);
            let dependencies = manifest.split("[dev-dependencies]").next().unwrap();
            for line in dependencies.lines() {
                let dependency = line.split(['.', ' ', '=']).next().unwrap_or_default();
                assert!(!impure.contains(&dependency), "{name} depends on {dependency}");
            }
        }
    }

    #[test]
    fn the_libraries_of_kvctl_parse_no_arguments_and_print_nothing() {
        for name in ["backup", "loadgen", "studies"] {
            assert!(!manifest(name).contains("clap"), "{name} depends on clap");
            visit(&crate_dir(name).join("src"), &["rs"], &mut |path, text| {
                for call in ["print!", "println!", "stdout()", "stderr()", "process::exit"] {
                    assert!(!text.contains(call), "{} has {call}", path.display());
                }
            });
        }
    }

    #[test]
    fn new_wire_types_can_grow() {
        let exempt = read(".config/exhaustive-wire-types.txt");
        let mut wire_types = 0;

        visit(&crate_dir("kvapi").join("src"), &["rs"], &mut |_, text| {
            for item in text.split("\n#[derive(").skip(1) {
                let item = item.split("\n}\n").next().unwrap();
                let mut lines =
                    item.lines().skip_while(|line| !line.starts_with(char::is_lowercase));
                let words: Vec<_> = lines.next().unwrap().split([' ', '(', '<']).collect();
                let ["pub", keyword @ ("struct" | "enum"), name, ..] = words[..] else { continue };

                let derives = item.split(")]").next().unwrap();
                if !derives.contains("Deserialize") {
                    continue;
                }

                wire_types += 1;
                if exempt.lines().any(|line| line == name) {
                    continue;
                }

                assert!(item.contains("#[non_exhaustive]"), "{name} is exhaustive");
                assert!(
                    keyword != "enum" || item.contains("#[serde(other)]"),
                    "{name} rejects new values"
                );
                // A node must not ignore a part of a request.
                let is_strict = item.contains("deny_unknown_fields");
                assert!(!is_strict || name.ends_with("Request"), "{name} rejects new fields");
            }
        });
        assert!(wire_types > 0);
    }

    #[test]
    fn dependencies_between_crates_point_one_way() {
        let allowed: &[(&str, &[&str])] = &[
            ("placement", &[]),
            ("migration", &["placement"]),
            ("kvcore", &["placement", "migration"]),
            ("kvredis", &["placement", "kvcore"]),
            ("kvadmin", &["placement", "migration", "kvcore", "kvapi"]),
            ("kvlua", &["kvredis"]),
            ("retry", &[]),
            ("kvapi", &["placement", "retry"]),
            ("backup-format", &["placement"]),
            ("storage", &["placement", "kvcore", "retry"]),
            // For its examples.
            ("webui", &["placement"]),
            (
                "kvnode",
                &[
                    "placement",
                    "migration",
                    "kvcore",
                    "kvadmin",
                    "kvredis",
                    "kvlua",
                    "kvapi",
                    "kvinput",
                    "retry",
                    "backup-format",
                    "storage",
                    "webui",
                    "allocator",
                    "machine",
                ],
            ),
            ("backup", &["placement", "kvapi", "kvinput", "backup-format", "retry", "machine"]),
            ("loadgen", &["placement", "kvapi"]),
            ("kvinput", &[]),
            ("studies", &["placement", "kvinput"]),
            (
                "kvctl",
                &[
                    "placement",
                    "kvadmin",
                    "kvapi",
                    "kvinput",
                    "retry",
                    "kvredis",
                    "backup-format",
                    "backup",
                    "launcher",
                    "loadgen",
                    "studies",
                    "allocator",
                ],
            ),
            (
                "bench",
                &["backup-format", "kvapi", "loadgen", "placement", "studies", "test-faults"],
            ),
            (
                "integration-tests",
                &[
                    "placement",
                    "migration",
                    "kvcore",
                    "kvadmin",
                    "kvapi",
                    "launcher",
                    "loadgen",
                    "storage",
                    "test-faults",
                ],
            ),
            ("test-faults", &[]),
            ("allocator", &[]),
            ("machine", &[]),
            ("launcher", &[]),
        ];
        for (name, allowed) in allowed {
            let manifest = manifest(name);
            let manifest = match manifest.split_once("[dev-dependencies]") {
                // Any crate may use the test clock, but only in its tests.
                Some((product, tests)) => product.to_owned() + &tests.replace("test-clock", ""),
                None => manifest,
            };

            for other in members().keys().filter(|other| other != name) {
                let named = manifest.lines().any(|line| line.starts_with(&format!("{other}.")));
                assert!(!named || allowed.contains(&other.as_str()), "{name} depends on {other}");
            }
        }
    }

    #[test]
    fn dirs_of_a_crate_depend_on_each_other_in_one_direction() {
        for name in [
            "kvcore", "kvadmin", "kvredis", "kvlua", "storage", "kvnode", "backup", "loadgen",
            "studies", "kvctl",
        ] {
            let source = crate_dir(name).join("src");
            let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
            visit(&source, &["rs"], &mut |path, text| {
                let inside = path.strip_prefix(&source).unwrap();
                if inside
                    .components()
                    .any(|part| part.as_os_str().to_str().unwrap().contains("test"))
                {
                    return;
                }
                let module =
                    inside.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
                let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                let code = code.lines().filter(|line| !line.trim_start().starts_with("//"));
                let used = code.flat_map(|line| line.split("crate::").skip(1));
                let used = used.filter_map(|path| path.split(|it: char| !is_in_name(it)).next());
                let others = used.filter(|other| *other != module).map(str::to_owned);
                uses.entry(module.to_owned()).or_default().extend(others);
            });
            // Repeatedly remove modules that depend on no remaining module. The rest are in a
            // cycle, or depend on one.
            while let Some(free) =
                uses.iter().find(|(_, used)| used.iter().all(|it| !uses.contains_key(it)))
            {
                let free = free.0.clone();
                uses.remove(&free);
            }
            assert!(uses.is_empty(), "{name} has a dependency cycle: {uses:#?}");
        }
    }

    fn is_in_name(character: char) -> bool {
        character.is_alphanumeric() || character == '_'
    }

    #[test]
    fn bincode_is_used_in_one_file() {
        let mut users = Vec::new();
        for dir in members().values() {
            visit(&dir.join("src"), &["rs"], &mut |path, text| {
                if text.contains(concat!("bincode", "::")) {
                    users.push(path.to_path_buf());
                }
            });
        }
        assert_eq!(users, [root().join("crates/kvcore/src/codec.rs")]);
    }

    #[test]
    fn every_alert_has_its_runbook() {
        let alerts = read("deploy/alerts.yml");
        let alerts: BTreeSet<_> =
            alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
        let runbooks = read("docs/runbooks.md");
        let runbooks = runbooks.lines().filter_map(|line| line.strip_prefix("## "));
        assert_eq!(alerts, runbooks.collect());
    }

    #[test]
    fn every_metric_that_dashboard_alerts_and_documentation_name_exists() {
        let names = |text: &str| -> BTreeSet<String> {
            let is_in_name = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '_';
            let words = text.split(|it| !is_in_name(it)).filter(|it| it.starts_with("ringkv_"));
            // A digit after the prefix marks a file name with a version, not a metric.
            words
                .filter(|it| !it["ringkv_".len()..].starts_with(char::is_numeric))
                .map(str::to_owned)
                .collect()
        };
        let mut existing = BTreeSet::new();
        for dir in ["kvnode/src", "crates/kvadmin/src", "crates/storage/src"] {
            visit(&root().join(dir), &["rs"], &mut |_, text| existing.extend(names(text)));
        }
        let mut named = BTreeSet::new();
        for dir in ["deploy", "docs"] {
            visit(&root().join(dir), &["json", "md", "yml"], &mut |_, text| {
                named.extend(names(text))
            });
        }
        let exists = |name: &str| {
            let histogram_suffixes = ["_bucket", "_sum", "_count"].into_iter();
            let family = histogram_suffixes.filter_map(|it| name.strip_suffix(it)).next();
            existing.contains(name) || family.is_some_and(|it| existing.contains(it))
        };
        // A trailing underscore marks a prefix pattern, such as `ringkv_store_*`.
        named.retain(|name| !exists(name) && !name.ends_with('_'));
        assert!(named.is_empty(), "there is no {named:?}");
    }

    #[test]
    fn every_feature_has_a_process_test_in_every_run() {
        // These modules vary faults and commands that the others cover one by one.
        const NO_FEATURES: [&str; 2] = ["kill_matrix", "operator_walk"];
        let slow = read(".config/slow-tests.txt");
        let dir = root().join("integration-tests/tests/process");

        let mut has_quick_test: BTreeMap<String, bool> = BTreeMap::new();
        visit(&dir, &["rs"], &mut |path, text| {
            let path = path.strip_prefix(&dir).unwrap().to_str().unwrap();
            let module = path.split(['/', '.']).next().unwrap();
            for name in test_names(text) {
                let is_listed = |line: &str| {
                    line.starts_with(&format!("{module}::")) && line.ends_with(&format!("::{name}"))
                };
                *has_quick_test.entry(module.to_owned()).or_default() |=
                    !slow.lines().any(is_listed);
            }
        });

        assert!(has_quick_test.contains_key("scrub"));
        has_quick_test
            .retain(|module, has_one| !*has_one && !NO_FEATURES.contains(&module.as_str()));
        assert!(has_quick_test.is_empty(), "all tests of {:?} are slow", has_quick_test.keys());
    }

    fn test_names(source: &str) -> impl Iterator<Item = &str> {
        let tests = source
            .split("#[")
            .filter(|it| it.starts_with("test]") || it.starts_with("tokio::test"));
        tests.filter_map(|test| test.split_once("fn ")?.1.split('(').next())
    }

    #[test]
    fn the_released_binaries_optimize_every_crate() {
        let manifest = read("Cargo.toml");
        let (release, dist) = manifest.split_once("[profile.dist]").unwrap();
        let (_, release) = release.split_once("[profile.release.package]").unwrap();
        let (shipped, _) = release.split_once("# Only tests and benchmarks link these.").unwrap();

        for (name, _) in shipped.lines().filter_map(|line| line.split_once(".opt-level = ")) {
            assert!(
                dist.contains(&format!("\n{name}.opt-level = 2\n")),
                "profile.dist lacks {name}"
            );
        }
    }

    /// A renamed test would silently drop out of the schedule.
    #[test]
    fn every_test_that_the_schedule_names_exists() {
        let (slow, schedule) = (read(".config/slow-tests.txt"), read(".config/nextest.toml"));
        let slow = slow.lines().filter(|line| !line.starts_with('#'));
        let scheduled = schedule.split("test(=").skip(1).filter_map(|rest| rest.split(')').next());
        let mut missing: BTreeSet<&str> =
            slow.chain(scheduled).filter_map(|path| path.rsplit("::").next()).collect();
        assert!(!missing.is_empty());
        for dir in members().values() {
            visit(dir, &["rs"], &mut |_, text| {
                for word in text.split(|it| !is_in_name(it)) {
                    missing.remove(word);
                }
            });
        }
        assert!(missing.is_empty(), "there is no test named {missing:?}");
    }

    #[test]
    fn the_main_file_of_the_node_stays_small() {
        let lines = read("kvnode/src/main.rs").lines().count();
        assert!(lines <= 60, "kvnode/src/main.rs has {lines} lines");
    }

    #[test]
    fn no_test_is_ignored_or_expected_to_panic() {
        let marks = [concat!("#[", "ignore"), concat!("#[", "should_panic")];
        for dir in members().values() {
            visit(dir, &["rs"], &mut |path, text| {
                for mark in marks {
                    assert!(!text.contains(mark), "{} has {mark}", path.display());
                }
            });
        }
    }

    /// Calls `visitor` with the path and content of every file below `dir` that has one of
    /// `extensions`.
    fn visit(dir: &Path, extensions: &[&str], visitor: &mut dyn FnMut(&Path, &str)) {
        let entries =
            std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        for entry in entries.map(|entry| entry.unwrap().path()) {
            if entry.is_dir() {
                visit(&entry, extensions, visitor);
            } else if extensions.iter().any(|it| entry.extension() == Some(it.as_ref())) {
                visitor(&entry, &std::fs::read_to_string(&entry).unwrap());
            }
        }
    }
}
