//! Runs work on other threads, and cancels it.

use tokio::task::{JoinError, JoinSet};

use crate::Error;

/// Runs CPU-intensive work on the blocking thread pool.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    Ok(tokio::task::spawn_blocking(work).await?)
}

/// Starts a task, which runs even while the returned future is not polled. Dropping the future aborts the task.
pub fn spawned<T, E, F>(work: F) -> impl Future<Output = Result<T, E>> + use<T, E, F>
where
    T: Send + 'static,
    E: From<Error> + Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut task = JoinSet::new();
    task.spawn(work);
    async move { task.join_next().await.expect("the set has one task").map_err(Error::from)? }
}

/// Drops `work` if `cancelled` completes first, and returns its output as the error.
pub async fn unless_cancelled<T, E: From<Error>>(
    cancelled: impl Future<Output = E>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, E> {
    tokio::select! {
        biased;
        error = cancelled => Err(error),
        done = work => Ok(done?),
    }
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Self {
        Self::other(error.to_string())
    }
}
