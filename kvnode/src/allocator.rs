//! Tuning of the C allocator, which RocksDB uses. Rust code allocates with mimalloc.

/// Limits glibc to one arena for every four CPUs, unless `MALLOC_ARENA_MAX` is set. Call it before threads start.
///
/// By default threads have separate arenas, and memory that is freed in one cannot be reused in another. Reads, listings
/// and prefetches fill the block cache from different threads, so the process would grow to several times the cache.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "no safe wrapper exists for mallopt")]
pub(crate) fn limit_arenas() {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let arenas = i32::try_from(cpus.div_ceil(4)).unwrap_or(1);
        // SAFETY: the call takes two integers, and no other thread is running yet.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas) };
    }
}

/// Only glibc has these arenas.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn limit_arenas() {}
