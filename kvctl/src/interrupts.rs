//! Handling of termination signals.

use loadgen::is_hangup_ignored;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Exit, Failure};

/// Listeners for SIGINT, SIGTERM and SIGHUP.
pub struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    /// `None` if SIGHUP is ignored, as under `nohup`.
    hangup: Option<Signal>,
}

impl Interrupts {
    /// Installs the signal handlers, replacing the default of terminating the process. Must be
    /// called within a Tokio runtime.
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind| {
            let listened = signal(kind);
            listened.map_err(|error| {
                Failure::new(Exit::CheckFailed, format!("cannot listen for signals: {error}"))
            })
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: (!is_hangup_ignored()).then(|| listen(SignalKind::hangup())).transpose()?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            Some(()) = async { self.hangup.as_mut()?.recv().await } => {}
        }
    }
}

/// Runs `work` to completion, or returns the failure from `on_interrupt` if a signal arrives first.
pub async fn unless_interrupted<T>(
    work: impl Future<Output = Result<T, Failure>>,
    on_interrupt: impl FnOnce() -> Failure,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        failure = interruption(on_interrupt) => Err(failure),
        done = work => done,
    }
}

/// Listens for signals from its first poll, and returns the failure from `on_interrupt` at the
/// first signal.
pub async fn interruption(on_interrupt: impl FnOnce() -> Failure) -> Failure {
    match Interrupts::listen() {
        Ok(mut interrupts) => {
            interrupts.next().await;
            on_interrupt()
        }
        Err(failure) => failure,
    }
}
