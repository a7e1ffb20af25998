//! Takes the cut that a backup reads, renews it in the background, and releases it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::CutKind;
use kvapi::cuts::{CUT_IDLE_TIMEOUT, CutRequest};
use kvapi::{Client, ClientError, ErrorKind, ProblemCode};
use retry::Backoff;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Consistency;
use super::pass::UNAVAILABLE_HINT;
use crate::source::{ReadAt, Source};
use crate::{Error, Observer};

/// A tenth of [`CUT_IDLE_TIMEOUT`], so that several renewals may fail.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of one request for a cut. A node works on it for at most a minute.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Keeps the current cut of a backup. Call [`CutKeeper::release`] at the end; otherwise the nodes
/// keep the cut for [`CUT_IDLE_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct CutKeeper {
    client: Client,
    consistency: Consistency,
    /// How long a failed cut is retried.
    timeout: Duration,
    /// How long the last cut has held writes.
    pub hold: Duration,
    observer: Arc<dyn Observer>,
    /// Whether an earlier pass has shown that the backup needs a cut.
    is_required: bool,
    current: Option<KeptCut>,
}

#[derive(Debug)]
struct KeptCut {
    id: Arc<str>,
    /// The task that renews the cut. It is aborted on drop.
    _renewing: JoinSet<()>,
}

impl CutKeeper {
    pub(crate) fn new(
        source: &Source,
        consistency: Consistency,
        observer: &Arc<dyn Observer>,
    ) -> Self {
        Self {
            client: source.client.clone(),
            consistency,
            timeout: source.options.timeout,
            observer: Arc::clone(observer),
            hold: Duration::ZERO,
            is_required: false,
            current: None,
        }
    }

    /// Sets how long a cut is requested.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Releases the current cut, and returns the state that the next pass reads. For an atomic
    /// backup, only the first call may do without a cut.
    pub(crate) async fn take(&mut self) -> Result<(ReadAt, CutKind), Error> {
        self.release().await;
        let if_needed = !std::mem::replace(&mut self.is_required, true);
        let (request, kind) = match self.consistency {
            Consistency::PerPartition => return Ok((ReadAt::Now, CutKind::None)),
            Consistency::Atomic => (CutRequest::new(false, if_needed), CutKind::Atomic),
            Consistency::Instant => (CutRequest::new(true, false), CutKind::Instant),
        };
        match self.request(request).await? {
            Some(id) => Ok((self.adopt(Some(&id)), kind)),
            None if request.if_needed => Ok((self.adopt(None), CutKind::None)),
            None => Err(Error::other("cannot take a cut: the response has no ID")),
        }
    }

    /// Makes the next call of [`CutKeeper::take`] take a cut.
    pub(crate) fn require(&mut self) {
        self.is_required = true;
    }

    /// Keeps this cut, or none, instead of the current cut, which is not released. Returns the
    /// state that a pass reads.
    pub(crate) fn adopt(&mut self, id: Option<&str>) -> ReadAt {
        self.current = None;
        let id: Arc<str> = match (id, self.consistency) {
            (Some(id), _) => id.into(),
            (None, Consistency::PerPartition) => return ReadAt::Now,
            (None, Consistency::Atomic | Consistency::Instant) => {
                return ReadAt::NowUnlessCutNeeded;
            }
        };
        let mut renewing = JoinSet::new();
        renewing.spawn(renew(self.client.clone(), Arc::clone(&id), Arc::clone(&self.observer)));
        self.current = Some(KeptCut { id: Arc::clone(&id), _renewing: renewing });
        ReadAt::Cut(id)
    }

    /// Releases the current cut, if any. If this is cancelled, the next call repeats it.
    pub(crate) async fn release(&mut self) {
        let Some(cut) = &self.current else { return };
        if let Err(error) = self.client.release_cut(&cut.id).await {
            let minutes = CUT_IDLE_TIMEOUT.as_secs() / 60;
            self.observer.note(&format!(
                "cannot release the cut, so the nodes keep it for up to {minutes} minutes: {error}"
            ));
        }
        self.current = None;
    }

    /// Requests a cut until the timeout. Returns its ID, or `None` if no cut was taken.
    async fn request(&mut self, request: CutRequest) -> Result<Option<String>, Error> {
        let started = Instant::now();
        let mut backoff = Backoff::JOB;
        loop {
            let left = self.timeout.saturating_sub(started.elapsed());
            let timeout = left.min(REQUEST_TIMEOUT_MAX).max(self.client.deadline());
            let error = match self.client.with_deadline(timeout).take_cut(request).await {
                Ok(cut) => {
                    self.hold = Duration::from_millis(cut.hold_ms);
                    return Ok(cut.id);
                }
                // This is safe whatever the cause, because each read reports if it needs a cut.
                Err(error) if request.if_needed && may_be_older_node(&error) => return Ok(None),
                Err(error) => error,
            };
            let is_transient = code_of(&error) != Some(ProblemCode::DiskFull)
                && (matches!(error, ClientError::Unexpected { .. })
                    || matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown));
            if !is_transient || started.elapsed() + backoff.ceiling() >= self.timeout {
                return Err(cut_error(error, request, is_transient));
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

async fn renew(client: Client, id: Arc<str>, observer: Arc<dyn Observer>) {
    loop {
        sleep(RENEW_INTERVAL).await;
        if let Err(error) = client.renew_cut(&id).await {
            observer.note(&format!("cannot renew the cut: {error}"));
        }
    }
}

/// Returns whether a node without cuts returns this error. Such a node requires an admin token for
/// any unknown `POST` below `/v1/admin`.
fn may_be_older_node(error: &ClientError) -> bool {
    matches!(code_of(error), Some(ProblemCode::NoSuchRoute | ProblemCode::Forbidden))
}

fn code_of(error: &ClientError) -> Option<ProblemCode> {
    error.problem().map(|problem| problem.code)
}

fn cut_error(cause: ClientError, request: CutRequest, is_transient: bool) -> Error {
    let code = code_of(&cause);
    let message = format!("cannot take a cut: {cause}");
    let error = Error { message, ..Error::from(cause) };
    if is_transient {
        // A cut changes no data, so an unknown outcome is only a failure.
        Error { kind: ErrorKind::Unavailable, ..error }.with_hint(UNAVAILABLE_HINT)
    } else if code == Some(ProblemCode::DiskFull) {
        error.with_hint(
            "free disk space on the nodes, or pass --per-partition, which needs none but can split \
             transactions",
        )
    } else if code == Some(ProblemCode::Forbidden) && request.instant {
        error.with_hint("--instant holds all writes for a moment, so it needs an admin token")
    } else {
        error
    }
}
