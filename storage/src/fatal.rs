//! The end of the process, above all when its store has failed.

use std::error::Error;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use super::damage::remember_for_next_start;
use super::error::chain;

/// Exit code of a node whose store failed while it ran (`EX_IOERR` of BSD's sysexits).
pub const EXIT_STORE_FAILED: i32 = 74;

/// How long the end of the process waits for standard error.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_secs(1);

static FLUSH: Mutex<Option<Box<dyn FnOnce() + Send>>> = Mutex::new(None);

/// Sets the function with which [`last_words`] writes out the log.
pub fn flush_before_exit(flush: impl FnOnce() + Send + 'static) {
    *FLUSH.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(flush));
}

/// Writes out the log, and then `line` if there is one. Gives up after a second: standard error may be stuck.
pub fn last_words(line: Option<String>) {
    let write = move || {
        let mut flush = FLUSH.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(flush) = flush.take() {
            flush();
        }
        if let Some(line) = line {
            // Nobody is left to tell if standard error is closed.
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
        Ok(_) => written.recv_timeout(LAST_WORDS_TIMEOUT).unwrap_or_default(),
        Err(_) => write(),
    }
}

/// Starts the program anew in this process, with the same arguments: the disk was full and has room again, but
/// the store takes no writes until it is opened anew.
pub(super) fn start_anew() -> ! {
    let mut arguments = std::env::args_os();
    let mut program = Command::new("/proc/self/exe");
    if let Some(name) = arguments.next() {
        program.arg0(name);
    }
    last_words(Some("the disk has free space again: restarting".to_owned()));
    // It returns only when it fails.
    store_failed(&program.args(arguments).exec())
}

/// Ends the process: the store failed, and nothing is known of what is on disk.
pub fn store_failed(error: &dyn Error) -> ! {
    let words = chain(error);
    remember_for_next_start(&words);
    let advice = match words.contains("Corruption") {
        true => {
            ". If this happens again, start the node with a new, empty data directory and \
             replace the old node with `kvctl replace`"
        }
        false if words.contains("Input/output error") => {
            ". Start the node again once the disk works, or replace it with `kvctl replace`"
        }
        false => "",
    };
    last_words(Some(format!(
        "the store failed, stopping because the state of the disk is unknown: {words}{advice}"
    )));
    exit(EXIT_STORE_FAILED)
}

/// Ends the process without what the C library does at its end: RocksDB's destructors would take away what its
/// threads still use, and the exit code would be that of a crash. Nothing that is buffered is written.
#[expect(unsafe_code, reason = "the standard library only has the other kind of exit")]
pub fn exit(code: i32) -> ! {
    // SAFETY: it takes any number, and does not return.
    unsafe { libc::_exit(code) }
}
