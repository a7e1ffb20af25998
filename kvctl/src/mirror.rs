//! Copying a live cluster into another one, which then follows it until the applications are switched.
//!
//! 1. Both are compared, and what differs is written; at first that is everything ([`compare`]).
//! 2. Which keys change meanwhile and afterwards is heard by watching ([`changes`]). They are read when it is their turn
//!    and written as they are then ([`copy`]), so a key that changes all the time does not hold the others up.
//! 3. In the end the first cluster becomes read-only, and what is left is copied ([`cut_over`]).
//!
//! A key in the second cluster says whose mirror it is, and where to go on ([`claim`]). Without that knowledge, both are
//! compared again: nothing depends on the machine that runs this.

mod changes;
mod claim;
mod compare;
mod copy;
mod cut_over;
mod lag;

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::pin;

use kvapi::Client;
use kvapi::moment::now_ms;

use crate::backups::restore::{VERSIONS_SINCE, encoded};
use crate::backups::source::Source;
use crate::exit::{Exit, Failure};
use crate::output;

use changes::Changes;
use claim::Claim;
pub use cut_over::CutOver;
use lag::Lag;

/// A cluster that takes part.
#[derive(Clone, Debug)]
pub struct Side {
    /// As the operator names it.
    pub name: String,
    /// How it is read.
    pub source: Source,
}

impl Side {
    fn client(&self) -> &Client {
        &self.source.client
    }

    /// How many times its partitions were recovered; unknown if its nodes are too old to report that.
    fn recoveries(&self) -> Option<u64> {
        self.client().pinned()?.recoveries
    }
}

/// Two clusters, one of which becomes like the other.
#[derive(Clone, Debug)]
pub struct Mirror {
    /// The one that applications use.
    pub from: Side,
    /// The one that follows.
    pub to: Side,
    /// Tells this process from others that have mirrored there, or will.
    pub run: u64,
    /// Whether the operator accepts that the source has lost writes in a recovery or a restore.
    pub after_recovery: bool,
}

/// Why it does not go on as it did.
#[derive(Debug)]
enum Stop {
    /// Not all that has changed is known any more: both have to be compared again. Has the last resume token.
    Missed(Option<String>),
    /// It failed.
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Mirror {
    /// Copies and follows for ever.
    pub async fn follow(&self) -> Result<(), Failure> {
        let followed = self.run(async |changes, claim, lag| {
            self.copy_while(changes, claim, lag, pending::<Infallible>()).await
        });
        match followed.await? {}
    }

    /// Copies, follows until nothing is left, and cuts over.
    pub async fn cut_over(&self) -> Result<CutOver, Failure> {
        self.run(async |changes, claim, lag| {
            self.copy_while(changes, claim, lag, changes.caught_up()).await?;
            self.switch(changes, claim, lag).await
        })
        .await
    }

    /// Has the second cluster follow, and goes on with `then`; as often as changes were missed.
    async fn run<T>(
        &self,
        then: impl AsyncFn(&Changes, &mut Claim, &mut Lag) -> Result<T, Stop>,
    ) -> Result<T, Failure> {
        let mut claim = Claim::take(self).await?;
        loop {
            let followed = async {
                let changes = Changes::listen(self.from.client(), claim.token()).await?;
                if claim.token().is_none() {
                    claim.start_over(changes.seen()).await?;
                    self.raise_versions().await?;
                    self.compare(&changes, &mut claim).await?;
                    output::note(&format!(
                        "initial sync of {} is complete; following it",
                        self.from.name
                    ));
                }
                then(&changes, &mut claim, &mut Lag::new()).await
            };
            let followed = followed.await;
            match followed {
                Ok(done) => return Ok(done),
                Err(Stop::Failed(failure))
                    if failure.exit == Exit::Conflict && failure.hint.is_none() =>
                {
                    return Err(failure.with_hint(
                        "run the command again; it checks both clusters and reports what to do",
                    ));
                }
                Err(Stop::Failed(failure)) => return Err(failure),
                Err(Stop::Missed(seen)) => {
                    claim.start_over(seen).await?;
                    claim.check_source(&self.from).await?;
                    let name = &self.from.name;
                    output::note(&format!(
                        "the mirror fell behind the watch history of {name}; comparing both \
                         clusters again"
                    ));
                }
            }
        }
    }

    /// Copies what changes until something else is done.
    async fn copy_while<T>(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
        other: impl Future<Output = T>,
    ) -> Result<T, Stop> {
        let mut other = pin!(other);
        loop {
            tokio::select! {
                biased;
                done = &mut other => return Ok(done),
                () = lag.wait() => lag.tell(),
                () = claim.until_due() => claim.save().await?,
                () = changes.wait() => self.copy_changes(changes, claim, lag).await?,
            }
        }
    }

    /// Copies what has changed so far.
    async fn copy_changes(
        &self,
        changes: &Changes,
        claim: &mut Claim,
        lag: &mut Lag,
    ) -> Result<(), Stop> {
        let news = changes.take()?;
        let count = news.keys.len();
        if count > 0 {
            claim.record_seen(changes.seen()).await?;
        }
        self.copy(news.keys).await?;
        lag.note(count, news.since);
        if let Some(token) = news.token {
            claim.advance(token).await?;
        }
        Ok(())
    }

    /// A client of the second cluster that writes only until another process takes it over.
    fn writer(&self) -> Client {
        claim::fenced(self.to.client(), self.run)
    }

    /// Versions of the first cluster must never pass for those of the second one.
    async fn raise_versions(&self) -> Result<(), Failure> {
        let snapshots = self.from.source.snapshots(0).await?;
        let newest = snapshots.iter().map(|contents| contents.head.version).max();
        let above = newest.unwrap_or_default().saturating_add(VERSIONS_SINCE);
        // As a restore does, so that the versions of an earlier destination are not repeated either.
        let above = above.max(now_ms().saturating_mul(1000));
        Ok(self.writer().restore(above, encoded(&[])).await?)
    }
}

fn conflict(message: String) -> Failure {
    Failure::new(Exit::Conflict, message)
}
