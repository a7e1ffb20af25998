//! Keeps the destination's tokens, rate limits and quotas equal to the source's.
//!
//! The source is polled, and its list is sent when it has changed. The destination remembers which entries
//! are copies, so a new run needs no state.

use std::sync::Arc;
use std::time::Duration;

use kvapi::access::{AccessAction, AccessEntry, AccessList};
use kvapi::{ErrorKind, ProblemCode};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::Mirror;
use crate::access::{fetch, open_destination_warning, send};
use crate::{AccessChoice, Error};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What a run has sent to the destination. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct AccessCopy {
    choice: AccessChoice,
    /// Locked while a list is read and sent, so that no older list follows a newer one.
    sent: Arc<Mutex<Sent>>,
}

#[derive(Debug, Default)]
struct Sent {
    list: Option<AccessList>,
    /// The entries that have been reported as skipped.
    skipped: Vec<AccessEntry>,
    has_source_been_old: bool,
}

impl Mirror {
    /// Chooses how much of the source's access is copied.
    #[must_use]
    pub fn with_access(self, choice: AccessChoice) -> Self {
        Self { access: AccessCopy { choice, sent: Arc::default() }, ..self }
    }

    /// Fails if the destination could not take over the source's list. Changes nothing.
    pub(super) async fn check_access(&self) -> Result<(), Error> {
        if self.access.choice == AccessChoice::Nothing {
            return Ok(());
        }
        let Some(current) = fetch(self.from.client()).await? else { return Ok(()) };

        let request = self.access.choice.request(current.list, true);
        let report = send(self.to.client(), &request).await?;
        if let Some(warning) = open_destination_warning(&request, &report) {
            self.observer.note(warning);
        }
        Ok(())
    }

    /// Copies each change of the list while `work` runs. The destination must be claimed.
    pub(super) async fn copy_access_during<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            never = Box::pin(self.poll_access()) => never,
        }
    }

    /// Copies the list for the cutover, even if it has not changed.
    pub(super) async fn copy_final_access(&self) -> Result<(), Error> {
        self.copy_access(true).await
    }

    /// A failure does not stop the data. The cutover fails if the failure lasts.
    async fn poll_access(&self) -> ! {
        let mut is_reported = false;
        loop {
            match self.copy_access(false).await {
                Ok(()) => is_reported = false,
                // The mirror reports outages, and that it has lost or released its claim.
                Err(error) if error.kind == ErrorKind::Unavailable || is_fenced(&error) => {}
                Err(_) if is_reported => {}
                Err(error) => {
                    is_reported = true;
                    self.observer.note(&format!("warning: retrying: {error}"));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn copy_access(&self, is_final: bool) -> Result<(), Error> {
        if self.access.choice == AccessChoice::Nothing {
            return Ok(());
        }
        let mut sent = self.access.sent.lock().await;

        let Some(current) = fetch(self.from.client()).await? else {
            if !std::mem::replace(&mut sent.has_source_been_old, true) || is_final {
                self.observer.note(&format!(
                    "warning: {} has nodes of a release before 0.7.0, so its tokens, rate limits and \
                     quotas are not copied: upgrade them, or create these again in {}",
                    self.from.name, self.to.name
                ));
            }
            return Ok(());
        };
        if !current.confirmed {
            let message =
                format!("the membership service of {} cannot confirm its tokens", self.from.name);
            return Err(Error::new(ErrorKind::Unavailable, message).with_hint("kvctl status"));
        }
        if !is_final && sent.list.as_ref() == Some(&current.list) {
            return Ok(());
        }

        // The outcome of a failed request may be unknown.
        sent.list = None;
        let request = self.access.choice.request(current.list, false);
        let mut entries = send(&self.writer(), &request).await?.entries;
        sent.list = Some(request.list);

        entries.retain(|entry| entry.action != AccessAction::Keep);
        for entry in entries.iter().filter(|entry| !sent.skipped.contains(entry)) {
            self.observer.note(&format!("access: {entry}"));
        }
        entries.retain(|entry| entry.action == AccessAction::Skip);
        sent.skipped = entries;
        Ok(())
    }
}

fn is_fenced(error: &Error) -> bool {
    let problem = error.cause.as_ref().and_then(|cause| cause.problem());
    problem.is_some_and(|problem| problem.code == ProblemCode::PreconditionFailed)
}
