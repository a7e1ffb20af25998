//! The end of a process whose store has failed.

use std::error::Error;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::damage::remember_for_next_start;
use super::error::chain;

/// Exit code of a node whose store failed while it ran (`EX_IOERR` of BSD's sysexits).
pub const EXIT_STORE_FAILED: i32 = 74;

/// Starts the program anew in this process, with the same arguments: the disk was full and has room again, but
/// the store takes no writes until it is opened anew.
pub(super) fn start_anew() -> ! {
    let mut arguments = std::env::args_os();
    let mut program = Command::new("/proc/self/exe");
    if let Some(name) = arguments.next() {
        program.arg0(name);
    }
    let _ = writeln!(std::io::stderr(), "kvnode: the disk has free space again: restarting");
    // It returns only when it fails.
    store_failed(&program.args(arguments).exec())
}

/// Ends the process: the store failed, and nothing is known of what is on disk.
pub fn store_failed(error: &dyn Error) -> ! {
    // Straight to the terminal: a logger's buffer would end with the process.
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
    let _ = writeln!(
        std::io::stderr(),
        "kvnode: the store failed, stopping because the state of the disk is unknown: {words}{advice}",
    );
    exit(EXIT_STORE_FAILED)
}

/// Ends the process without what the C library does at its end: RocksDB's destructors would take away what its
/// threads still use, and the exit code would be that of a crash. Nothing that is buffered is written.
#[expect(unsafe_code, reason = "the standard library only has the other kind of exit")]
pub fn exit(code: i32) -> ! {
    // SAFETY: it takes any number, and does not return.
    unsafe { libc::_exit(code) }
}
