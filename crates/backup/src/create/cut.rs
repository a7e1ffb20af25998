//! Takes the cut that a backup reads, renews it in the background, and releases it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::CutKind;
use kvapi::cuts::{CUT_IDLE_TIMEOUT, Cut, CutRequest};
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
/// The time that is added for each partition, which may have to be woken.
const TIMEOUT_PER_PARTITION: Duration = Duration::from_millis(4);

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
    /// Why the last request for an instant cut has led to a weaker cut.
    fallback: Option<String>,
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
            fallback: None,
        }
    }

    /// Requests a cut only for about as long as one attempt may take.
    pub(crate) fn shorten_timeout(&mut self, partitions: usize) {
        self.timeout = self.client.deadline() + TIMEOUT_PER_PARTITION * partitions as u32;
    }

    /// Releases the current cut, and returns the state that the next pass reads. Only the first call
    /// may do without a cut, unless the backup needs none at all.
    pub(crate) async fn take(&mut self) -> Result<(ReadAt, CutKind), Error> {
        self.take_as(self.consistency).await
    }

    /// Like [`CutKeeper::take`], with another consistency than the keeper's own.
    pub(crate) async fn take_as(
        &mut self,
        consistency: Consistency,
    ) -> Result<(ReadAt, CutKind), Error> {
        self.release().await;
        let if_needed = !std::mem::replace(&mut self.is_required, true);
        match consistency {
            Consistency::PerPartition => Ok((ReadAt::Now, CutKind::None)),
            Consistency::Atomic => self.take_atomic(if_needed).await,
            Consistency::PreferInstant => self.take_strongest(if_needed).await,
            Consistency::Instant => {
                let cut = self.request(CutRequest::new(true, false)).await?;
                self.keep(&cut, CutKind::Instant)
            }
        }
    }

    async fn take_atomic(&mut self, if_needed: bool) -> Result<(ReadAt, CutKind), Error> {
        let cut = self.request(CutRequest::new(false, if_needed)).await?;
        if cut.id.is_none() && if_needed {
            return Ok((self.adopt(None), CutKind::None));
        }
        self.keep(&cut, CutKind::Atomic)
    }

    async fn take_strongest(&mut self, if_needed: bool) -> Result<(ReadAt, CutKind), Error> {
        let error = match self.request_instant_or_atomic().await {
            Ok(cut) => {
                let kind = if cut.fallback.is_some() { CutKind::Atomic } else { CutKind::Instant };
                self.report_fallback(cut.fallback.clone());
                return self.keep(&cut, kind);
            }
            Err(error) => error,
        };

        if !if_needed || !error.is_cut_failure {
            return Err(error);
        }

        // If no transaction has run, the backup is as good without a cut as with an atomic one.
        let taken = self.take_atomic(true).await?;
        self.report_fallback(Some(error.message));
        Ok(taken)
    }

    async fn request_instant_or_atomic(&self) -> Result<Cut, Error> {
        match self.request(CutRequest::instant_or_atomic()).await {
            Err(error) if error.code() == Some(ProblemCode::MalformedRequest) => {
                let mut cut = self.request(CutRequest::new(false, false)).await?;
                cut.fallback = Some("a node is older than 0.7.0".to_owned());
                Ok(cut)
            }
            result => result,
        }
    }

    /// Warns once for as long as the reason stays the same.
    fn report_fallback(&mut self, reason: Option<String>) {
        if let Some(reason) = reason.as_ref().filter(|_| reason != self.fallback) {
            self.observer.note(&format!(
                "warning: the cut is not instant, so it can have a later write without an earlier \
                 one: {reason}"
            ));
        }
        self.fallback = reason;
    }

    fn keep(&mut self, cut: &Cut, kind: CutKind) -> Result<(ReadAt, CutKind), Error> {
        let id = cut.id.as_deref();
        let id = id.ok_or_else(|| Error::other("cannot take a cut: the response has no ID"))?;

        self.hold = Duration::from_millis(cut.hold_ms);
        Ok((self.adopt(Some(id)), kind))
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
            (None, Consistency::Atomic | Consistency::PreferInstant | Consistency::Instant) => {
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

    /// Requests a cut until the timeout.
    async fn request(&self, request: CutRequest) -> Result<Cut, Error> {
        let started = Instant::now();
        let mut backoff = Backoff::JOB;
        loop {
            let left = self.timeout.saturating_sub(started.elapsed());
            let timeout = left.min(REQUEST_TIMEOUT_MAX).max(self.client.deadline());
            let error = match self.client.with_deadline(timeout).take_cut(request).await {
                Ok(cut) => return Ok(cut),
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

fn code_of(error: &ClientError) -> Option<ProblemCode> {
    error.problem().map(|problem| problem.code)
}

fn cut_error(cause: ClientError, request: CutRequest, is_transient: bool) -> Error {
    let code = code_of(&cause);
    let message = format!("cannot take a cut: {cause}");
    let is_outage =
        code == Some(ProblemCode::NoLeader) || matches!(cause, ClientError::Unreachable { .. });
    let is_cut_failure = code == Some(ProblemCode::DiskFull) || (is_transient && !is_outage);
    let error = Error { message, is_cut_failure, ..Error::from(cause) };

    if code == Some(ProblemCode::RateLimited) {
        error.with_hint("try again later, use an admin token, or omit --instant")
    } else if is_transient {
        // A cut changes no data, so an unknown outcome is only a failure.
        Error { kind: ErrorKind::Unavailable, ..error }.with_hint(UNAVAILABLE_HINT)
    } else if code == Some(ProblemCode::DiskFull) {
        error.with_hint(
            "free disk space on the nodes, or pass --per-partition, which needs none but can split \
             transactions",
        )
    } else if code == Some(ProblemCode::Forbidden) && request.instant && !request.or_atomic {
        error.with_hint("below feature level 19, --instant needs an admin token")
    } else {
        error
    }
}
