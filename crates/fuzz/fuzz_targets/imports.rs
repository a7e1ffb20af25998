//! Fuzzes the files of `kvctl import`: CSV, JSON, and the exports of etcd and Consul, in any encoding.
#![no_main]

use libfuzzer_sys::fuzz_target;

/// Flags that change how a file is parsed.
const FLAGS: [&[&str]; 4] = [
    &["--columns", "key,value,ttl"],
    &["--value-encoding", "base64", "--lease-ttl", "1h"],
    &["--key-column", "name", "--ignore-fields", "flags", "--allow-empty-values"],
    &["--from-line", "3"],
];

fuzz_target!(|input: &[u8]| {
    let path = std::env::temp_dir().join(format!("ringkv-fuzz-import-{}", std::process::id()));
    std::fs::write(&path, input).expect("the disk has free space");
    let name = path.to_str().expect("TMPDIR is valid UTF-8");
    let count_keys = |flags: &[&str]| kvctl::count_keys(&[&[name], flags].concat());

    let is_accepted = count_keys(&[]).is_some();
    assert_eq!(count_keys(&["--dry-run"]).is_some(), is_accepted, "a dry run predicts the import");

    for flags in FLAGS {
        let _ = count_keys(flags);
    }
    std::fs::remove_file(&path).expect("the file exists");
});
