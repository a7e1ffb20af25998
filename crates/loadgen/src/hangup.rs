//! Detects `nohup`, so that a long run does not replace its protection with a signal handler.

/// Whether this process ignores SIGHUP. Returns false on systems without `/proc`.
pub fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, which has the lowest bit.
    mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).is_some_and(|it| it & 1 != 0)
}
