//! Makes the linker replace RocksDB's CRC32C with that of `storage::checksum`, which explains why.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        // `rocksdb::crc32c::Extend(uint32_t, const char*, size_t)`
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap=_ZN7rocksdb6crc32c6ExtendEjPKcm");
    }
}
