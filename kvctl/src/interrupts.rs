//! Being told to end.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Exit, Failure};

/// Requests to end, by signal or terminal.
pub struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Interrupts {
    /// Takes the signals over from their default, which ends the process at once. Within a runtime.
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
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for the next one.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// Does work until it has ended or is interrupted; `left` says what becomes of it then.
pub async fn unless_interrupted<T>(
    work: impl Future<Output = Result<T, Failure>>,
    left: impl FnOnce() -> Failure,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        failure = interruption(left) => Err(failure),
        done = work => done,
    }
}

/// Listens for signals from its first poll, and completes with `left` at the first signal.
pub async fn interruption(left: impl FnOnce() -> Failure) -> Failure {
    match Interrupts::listen() {
        Ok(mut interrupts) => {
            interrupts.next().await;
            left()
        }
        Err(failure) => failure,
    }
}
