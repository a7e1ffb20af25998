//! Waits for the other threads of the process.

use std::fs;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Under `cargo test`, unrelated tests share the process and may never all sleep.
const POLLS_MAX: usize = 500;

pub(crate) fn wait_until_others_sleep() {
    for _ in 0..POLLS_MAX {
        // The calling thread is busy too.
        if busy_threads() <= 1 {
            return;
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Counts the threads that are running, or waiting for a CPU or a disk.
fn busy_threads() -> usize {
    let threads = fs::read_dir("/proc/self/task").expect("Linux has /proc").flatten();
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());

    stats.filter(|stat| is_busy(stat)).count()
}

fn is_busy(stat: &str) -> bool {
    // The state follows the thread's name, which is in parentheses.
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(['R', 'D']))
}
