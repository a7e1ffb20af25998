//! Keeps the allocators from holding much more memory than is in use. RocksDB allocates with the C
//! library, Rust code with mimalloc.

/// Applies the settings that do not depend on the configuration. Call it first.
pub(crate) fn tune() {
    #[cfg(target_os = "linux")]
    disable_huge_pages();
}

/// Returns the free memory of the C allocator to the system. It may block allocations for some
/// milliseconds.
#[cfg_attr(
    all(target_os = "linux", target_env = "gnu"),
    expect(unsafe_code, reason = "no safe wrapper exists for malloc_trim")
)]
pub(crate) fn trim() {
    // SAFETY: the call takes an integer, and is safe on any thread.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Disables transparent huge pages for this process.
///
/// mimalloc requests them, and then one live allocation keeps 2 MiB resident. With values of mixed
/// sizes, that nearly triples its heap.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe wrapper of prctl is in use")]
fn disable_huge_pages() {
    let (on, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
    // SAFETY: the call takes only integers. If it fails, nothing has changed.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, on, unused, unused, unused) };
}

/// Limits the number of glibc's arenas, unless `MALLOC_ARENA_MAX` is set. The last call before a
/// second thread starts takes effect.
///
/// By default threads have separate arenas, and memory that is freed in one cannot be reused in
/// another. Reads, listings and prefetches fill the block cache from different threads, so the
/// process would grow to several times the cache.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "no safe wrapper exists for mallopt")]
pub(crate) fn limit_arenas(arenas: usize) {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        // SAFETY: the call takes two integers, and no other thread is running yet.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, i32::try_from(arenas).unwrap_or(1)) };
    }
}

/// Other C libraries have no arenas to limit.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn limit_arenas(_: usize) {}
