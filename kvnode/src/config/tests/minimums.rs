//! Tests of sizes and rates that are given without their unit.

use super::{Invocation, config, load_from};

#[test]
fn a_size_without_its_unit_is_raised_with_a_warning() {
    let table = [
        ("compaction_bytes_per_second", "16MiB"),
        ("memtable_bytes", "16MiB"),
        ("wal_bytes_max", "64MiB"),
        ("block_cache_bytes", "32MiB"),
        ("log_retain_bytes_max", "16MiB"),
        ("log_truncate_bytes", "64KiB"),
    ];
    for (name, raised) in table {
        let file = format!("{name} = 40");
        let mut config = config(&[], &[], Some(&file));
        let warnings = config.raise_tiny_sizes();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains(name) && warnings[0].contains("\"40MiB\""), "{warnings:?}");
        let line = format!("\n{name} = \"{raised}\"\n");
        assert!(config.to_toml().contains(&line), "{name}");
        let Ok(Invocation::Print(text)) = load_from(&["--print-config"], &[], Some(&file)) else {
            panic!("{name} is rejected");
        };
        assert!(text.starts_with("# warning: raised ") && text.contains(&line), "{text}");
    }
}

#[test]
fn raised_log_sizes_stay_in_order() {
    for retained in ["--log-retain-bytes-max=16", "--log-retain-bytes-max=2KiB"] {
        let mut config = config(&["--log-truncate-bytes=1", retained], &[], None);
        assert!(!config.raise_tiny_sizes().is_empty());
        assert!(config.log_truncate_bytes.get() >= 1 << 10);
        config.check().expect("the raised values are valid");
    }
}

#[test]
fn defaults_and_small_sizes_that_work_are_kept() {
    let small = [
        "--compaction-bytes-per-second=64KiB",
        "--memtable-bytes=1MiB",
        "--block-cache-bytes=1KiB",
        "--log-truncate-bytes=4KiB",
        "--log-retain-bytes-max=8KiB",
        "--log-cache-bytes=1",
        "--disk-reserve-bytes=1",
    ];
    for flags in [&small[..], &["--memory-bytes=128MiB"][..]] {
        let given = config(flags, &[], None);
        let mut raised = given.clone();
        assert!(raised.raise_tiny_sizes().is_empty());
        assert_eq!(raised, given);
    }
}
