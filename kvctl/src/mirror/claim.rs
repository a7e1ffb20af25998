//! The key by which a cluster is known as a mirror. It keeps everybody else's data from being taken for an old copy.

use std::time::{Duration, Instant};

use backup::{Content, Item};
use bytes::Bytes;
use kvapi::{Client, GetOptions, Precondition, ProblemCode, PutOptions};
use serde::{Deserialize, Serialize};

use super::{Mirror, Side, conflict};
use crate::backups::restore::{refuse_keys, refuse_unfinished_restore};
use crate::exit::Failure;

/// The key.
pub const KEY: &str = kvapi::claim::MIRROR_KEY;
/// How often it is renewed.
const NOTE_EVERY: Duration = Duration::from_secs(2);

/// What the key says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    /// Id of the cluster that is followed.
    of: String,
    /// The process that may write.
    run: u64,
    /// With this token the watch goes on; none as long as both were not compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// How many times the source and the destination had been recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source_recoveries: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    own_recoveries: Option<u64>,
}

/// The right to write to a mirror.
#[derive(Debug)]
pub struct Claim {
    client: Client,
    name: String,
    mark: Mark,
    version: u64,
    noted: Instant,
}

impl Claim {
    /// Takes a cluster that is empty, or a mirror of the same cluster already.
    pub async fn take(mirror: &Mirror) -> Result<Self, Failure> {
        let &Mirror { ref from, ref to, run, after_recovery } = mirror;
        let (source_recoveries, own_recoveries) = (from.recoveries(), to.recoveries());
        let of = from.client().status().await?.cluster_id;
        if to.client().status().await?.cluster_id == of {
            return Err(Failure::usage(format!(
                "{} and {} are the same cluster",
                from.name, to.name
            )));
        }
        refuse_unfinished_restore(from.client()).await?;
        if found(from.client()).await?.is_some() {
            let message = format!("{} is itself a mirror that has not been cut over", from.name);
            return Err(conflict(message));
        }
        let (mark, precondition) = match found(to.client()).await? {
            Some((mark, _)) if mark.of != of => {
                let message = format!("{} is a mirror of another cluster, {}", to.name, mark.of);
                return Err(conflict(message).with_hint(format!("mirror into a new cluster; if the old source is lost, run `kvctl del {KEY}` on the destination and use it instead")));
            }
            Some((mark, _))
                if has_changed(mark.source_recoveries, source_recoveries) && !after_recovery =>
            {
                let message = format!(
                    "{} was recovered from a lost majority, and may have lost writes that only {} still has",
                    from.name, to.name
                );
                return Err(conflict(message).with_hint(
                    "save the destination with `kvctl export`, then pass --after-recovery to make it match the source",
                ));
            }
            Some((mark, version)) => {
                // After a recovery on either side, all keys are compared again.
                let is_stale = has_changed(mark.source_recoveries, source_recoveries)
                    || has_changed(mark.own_recoveries, own_recoveries);
                let token = mark.token.filter(|_| !is_stale);
                (
                    Mark { of, run, token, source_recoveries, own_recoveries },
                    Precondition::Version(version),
                )
            }
            None => {
                let hint = "if the cutover has already completed, there is nothing to do; \
                    otherwise mirror into a new cluster";
                refuse_keys(to.client(), hint).await?;
                (
                    Mark { of, run, token: None, source_recoveries, own_recoveries },
                    Precondition::Absent,
                )
            }
        };
        let (client, name) = (to.client().clone(), to.name.clone());
        let mut claim = Self { client, name, mark, version: 0, noted: Instant::now() };
        claim.put(precondition).await?;
        Ok(claim)
    }

    /// Fails if another cluster has taken the source's addresses. Older nodes do not reject requests for another cluster.
    pub async fn check_source(&self, from: &Side) -> Result<(), Failure> {
        let found = from.client().status().await?.cluster_id;
        if found == self.mark.of {
            return Ok(());
        }
        let (source, mirror, of) = (&from.name, &self.name, &self.mark.of);
        Err(conflict(format!(
            "{source} is now cluster {found}, but {mirror} is a mirror of cluster {of}"
        )))
    }

    /// The token with which the watch goes on, unless both have to be compared.
    pub fn token(&self) -> Option<&str> {
        self.mark.token.as_deref()
    }

    /// Whether it is time to note how far the mirror is.
    pub fn is_due(&self) -> bool {
        self.noted.elapsed() >= NOTE_EVERY
    }

    /// Notes with which token the watch goes on. Fails if somebody else has taken the cluster.
    pub async fn note(&mut self, token: Option<String>) -> Result<(), Failure> {
        self.mark.token = token;
        self.put(Precondition::Version(self.version)).await
    }

    /// Fails if somebody else has taken the cluster, or it is a mirror no longer.
    pub async fn check(&self) -> Result<(), Failure> {
        match found(&self.client).await? {
            Some((mark, _)) if mark.run == self.mark.run => Ok(()),
            Some(_) | None => Err(self.taken()),
        }
    }

    /// The record of the key as it is now.
    pub fn record(&self) -> Item {
        let content = Content { value: &self.value(), content_type: None, expires_at_ms: None };
        Item::new(KEY.as_bytes(), Some(content))
    }

    /// The cluster is a mirror no longer.
    pub async fn give_up(&self) -> Result<(), Failure> {
        self.client.delete(KEY.as_bytes(), Precondition::Version(self.version)).await?;
        Ok(())
    }

    fn taken(&self) -> Failure {
        conflict(format!("another `kvctl mirror` has taken over {}", self.name))
    }

    fn value(&self) -> Bytes {
        serde_json::to_vec(&self.mark).expect("it has only strings").into()
    }

    async fn put(&mut self, precondition: Precondition) -> Result<(), Failure> {
        let options = PutOptions { precondition, ..PutOptions::default() };
        let put = self.client.put(KEY.as_bytes(), self.value(), &options).await;
        let answer = put.map_err(|error| match error.problem().map(|problem| problem.code) {
            Some(ProblemCode::PreconditionFailed) => self.taken(),
            _ => error.into(),
        })?;
        (self.version, self.noted) = (answer.version.unwrap_or_default(), Instant::now());
        Ok(())
    }
}

fn has_changed(before: Option<u64>, now: Option<u64>) -> bool {
    before.zip(now).is_some_and(|(before, now)| before != now)
}

/// A client whose writes count only while the key names this run.
pub fn fenced(client: &Client, run: u64) -> Client {
    client.with_claim(kvapi::claim::Claim { key: KEY, run })
}

async fn found(client: &Client) -> Result<Option<(Mark, u64)>, Failure> {
    let found = client.get(KEY.as_bytes(), GetOptions::default()).await?;
    let Some(value) = found.into_value() else { return Ok(None) };
    match serde_json::from_slice(&value.bytes) {
        Ok(mark) => Ok(Some((mark, value.version))),
        Err(_) => Err(conflict(format!("the key {KEY} does not contain a valid mirror marker"))),
    }
}
