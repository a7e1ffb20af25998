//! Aborts the process when one of its threads panics.

/// A guard that aborts the process if its thread panics. A node that has lost a thread would look
/// alive but do nothing. The panic has already printed the cause.
pub(crate) struct AbortOnPanic(pub &'static str);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            storage::flush_log_and_print(Some(format!("{} panicked, stopping", self.0)));
            std::process::abort();
        }
    }
}
