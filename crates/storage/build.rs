//! Compiles the C++ extensions to RocksDB's C API against the headers of the linked RocksDB
//! version.

fn main() {
    const SOURCES: [&str; 11] = [
        "src/blob_tags.cc",
        "src/compaction/rate.cc",
        "src/compaction/tombstones.cc",
        "src/inspect.cc",
        "src/internals.cc",
        "src/log/tables.cc",
        "src/memtable.cc",
        "src/page/without_blobs.cc",
        "src/readahead.cc",
        "src/stopped/flushed.cc",
        "src/trash.cc",
    ];
    SOURCES.iter().for_each(|source| println!("cargo:rerun-if-changed={source}"));
    println!("cargo:rerun-if-changed=src/backward_iterator.h");
    let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys sets it");
    // A library of another release could link, and then disagree with these headers at run time.
    if let Ok(release) = std::env::var("RINGKV_ROCKSDB_RELEASE") {
        let manifest = std::fs::read_to_string(format!("{sources}/Cargo.toml"));
        let is_same = manifest.is_ok_and(|it| it.contains(&format!("version = \"{release}\"")));
        assert!(is_same, "RocksDB was compiled for librocksdb-sys {release}: run `make setup`");
    }
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").flag("-include").flag("cstdint").warnings(false);
    // RocksDB's internal headers need the definitions that the library is compiled with.
    for name in ["NDEBUG", "OS_LINUX", "ROCKSDB_PLATFORM_POSIX", "HAVE_UINT128_EXTENSION"] {
        build.define(name, None);
    }
    build.includes([format!("{sources}/rocksdb"), format!("{sources}/rocksdb/include")]);
    build.files(SOURCES).compile("ringkv_rocksdb");
}
