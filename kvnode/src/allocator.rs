//! Tuning of the C allocator, which RocksDB uses. Rust code allocates with mimalloc.

/// Makes all threads allocate from one glibc arena, unless `MALLOC_ARENA_MAX` is set. Call it before threads start.
///
/// By default threads have separate arenas, and memory that is freed in one cannot be reused in another. Reads, listings
/// and prefetches fill the block cache from different threads, so the process would grow to several times the cache.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "no safe wrapper exists for mallopt")]
pub(crate) fn share_one_arena() {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        // SAFETY: the call takes two integers, and no other thread is running yet.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}

/// Only glibc has these arenas.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn share_one_arena() {}
