//! Linker flags for RocksDB.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        // Replaces `rocksdb::crc32c::Extend` with that of `storage::checksum`, which explains why.
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap=_ZN7rocksdb6crc32c6ExtendEjPKcm");
        // Unused functions refer to sources that `scripts/rocksdb` omits. rustc drops them itself,
        // except in instrumented builds.
        println!("cargo::rustc-link-arg-bins=-Wl,--gc-sections");
    }
}
