//! The end of the process when one of its threads panics.

/// Ends the process if the thread that holds it panics: a node without one of its threads would
/// look alive and do nothing. The panic itself has said why.
pub(crate) struct AbortOnPanic(pub &'static str);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            storage::last_words(Some(format!("{} panicked, stopping", self.0)));
            std::process::abort();
        }
    }
}
