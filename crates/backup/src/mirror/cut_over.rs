//! The cutover, after which the destination has all data and the source rejects clients.
//!
//! Reading both clusters in full takes too long to block clients. Writes are therefore paused
//! twice, each time only until the remaining changes are copied and one cluster has taken
//! snapshots; the other cluster does not change meanwhile. The snapshots of the first pause are
//! compared while clients continue to write. If they match, the second pause is the cutover.

use std::time::{Duration, Instant};

use backup_format::{ContentDigest, Item};
use kvapi::closure::ClosureState;
use kvapi::moment::RemoteClock;
use kvapi::upkeep::{READ_ONLY_PATH, ReadOnlyAnswer, ReadOnlyRequest};
use kvapi::{ErrorKind, words};
use tokio::time::timeout;

use super::changes::Changes;
use super::claim::Claim;
use super::frozen::Frozen;
use super::lag::Lag;
use super::{Mirror, Stop};
use crate::Error;
use crate::tasks::spawned;

/// Maximum duration of a write pause. After that, the cutover fails and the source accepts writes
/// again.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Expiry of a pause, so that the source accepts writes again if this process dies.
const READ_ONLY_FOR_MS: u64 = 20_000;
/// A pause starts only when the pending changes take less than this to copy.
const CATCH_UP_ROUND_MAX: Duration = Duration::from_millis(300);
/// How far the partitions' clocks may get ahead of the cluster time at the start of a pause.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// How often the snapshots are taken if nodes fail while they compute the digests.
const COMPARISON_ATTEMPTS_MAX: usize = 3;
const RESUME_HINT: &str = "run the same command again; it resumes the mirror";

/// The write mode of the source, ordered from least to most strict. The mirror never sets a less
/// strict mode than the operator has set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WriteMode {
    Accepted,
    /// Read-only until this time, in Unix milliseconds on the source's clock.
    Paused(u64),
    Stopped,
}

impl WriteMode {
    fn pause(clock: RemoteClock) -> Self {
        Self::Paused(clock.now_ms() + READ_ONLY_FOR_MS)
    }
}

/// A completed cutover.
#[derive(Debug)]
pub struct CutOver {
    /// How long writes were rejected until the destination could accept them.
    pub paused: Duration,
    /// How long writes were rejected in the first pause, for the comparison.
    pub paused_before: Duration,
    /// The digest that both clusters had in the first pause.
    pub compared: ContentDigest,
    /// Whether the source rejects reads too. Below feature level 19, it is only read-only.
    pub is_source_retired: bool,
    /// The final snapshots of both clusters, which the caller should compare.
    pub last: Snapshots,
}

/// Snapshots of both clusters, taken while no client writes.
#[derive(Debug)]
pub struct Snapshots {
    mirror: Mirror,
    /// `None` if the source has stayed read-only, so that its snapshots can be taken later.
    from: Option<Frozen>,
    to: Frozen,
    /// The marker record, which only the destination has.
    claim: Item,
    alive_at_ms: u64,
}

/// The result of a comparison that could read both clusters.
#[derive(Debug)]
enum Verdict {
    Same(ContentDigest),
    Different(Error),
}

impl Snapshots {
    /// Compares the snapshots, and returns their common digest.
    pub async fn compare(self) -> Result<ContentDigest, Error> {
        match self.verdict().await? {
            Verdict::Same(digest) => Ok(digest),
            Verdict::Different(error) => Err(error),
        }
    }

    async fn verdict(self) -> Result<Verdict, Error> {
        let Self { mirror, from, to, claim, alive_at_ms } = self;
        let first = &mirror.from;
        let second = &mirror.to;
        let from = match from {
            Some(from) => from,
            None => mirror.freeze(first, alive_at_ms).await?,
        };
        let ((from, from_ms), (to, to_ms)) =
            tokio::try_join!(from.digest(first, alive_at_ms), to.digest(second, alive_at_ms))?;
        if from_ms.max(to_ms) > alive_at_ms {
            return Err(Error::other(
                "cannot compare expiring keys: the nodes' clocks differ too much",
            ));
        }
        let mut want = from;
        want.add(claim.as_bytes());
        if to == want {
            return Ok(Verdict::Same(from));
        }
        let message = format!(
            "the clusters differ: {} has {} records with digest {}, but {} has {} records with \
             digest {} (expected {})",
            first.name, from.records, from.sum, second.name, to.records, to.sum, want.sum
        );
        Ok(Verdict::Different(Error::other(message)))
    }
}

impl Mirror {
    pub(super) async fn switch(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<CutOver, Stop> {
        if self.write_mode().await? == WriteMode::Stopped {
            self.observer.note(&format!(
                "{} is already read-only and will remain read-only",
                self.from.name
            ));
        }

        let (compared, paused_before) = Box::pin(self.verify(changes, claim, lag)).await?;
        self.observer.note(&format!(
            "both clusters had the same {} while writes were paused for {} ms",
            words::count(compared.records, "record"),
            paused_before.as_millis()
        ));

        let (last, paused, is_source_retired) = self.stop(changes, claim, lag).await?;
        Ok(CutOver { paused, paused_before, compared, is_source_retired, last })
    }

    /// Compares snapshots of both clusters. Returns their common digest, and the duration of the
    /// pause in which they were taken.
    async fn verify(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(ContentDigest, Duration), Stop> {
        let mut attempts = 0;
        loop {
            let (snapshots, paused) = self.pause(changes, claim, lag).await?;
            attempts += 1;

            let verdict = spawned(snapshots.verdict());
            match self.copy_while(changes, claim, lag, verdict).await? {
                Ok(Verdict::Same(digest)) => return Ok((digest, paused)),
                Ok(Verdict::Different(error)) => {
                    // The next attempt compares all keys and writes the differences.
                    claim.start_over(changes.seen()).await?;
                    let hint = "another client may have written to the destination. Save the \
                        destination with `kvctl export`, then run the same command again, which \
                        deletes keys that the source lacks";
                    return Err(error.with_hint(hint).into());
                }
                Err(error) if is_failed_read(&error) && attempts < COMPARISON_ATTEMPTS_MAX => {
                    self.observer.note(&format!(
                        "cannot compare the snapshots, so new ones are taken: {error}"
                    ));
                }
                Err(error) => return Err(error.or_hint(RESUME_HINT).into()),
            }
        }
    }

    /// Pauses writes until the destination has caught up, and takes snapshots of both clusters.
    /// Returns the snapshots and the duration of the pause.
    async fn pause(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(Snapshots, Duration), Stop> {
        self.catch_up(changes, claim, lag).await?;
        let (clock, alive_at_ms) = self.read_clocks().await?;
        let before = self.write_mode().await?;
        let pause = WriteMode::pause(clock);

        let began = Instant::now();
        let paused = with_pause_timeout(async {
            let paused = self.set_write_mode(claim, clock, before.max(pause)).await?;
            self.copy_before(&paused, changes, claim, lag).await?;
            Ok(self.freeze(&self.from, alive_at_ms).await?)
        });
        let paused = paused.await;

        // Restore the previous mode. If that fails, the pause expires automatically. An operator
        // may have made the cluster read-only meanwhile, and that mode must stay. Because of clock
        // skew, only a clearly longer pause is attributed to an operator.
        let ended = match self.write_mode().await {
            Ok(now)
                if now
                    > WriteMode::Paused(clock.now_ms() + READ_ONLY_FOR_MS + CLOCK_SKEW_MS_MAX) =>
            {
                Ok(Vec::new())
            }
            Ok(_) | Err(_) => self.set_write_mode(claim, clock, before).await,
        };
        let from = Some(paused?);
        ended?;
        let paused = began.elapsed();

        // This can happen after the pause, because only this process writes to the destination.
        let to = self.freeze(&self.to, alive_at_ms).await?;
        let mirror = self.clone();
        let claim = claim.record();
        Ok((Snapshots { mirror, from, to, claim, alive_at_ms }, paused))
    }

    /// Retires the source once the destination has caught up, and opens the destination. Returns the
    /// snapshots, the time until the destination could accept writes, and whether the source is retired.
    async fn stop(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(Snapshots, Duration, bool), Stop> {
        let was_open =
            self.from.client().closure().await.map_err(Error::from)? == ClosureState::Open;
        self.catch_up(changes, claim, lag).await?;
        let (clock, alive_at_ms) = self.read_clocks().await?;
        let before = self.write_mode().await?;
        let pause = WriteMode::pause(clock);

        let began = Instant::now();
        let stopped = async {
            let to = with_pause_timeout(async {
                let paused = self.set_write_mode(claim, clock, before.max(pause)).await?;
                self.copy_before(&paused, changes, claim, lag).await?;
                let to = self.freeze(&self.to, alive_at_ms).await?;
                let stopped = self.set_write_mode(claim, clock, WriteMode::Stopped).await?;
                if paused.iter().map(|version| version + 1).eq(stopped.iter().copied()) {
                    return Ok(to);
                }

                // The source has changed in between: an operator may have ended the pause, or it
                // expired while this process was stalled.
                to.release().await;
                self.copy_before(&stopped, changes, claim, lag).await?;
                Ok(self.freeze(&self.to, alive_at_ms).await?)
            });
            let to = to.await?;
            Box::pin(self.copy_final_access()).await?;

            // The source must stop serving reads before the destination accepts a write.
            let is_retired = self.set_source_closure(claim, ClosureState::Retired).await?;

            // Delete the marker, so that no later mirror run overwrites what clients write to the
            // destination.
            claim.release().await?;
            Ok((to, is_retired))
        };

        let (to, is_retired) = match stopped.await {
            Ok(stopped) => stopped,
            Err(stop) => {
                // Restore the previous mode explicitly, because the failed step may have stopped
                // writes without an expiry.
                let mut restored = self.set_write_mode(claim, clock, before).await.map(drop);
                // Accepting writes has reopened the source already.
                if restored.is_ok() && was_open && before != WriteMode::Accepted {
                    restored = self.set_source_closure(claim, ClosureState::Open).await.map(drop);
                }
                if restored.is_err_and(|it| it.kind != ErrorKind::Conflict) {
                    let name = &self.from.name;
                    self.observer.note(&format!(
                        "{name} may still be read-only or retired; run `kvctl read-only off` there to \
                         accept writes again"
                    ));
                }
                return Err(stop);
            }
        };

        let mirror = self.clone();
        let claim = claim.record();
        Ok((Snapshots { mirror, from: None, to, claim, alive_at_ms }, began.elapsed(), is_retired))
    }

    /// Returns `false` if the source is below feature level 19, and so stays open.
    async fn set_source_closure(&self, claim: &Claim, state: ClosureState) -> Result<bool, Error> {
        claim.check().await?;
        Ok(self.from.client().set_closure(state).await?)
    }

    /// Copies changes until one round takes less than [`CATCH_UP_ROUND_MAX`].
    async fn catch_up(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(), Stop> {
        loop {
            let began = Instant::now();
            self.copy_changes(changes, claim, lag).await?;
            if began.elapsed() < CATCH_UP_ROUND_MAX {
                return Ok(());
            }
        }
    }

    /// Copies every change before `versions`, at which the partitions became read-only.
    async fn copy_before(
        &self,
        versions: &[u64],
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(), Stop> {
        while !changes.has_all_before(versions) {
            changes.wait().await;
            self.copy_changes(changes, claim, lag).await?;
        }
        self.copy_changes(changes, claim, lag).await
    }

    /// Returns the source's clock, and the time before which expiring records are excluded from a comparison.
    async fn read_clocks(&self) -> Result<(RemoteClock, u64), Error> {
        let (from, to) = tokio::try_join!(self.from.client().clock(), self.to.client().clock())?;
        if to.now_ms() > from.now_ms() + CLOCK_SKEW_MS_MAX {
            let ahead = words::span(to.now_ms() - from.now_ms());
            return Err(Error::other(format!(
                "the clock of {} is {ahead} ahead, so its keys expire early",
                self.to.name
            )));
        }
        Ok((from, from.now_ms().max(to.now_ms()) + CLOCK_SKEW_MS_MAX))
    }

    /// Returns the current write mode of the source.
    async fn write_mode(&self) -> Result<WriteMode, Error> {
        Ok(match self.from.client().status().await?.read_only_until_ms {
            None => WriteMode::Accepted,
            Some(u64::MAX) => WriteMode::Stopped,
            Some(until_ms) => WriteMode::Paused(until_ms),
        })
    }

    /// Sets the write mode of the source. Returns the version at which the mode changed in each
    /// partition.
    async fn set_write_mode(
        &self,
        claim: &Claim,
        clock: RemoteClock,
        mode: WriteMode,
    ) -> Result<Vec<u64>, Error> {
        // After a cutover by this or another process, the source's mode must not change.
        claim.check().await?;
        let for_ms = match mode {
            WriteMode::Paused(until_ms) => Some(until_ms.saturating_sub(clock.now_ms()).max(1)),
            WriteMode::Accepted | WriteMode::Stopped => None,
        };
        let request = ReadOnlyRequest { on: mode != WriteMode::Accepted, for_ms };
        let response: ReadOnlyAnswer = self.from.client().order(READ_ONLY_PATH, &request).await?;
        Ok(response.versions)
    }
}

fn is_failed_read(error: &Error) -> bool {
    error.cause.is_some() || error.kind == ErrorKind::Unavailable
}

async fn with_pause_timeout<T>(paused: impl Future<Output = Result<T, Stop>>) -> Result<T, Stop> {
    timeout(PAUSE_MAX, paused).await.unwrap_or_else(|_late| Err(pause_timeout_error()))
}

fn pause_timeout_error() -> Stop {
    let message = format!("the destination did not catch up within {} s", PAUSE_MAX.as_secs());
    Error::other(message)
        .with_hint("retry when the write rate is lower and `kvctl check` passes on both clusters")
        .into()
}
