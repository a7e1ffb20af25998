//! Compiles the two calls that RocksDB's C API lacks, against the headers of the RocksDB that is linked.

fn main() {
    const SOURCE: &str = "src/compaction/rate.cc";
    println!("cargo:rerun-if-changed={SOURCE}");
    let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys sets it");
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").flag("-include").flag("cstdint").warnings(false);
    build.include(format!("{sources}/rocksdb/include")).file(SOURCE).compile("ringkv_rate");
}
