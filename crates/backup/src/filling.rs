//! Keeps clients out of the cluster that a restore or a mirror fills.
//!
//! A job begins in these steps, so that it neither interrupts a cluster in use nor overwrites an
//! acknowledged write:
//!
//! 1. Check that the cluster is empty.
//! 2. Close the cluster, and write the marker, flagged as unchecked.
//! 3. Close the cluster again, because a job that withdrew may have reopened it before the marker existed.
//! 4. Check again, since a client may have written before step 2. Then clear the flag, or withdraw.
//!
//! A job that finds a marker continues at step 3. The nodes reopen the cluster when the marker is deleted,
//! except by a batch.

use kvapi::batch::{BatchOp, BatchRequest, VersionField};
use kvapi::claim::Claim;
use kvapi::closure::ClosureState;
use kvapi::{Client, ClientError, GetOptions, Precondition, ProblemCode, Scan, words};

use crate::{Error, Observer};

/// One job's control over the closure of its destination.
#[derive(Debug)]
pub(crate) struct Filling<'a> {
    /// Bypasses the closure.
    pub client: &'a Client,
    marker_key: &'static str,
    observer: &'a dyn Observer,
    /// Whether the cluster served clients before the job.
    was_open: bool,
}

impl<'a> Filling<'a> {
    /// Changes nothing. Fails if the cluster is retired.
    pub async fn new(
        client: &'a Client,
        marker_key: &'static str,
        observer: &'a dyn Observer,
    ) -> Result<Self, Error> {
        let state = client.closure().await?;
        if state == ClosureState::Retired {
            let error = Error::conflict("the destination is retired, so it cannot be filled");
            return Err(error.with_hint("use a new cluster"));
        }
        Ok(Self { client, marker_key, observer, was_open: state == ClosureState::Open })
    }

    /// Returns the error to report if the cluster has any key but the job's marker.
    pub async fn find_other_key(&self, hint: &str) -> Result<Option<Error>, Error> {
        let mut scan = Scan::default().keys_only(true).page_keys(2);
        let keys = self.client.next_page(&mut scan).await?.unwrap_or_default();
        let Some(found) = keys.iter().find(|found| found.key != self.marker_key) else {
            return Ok(None);
        };

        let key = words::shortened(&words::printable(&found.key), 40);
        let message = format!("the cluster is not empty: it contains the key {key}");
        let closed = "; the cluster rejects clients until you run `kvctl reopen` there";
        let hint = format!("{hint}{}", if self.was_open { "" } else { closed });
        Ok(Some(Error::conflict(message).with_hint(hint)))
    }

    /// Closes the cluster before the marker is written, so that no client is served once it exists.
    pub async fn close_unclaimed(&self) -> Result<(), Error> {
        self.client.set_closure(ClosureState::Filling).await?;
        Ok(())
    }

    /// Closes the cluster, if the marker still names this run.
    pub async fn close(&self, run: u64) -> Result<(), Error> {
        let fenced = self.client.with_claim(Claim { key: self.marker_key, run });
        if !fenced.set_closure(ClosureState::Filling).await? {
            self.observer.note(
                "warning: the destination is below feature level 19, so it serves clients while it \
                 is being filled, and their writes can be lost: stop them, or upgrade it and run \
                 `kvctl upgrade finish` first",
            );
        }
        Ok(())
    }

    /// Deletes the marker, which reopens the cluster. Returns `false` if the marker has changed.
    pub async fn delete_marker(&self, version: u64) -> Result<bool, Error> {
        let key = self.marker_key.as_bytes();
        match self.client.delete(key, Precondition::Version(version)).await {
            Err(error) if has_code(&error, ProblemCode::PreconditionFailed) => Ok(false),
            deleted => Ok(deleted.map(|_| true)?),
        }
    }

    /// Reopens a cluster whose marker has disappeared while this job was closing it.
    pub async fn reopen_unless_claimed(&self) -> Result<(), Error> {
        // This process may have been paused for as long as the cluster was in use.
        if self.client.closure().await? == ClosureState::Retired {
            return Ok(());
        }
        match self.client.set_closure(ClosureState::Open).await {
            Err(error) if has_code(&error, ProblemCode::Conflict) => Ok(()),
            reopened => Ok(reopened.map(drop)?),
        }
    }

    /// Makes way for another job, after a failure that preceded the first record. The cluster stays closed:
    /// applications may have their tokens by now, and would take the keys for deleted.
    /// `is_own` returns whether no other process relies on a marker with this value.
    pub async fn abandon(&self, is_own: impl Fn(&[u8]) -> bool) {
        let abandoned = async {
            let found = self.client.get(self.marker_key.as_bytes(), GetOptions::default()).await?;
            if let Some(marker) = found.into_value().filter(|marker| is_own(&marker.bytes)) {
                let if_match = Some(VersionField::Number(marker.version));
                let ops = vec![BatchOp { if_match, ..BatchOp::delete(self.marker_key) }];
                self.client.batch(&BatchRequest { ops, atomic: false }).await?;
            }
            self.client.closure().await
        };
        // If the marker remains, the next job names it.
        if !matches!(abandoned.await, Ok(ClosureState::Open)) {
            self.observer.note(
                "the destination is empty, and rejects clients until a restore or a mirror has filled it, \
                 or until you run `kvctl reopen` there",
            );
        }
    }

    /// Leaves the cluster as the job has found it, after a failure to begin.
    /// `is_own` returns whether no other process relies on a marker with this value.
    pub async fn withdraw(&self, is_own: impl Fn(&[u8]) -> bool) {
        if !self.was_open {
            return;
        }

        let withdrawn = async {
            let found = self.client.get(self.marker_key.as_bytes(), GetOptions::default()).await?;
            match found.into_value() {
                Some(marker) if is_own(&marker.bytes) => {
                    self.delete_marker(marker.version).await.map(drop)
                }
                Some(_) => Ok(()),
                None => self.reopen_unless_claimed().await,
            }
        };
        if withdrawn.await.is_err() {
            self.observer
                .note("the destination may still reject clients; `kvctl reopen` there opens it");
        }
    }
}

/// Fails if a cluster is waiting to be filled, because a copy of it would look complete.
pub(crate) async fn reject_if_filling(client: &Client) -> Result<(), Error> {
    if client.closure().await? != ClosureState::Filling {
        return Ok(());
    }
    Err(Error::conflict("the cluster is being filled, so its data is incomplete")
        .with_hint("restore or mirror into it first, or open it as it is with `kvctl reopen`"))
}

fn has_code(error: &ClientError, code: ProblemCode) -> bool {
    error.problem().is_some_and(|problem| problem.code == code)
}
