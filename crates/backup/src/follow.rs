//! Saves a cluster's changes as a recovery point in each interval.
//!
//! All state is in the newest change file. Creating the next file decides between several archivers, and the others stand
//! by. An archiver holds no lock in the target, and the cluster keeps nothing for it but a bounded number of events.

mod bases;
mod cuts;
mod draft;
mod full_reads;
mod links;
mod reading;
mod schedule;
mod session;
mod standby;

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::changes::Point;
use kvapi::{ErrorKind, Scan};
use retry::Backoff;
use tokio::time::sleep;

use crate::access::Saver;
use crate::filling::reject_if_filling;
use crate::{Consistency, Error, Observer, Source, Target};
use cuts::PointCuts;
use full_reads::FullReads;
use links::LinkChecker;
use session::{Session, Step};

/// How many incomplete points a single run saves before it fails.
const ONCE_ATTEMPTS_MAX: usize = 3;
/// A point that is this late is reported, even if no request has failed yet.
const STALL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub struct FollowOptions {
    pub interval: Duration,
    /// Take a new base backup when the current one is this old.
    pub base_interval: Duration,
    /// With [`Consistency::PreferInstant`], points are instant as far as their holds are cheap.
    pub consistency: Consistency,
    /// Return after the first complete point.
    pub is_once: bool,
}

/// A point that has been saved.
#[derive(Debug)]
pub struct Saved {
    pub point: Point,
    /// The number of records and tombstones that it adds.
    pub records: u64,
}

/// What outlives a [`Session`], and must be released at the end.
struct Archiver<'a> {
    source: Source,
    target: &'a Target,
    options: FollowOptions,
    observer: &'a Arc<dyn Observer>,
    cuts: PointCuts,
    full_reads: FullReads,
    links: LinkChecker,
    access: Saver,
    /// A new archiver takes over immediately, because its predecessor has usually stopped.
    was_displaced: bool,
    /// The cluster of the last session.
    cluster: Option<u128>,
}

/// Follows a cluster until `cancelled` completes, and then returns its output. Outages are reported and retried.
pub async fn follow<T>(
    source: Source,
    (target, options): (&Target, FollowOptions),
    observer: &Arc<dyn Observer>,
    on_saved: impl Fn(&Saved),
    cancelled: impl Future<Output = T>,
) -> Result<Option<T>, Error> {
    let cuts = PointCuts::new(&source, options, observer);
    let full_reads = FullReads::new(options, observer);
    let mut archiver = Archiver {
        source,
        target,
        options,
        observer,
        cuts,
        full_reads,
        links: LinkChecker::default(),
        access: Saver::default(),
        was_displaced: false,
        cluster: None,
    };

    let ended = tokio::select! {
        biased;
        output = cancelled => Ok(Some(output)),
        ended = Box::pin(archiver.run(on_saved)) => ended.map(|()| None),
    };
    tokio::join!(archiver.cuts.release(), archiver.full_reads.cancel());
    ended
}

impl Archiver<'_> {
    async fn run(&mut self, on_saved: impl Fn(&Saved)) -> Result<(), Error> {
        // At the start, the likely cause of a failure is a wrong endpoint.
        self.source.client.refresh().await?;

        let FollowOptions { interval, is_once, .. } = self.options;
        let mut session = None;
        let mut backoff = Backoff::new(Duration::from_secs(1).min(interval), interval);
        let mut has_saved = false;
        let mut attempts = 0;

        loop {
            let saved = match self.step(&mut session).await {
                Ok(Some(saved)) => saved,
                Ok(None) => continue,
                Err(error) if is_once || is_fatal(&error, has_saved) => return Err(error),
                Err(error) => {
                    self.observer
                        .note(&format!("warning: cannot save a recovery point, retrying: {error}"));
                    self.cuts.release().await;
                    session.iter_mut().for_each(Session::recover);
                    sleep(backoff.next_delay()).await;
                    continue;
                }
            };

            on_saved(&saved);
            backoff.reset();
            has_saved = true;
            if is_once && saved.point.is_complete() {
                return Ok(());
            }

            attempts += usize::from(!self.full_reads.is_running());
            if is_once && attempts == ONCE_ATTEMPTS_MAX {
                let error = Error::new(ErrorKind::Unavailable, "the recovery point is incomplete");
                return Err(error.with_hint("kvctl status"));
            }
        }
    }

    /// Fails while the cluster's replacement is empty. It awaits a restore, which would find two clusters in
    /// the target.
    async fn accept_cluster(&mut self) -> Result<(), Error> {
        let client = self.source.client.pin().await?;
        let found = client.pinned().map(|pin| pin.cluster);

        if self.cluster.is_some_and(|last| Some(last) != found) {
            reject_if_filling(&client).await?;
            let mut scan = Scan::default().keys_only(true).page_keys(1);
            if client.next_page(&mut scan).await?.unwrap_or_default().is_empty() {
                return Err(Error::conflict(
                    "a new cluster has taken the addresses, and is still empty",
                ));
            }
        }
        self.cluster = found;
        Ok(())
    }

    async fn step(&mut self, current: &mut Option<Session>) -> Result<Option<Saved>, Error> {
        let observer = self.observer;
        let session = match current {
            Some(session) => session,
            None => {
                self.accept_cluster().await?;
                self.links.start(self.target, observer.as_ref()).await?;
                current.insert(Session::open(self).await?)
            }
        };

        let limit = self.options.interval + STALL;
        let step = tokio::select! {
            step = session.step(self) => step?,
            never = report_stall(observer.as_ref(), limit) => match never {},
        };

        match step {
            Step::Saved(saved) => return Ok(Some(*saved)),
            Step::Continue => {}
            Step::Displaced => {
                *current = None;
                self.was_displaced = true;
                self.full_reads.cancel_images().await;
            }
            Step::OtherHistory => {
                *current = None;
                self.full_reads.cancel().await;
            }
        }
        Ok(None)
    }
}

/// Returns whether the error shows a wrong setting rather than an outage.
fn is_fatal(error: &Error, has_saved: bool) -> bool {
    matches!(error.kind, ErrorKind::Denied | ErrorKind::Invalid)
        || (!has_saved && error.kind == ErrorKind::Other && error.cause.is_none())
}

async fn report_stall(observer: &dyn Observer, limit: Duration) -> ! {
    loop {
        sleep(limit).await;
        observer
            .note("warning: the next recovery point is late: the cluster or the target is slow");
    }
}

async fn sleep_until(time: Instant) {
    tokio::time::sleep_until(time.into()).await;
}
