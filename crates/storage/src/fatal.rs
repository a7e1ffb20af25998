//! Process exit, in particular after a store failure.

use std::error::Error;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;

use super::damage::{Cause, persist_for_next_start};
use super::error::chain;
use super::held_paths::with_real_paths;

/// Exit code of a node whose store failed while it ran (`EX_IOERR` of BSD's sysexits).
pub const EXIT_STORE_FAILED: i32 = 74;

/// How long the exit waits for writes to standard error.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);

static FLUSH: Mutex<Option<Box<dyn FnOnce() + Send>>> = Mutex::new(None);

/// Sets the function that [`flush_log_and_print`] uses to flush the log.
pub fn flush_before_exit(flush: impl FnOnce() + Send + 'static) {
    *FLUSH.lock() = Some(Box::new(flush));
}

/// Flushes the log, then prints `line`, if any. Times out after a second, because standard error
/// may be blocked.
pub fn flush_log_and_print(line: Option<String>) {
    let line = line.as_deref().map(with_real_paths);
    let write = move || {
        let mut flush = FLUSH.lock();
        if let Some(flush) = flush.take() {
            flush();
        }
        if let Some(line) = line {
            // If standard error is closed, there is nowhere to report the error.
            let _ = std::io::stderr().write_all(format!("kvnode: {line}\n").as_bytes());
        }
    };
    let (done, written) = mpsc::channel();
    let in_thread = write.clone();
    let writer = std::thread::Builder::new().spawn(move || {
        in_thread();
        let _ = done.send(());
    });
    match writer {
        Ok(_) => written.recv_timeout(STDERR_TIMEOUT).unwrap_or_default(),
        Err(_) => write(),
    }
}

/// Re-executes the binary in this process, with the same arguments. Used when a full disk has free
/// space again, because the store rejects writes until it is reopened.
pub(super) fn restart_process() -> ! {
    let mut arguments = std::env::args_os();
    let mut command = Command::new("/proc/self/exe");
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    flush_log_and_print(Some("the disk has free space again: restarting".to_owned()));
    // `exec` returns only on failure.
    store_failed(&command.args(arguments).exec())
}

/// Exits the process after a store failure, since the state on disk is unknown.
pub fn store_failed(error: &dyn Error) -> ! {
    let message = chain(error);
    persist_for_next_start(&message);
    let advice = match Cause::of_message(&message) {
        Cause::Corrupt => {
            ". Start the node again. If it keeps failing, and all partitions are available without it, \
             start it with a new, empty data directory and replace the old node with `kvctl replace`"
        }
        Cause::Media => {
            ". Start the node again once the disk works, or replace it with `kvctl replace`"
        }
        Cause::Missing | Cause::Inconclusive | Cause::Other => "",
    };
    flush_log_and_print(Some(format!(
        "the store failed, stopping because the state of the disk is unknown: {message}{advice}"
    )));
    exit(EXIT_STORE_FAILED)
}

/// Exits without running the C library's exit handlers. RocksDB's destructors would free state that
/// its threads still use, and the process would crash instead of returning `code`. Buffered output
/// is not flushed.
#[expect(unsafe_code, reason = "the standard library only has the other kind of exit")]
pub fn exit(code: i32) -> ! {
    // SAFETY: `_exit` accepts any code and does not return.
    unsafe { libc::_exit(code) }
}
