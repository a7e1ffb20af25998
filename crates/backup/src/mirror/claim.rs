//! The marker key that identifies a cluster as a mirror.
//!
//! It prevents a mirror from overwriting a cluster that holds unrelated data.

use std::future::pending;
use std::time::Duration;

use backup_format::{Content, Item};
use bytes::Bytes;
use kvapi::{Client, ClientError, ErrorKind, GetOptions, Precondition, ProblemCode, PutOptions};
use retry::Backoff;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Mirror, Side};
use crate::Error;
use crate::restore::{reject_unfinished_restore, require_empty};

pub const KEY: &str = kvapi::claim::MIRROR_KEY;
/// Minimum interval between saves of the resume token.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// Causes of lost writes in the source, for error messages.
const RECOVERED: &str = "recovered from a lost majority";
const RESTORED: &str = "restored from disk snapshots";

/// The value of the marker key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    /// ID of the source cluster.
    of: String,
    /// ID of the run that may write.
    run: u64,
    /// The watch's resume token. `None` until a comparison of both clusters has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// A token that covers every change that may have been copied. Used to detect that the source
    /// was restored from disk snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seen: Option<String>,
    /// The recovery counts of the source and the destination when the claim was acquired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source_recoveries: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    own_recoveries: Option<u64>,
}

impl Marker {
    /// Returns whether the source has lost writes that the mirror has seen.
    async fn is_ahead_of(&self, source: &Side) -> Result<bool, Error> {
        match self.seen.as_ref().or(self.token.as_ref()) {
            Some(token) => Ok(source.client().is_rolled_back(Bytes::new(), token).await?),
            None => Ok(false),
        }
    }
}

/// The exclusive right to write to a mirror's destination.
#[derive(Debug)]
pub struct Claim {
    client: Client,
    name: String,
    marker: Marker,
    version: u64,
    saved_at: Instant,
    /// A resume token that is newer than the stored token.
    unsaved: Option<String>,
}

impl Claim {
    /// Claims the destination, which must be empty or already a mirror of the same source.
    pub async fn acquire(mirror: &Mirror) -> Result<Self, Error> {
        let &Mirror { ref from, ref to, run, after_recovery, .. } = mirror;
        let source_recoveries = from.recoveries();
        let own_recoveries = to.recoveries();

        let of = from.client().status().await?.cluster_id;
        if to.client().status().await?.cluster_id == of {
            return Err(Error::invalid(format!(
                "{} and {} are the same cluster",
                from.name, to.name
            )));
        }
        reject_unfinished_restore(from.client()).await?;
        if read_marker(from.client()).await?.is_some() {
            let message = format!("{} is itself a mirror that has not been cut over", from.name);
            return Err(Error::conflict(message));
        }

        let (marker, precondition) = match read_marker(to.client()).await? {
            Some((marker, _)) if marker.of != of => {
                let message = format!("{} is a mirror of another cluster, {}", to.name, marker.of);
                return Err(Error::conflict(message).with_hint(format!("mirror into a new cluster; if the old source is lost, run `kvctl del {KEY}` on the destination and use it instead")));
            }
            Some((marker, version)) => {
                let loss = match has_changed(marker.source_recoveries, source_recoveries) {
                    true => Some(RECOVERED),
                    false => marker.is_ahead_of(from).await?.then_some(RESTORED),
                };
                let (token, seen) = match loss {
                    Some(cause) if !after_recovery => {
                        return Err(source_lost_writes(&from.name, &to.name, cause));
                    }
                    Some(_) => (None, None),
                    // After a recovery on either side, all keys are compared again.
                    None if has_changed(marker.own_recoveries, own_recoveries) => {
                        (None, marker.seen.or(marker.token))
                    }
                    None => (marker.token, marker.seen),
                };
                (
                    Marker { of, run, token, seen, source_recoveries, own_recoveries },
                    Precondition::Version(version),
                )
            }
            None => {
                let hint = "if the cutover has already completed, there is nothing to do; \
                    otherwise mirror into a new cluster";
                require_empty(to.client(), hint).await?;
                (
                    Marker { of, run, token: None, seen: None, source_recoveries, own_recoveries },
                    Precondition::Absent,
                )
            }
        };

        let client = to.client().clone();
        let name = to.name.clone();
        let mut claim =
            Self { client, name, marker, version: 0, saved_at: Instant::now(), unsaved: None };

        // Nothing reports progress yet, so waiting through an outage would look like a hang.
        claim.put_once(precondition).await.map_err(|error| claim.map_error(error))?;
        Ok(claim)
    }

    /// Fails if the source has lost writes, or another cluster has taken over its addresses. The
    /// cluster ID is checked here because older nodes do not reject requests for another cluster.
    pub async fn check_source(&self, from: &Side) -> Result<(), Error> {
        let found = from.client().status().await?.cluster_id;
        let source = &from.name;
        let mirror = &self.name;
        let of = &self.marker.of;
        if found != *of {
            return Err(Error::conflict(format!(
                "{source} is now cluster {found}, but {mirror} is a mirror of cluster {of}"
            )));
        }
        match self.marker.is_ahead_of(from).await? {
            true => Err(source_lost_writes(source, mirror, RESTORED)),
            false => Ok(()),
        }
    }

    /// Returns the watch's resume token, or `None` if the clusters must be compared first.
    pub fn token(&self) -> Option<&str> {
        self.marker.token.as_deref()
    }

    /// Records that all changes before `token` are copied, and saves the token if a checkpoint is
    /// due. Saving fails if another process has taken over.
    pub async fn advance(&mut self, token: String) -> Result<(), Error> {
        self.unsaved = Some(token);
        if self.saved_at.elapsed() >= CHECKPOINT_INTERVAL { self.save().await } else { Ok(()) }
    }

    /// Waits until an unsaved token is due to be saved.
    pub async fn until_due(&self) {
        match self.unsaved {
            Some(_) => sleep_until(self.saved_at + CHECKPOINT_INTERVAL).await,
            None => pending().await,
        }
    }

    /// Writes the newest token to the marker key.
    pub async fn save(&mut self) -> Result<(), Error> {
        self.marker.token = self.unsaved.take();
        self.saved_at = Instant::now();
        self.put(Precondition::Version(self.version)).await
    }

    /// Records which changes the watch has received. Call it before copying them.
    pub async fn record_seen(&mut self, seen: Option<String>) -> Result<(), Error> {
        if seen == self.marker.seen {
            return Ok(());
        }
        self.marker.seen = seen;
        self.put(Precondition::Version(self.version)).await
    }

    /// Records that both clusters must be compared again. `seen` is the last token that the watch
    /// received.
    pub async fn start_over(&mut self, seen: Option<String>) -> Result<(), Error> {
        self.marker.seen = seen.or(self.marker.seen.take()).or(self.marker.token.take());
        self.unsaved = None;
        self.put(Precondition::Version(self.version)).await
    }

    /// Fails if another process has taken over, or the destination is not a mirror anymore.
    pub async fn check(&self) -> Result<(), Error> {
        match read_marker(&self.client).await? {
            Some((marker, _)) if marker.run == self.marker.run => Ok(()),
            Some(_) | None => Err(self.taken_over_error()),
        }
    }

    /// Returns the marker key and its current value as a record.
    pub fn record(&self) -> Item {
        let content = Content { value: &self.value(), content_type: None, expires_at_ms: None };
        Item::new(KEY.as_bytes(), Some(content))
    }

    /// Deletes the marker key, which makes the destination an ordinary cluster.
    pub async fn release(&self) -> Result<(), Error> {
        self.client.delete(KEY.as_bytes(), Precondition::Version(self.version)).await?;
        Ok(())
    }

    fn taken_over_error(&self) -> Error {
        Error::conflict(format!(
            "another `kvctl mirror` has taken over {}, or it was restored",
            self.name
        ))
    }

    fn value(&self) -> Bytes {
        serde_json::to_vec(&self.marker).expect("a marker has only strings and numbers").into()
    }

    /// Writes the marker key, and retries for as long as the cluster is unavailable.
    async fn put(&mut self, precondition: Precondition) -> Result<(), Error> {
        let mut may_be_applied = false;
        let mut backoff = Backoff::JOB;
        loop {
            let Err(error) = self.put_once(precondition).await else { return Ok(()) };
            let error = match error.problem().map(|problem| problem.code) {
                Some(ProblemCode::PreconditionFailed) if may_be_applied => {
                    match read_marker(&self.client).await {
                        Ok(Some((marker, version))) if marker.run == self.marker.run => {
                            self.version = version;
                            return Ok(());
                        }
                        Ok(_) => self.taken_over_error(),
                        Err(error) => error,
                    }
                }
                _ => self.map_error(error),
            };
            match error.kind {
                ErrorKind::OutcomeUnknown => may_be_applied = true,
                ErrorKind::Unavailable => {}
                _ => return Err(error),
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn put_once(&mut self, precondition: Precondition) -> Result<(), ClientError> {
        let options = PutOptions { precondition, ..PutOptions::default() };
        let response = self.client.put(KEY.as_bytes(), self.value(), &options).await?;
        self.version = response.version.unwrap_or_default();
        Ok(())
    }

    fn map_error(&self, error: ClientError) -> Error {
        match error.problem().map(|problem| problem.code) {
            Some(ProblemCode::PreconditionFailed) => self.taken_over_error(),
            _ => error.into(),
        }
    }
}

fn source_lost_writes(source: &str, mirror: &str, cause: &str) -> Error {
    Error::conflict(format!("{source} was {cause}, and may have lost writes that only {mirror} still has"))
        .with_hint(
            "save the destination with `kvctl export`, then pass --after-recovery to make it match the source",
        )
}

fn has_changed(before: Option<u64>, now: Option<u64>) -> bool {
    before.zip(now).is_some_and(|(before, now)| before != now)
}

/// Returns a client whose writes are accepted only while the marker key names this run.
pub fn fenced(client: &Client, run: u64) -> Client {
    client.with_claim(kvapi::claim::Claim { key: KEY, run })
}

async fn read_marker(client: &Client) -> Result<Option<(Marker, u64)>, Error> {
    let found = client.get(KEY.as_bytes(), GetOptions::default()).await?;
    let Some(value) = found.into_value() else { return Ok(None) };
    match serde_json::from_slice(&value.bytes) {
        Ok(marker) => Ok(Some((marker, value.version))),
        Err(_) => {
            Err(Error::conflict(format!("the key {KEY} does not contain a valid mirror marker")))
        }
    }
}
