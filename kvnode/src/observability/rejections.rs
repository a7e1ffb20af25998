//! Counts the Redis commands that this process has rejected as unsupported. Libraries often hide
//! these errors.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Global, like the metrics recorder. The names come from a fixed set.
static COUNTS: Mutex<BTreeMap<&'static str, u64>> = Mutex::new(BTreeMap::new());

/// Counts a rejected command, and logs the first one of each name.
pub fn note(name: &'static str, reason: &str) {
    metrics::counter!("ringkv_redis_rejected_commands_total", "command" => name).increment(1);
    let mut counts = COUNTS.lock();
    let count = counts.entry(name).or_default();
    *count += 1;
    if *count == 1 {
        // A script can return any text as its error.
        let reason: String = reason.chars().take(300).filter(|it| !it.is_control()).collect();
        tracing::warn!(command = name, "rejected a Redis command: {reason}");
    }
}

/// Counts the unsupported commands that scripts have called.
pub fn note_in_scripts(names: &[&'static str]) {
    names.iter().for_each(|name| note(name, "scripts cannot call it"));
}

/// The counts since the process started.
pub fn counts() -> BTreeMap<String, u64> {
    let counts = COUNTS.lock();
    counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
}
