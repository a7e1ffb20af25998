//! Polls for conditions. Tests never sleep in the hope that something has happened by then. They
//! poll until a deadline, and a failure reports the last observed state.

use std::time::Duration;

use anyhow::bail;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

/// The initial polling interval. It grows to a twentieth of the elapsed time, because polling takes
/// CPU time from the cluster.
const POLL_MIN: Duration = Duration::from_millis(20);
/// The maximum polling interval.
const POLL_MAX: Duration = Duration::from_millis(200);

/// Calls `poll` until it returns `Ok`. An `Err` describes the state that it observed instead.
///
/// # Errors
/// Fails at the deadline, with the last observed state.
pub async fn wait_for<T>(
    what: &str,
    deadline: Duration,
    mut poll: impl AsyncFnMut() -> Result<T, String>,
) -> anyhow::Result<T> {
    let since = Instant::now();
    let until = since + deadline;
    let mut last = "nothing".to_owned();
    loop {
        match timeout_at(until, poll()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(seen)) => last = seen,
            Err(_) => bail!("{what}: a poll did not end within {deadline:?}; last saw: {last}"),
        }
        let pause = (since.elapsed() / 20).clamp(POLL_MIN, POLL_MAX);
        if Instant::now() + pause >= until {
            bail!("{what}: not within {deadline:?}; last saw: {last}");
        }
        sleep(pause).await;
    }
}

/// Checks that a condition holds once `limit` has passed. Unlike with [`wait_for`], the time that
/// the test needs to observe the condition does not count. `poll` must have its own timeout.
///
/// # Errors
/// Fails if a poll that began after the limit fails.
pub async fn holds_within<T>(
    what: &str,
    limit: Duration,
    mut poll: impl AsyncFnMut() -> Result<T, String>,
) -> anyhow::Result<T> {
    let due = Instant::now() + limit;
    loop {
        let is_due = Instant::now() >= due;
        match poll().await {
            Ok(found) => return Ok(found),
            Err(seen) if is_due => bail!("{what}: not after {limit:?}; last saw: {seen}"),
            Err(_) => sleep(POLL_MIN).await,
        }
    }
}

/// Sleeps to make a fault last. The delay is the stimulus itself; do not use it to wait for a
/// condition.
pub async fn hold(duration: Duration) {
    sleep(duration).await;
}

/// Runs `run` until it ends, or until SIGINT or SIGTERM. A signal drops the run, which kills its
/// nodes and removes their data.
pub async fn until_interrupted(
    run: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = run => result,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timeout_reports_the_last_observed_state() -> anyhow::Result<()> {
        let mut polls = 0;
        let deadline = Duration::from_millis(100);
        let outcome = wait_for("a miracle", deadline, async || {
            polls += 1;
            Err::<(), _>(format!("look {polls}"))
        });
        let failure = outcome.await.expect_err("it cannot happen").to_string();
        assert!(polls > 1, "{polls}");
        assert!(failure.contains("a miracle") && failure.contains(&format!("look {polls}")));
        wait_for("nothing", deadline, async || Ok(())).await
    }

    #[tokio::test]
    async fn a_poll_that_hangs_ends_at_the_deadline() {
        let deadline = Duration::from_millis(50);
        let hangs = async || std::future::pending::<Result<(), String>>().await;
        let failure = wait_for("a response", deadline, hangs).await.expect_err("it hangs");
        assert!(failure.to_string().contains("did not end"), "{failure}");
    }
}
