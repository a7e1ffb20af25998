//! Applies a plan with ordinary conditional writes.
//!
//! The journal names a change before it is sent, so that the plan can be resumed or reversed after a crash. After a failed
//! write, the key's live state decides whether that was a conflict.

use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvapi::batch::{ATOMIC_BYTES_MAX, BATCH_BYTES_MAX, BATCH_OPS_MAX, BatchRequest, OpResult};
use kvapi::moment::RemoteClock;
use kvapi::{
    Client, ClientError, ErrorKind, Outcome, Precondition, ProblemCode, PutOptions, words,
};
use retry::Backoff;
use serde::Serialize;
use tokio::time::sleep;

use super::change::{Change, Live};
use super::compare::READS_MAX;
use super::plan::{ExpiredValues, Plan, Status};
use super::preview::Tally;
use crate::{Error, Observer};

/// How long a batch is retried without any progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Under constant writes, a transaction would meet a new conflict in every attempt.
const TRANSACTION_CONFLICTS_MAX: u32 = 5;
/// A larger change does not fit in a batch as base64.
const BATCHED_BYTES_MAX: usize = BATCH_BYTES_MAX * 7 / 10;

/// The results of a plan, including those of earlier attempts.
#[derive(Debug, Default, Serialize)]
pub struct Applied {
    pub written: u64,
    /// Changes that someone else has made, or whose values have expired.
    pub unneeded: u64,
    /// Keys that have changed since the preview, and were left alone.
    pub conflicts: Tally,
}

struct Applier<'a> {
    client: &'a Client,
    clock: RemoteClock,
    plan: &'a mut Plan,
    is_atomic: bool,
    observer: &'a dyn Observer,
    applied: Applied,
}

/// Makes the changes that are left. A plan that [fits](Plan::is_atomic) is one transaction, without its conflicts.
pub async fn apply(
    client: &Client,
    plan: &mut Plan,
    observer: &dyn Observer,
) -> Result<Applied, Error> {
    let progress = observer.start(plan.pending() as usize, "keys written");
    let changes = plan.changes()?;
    let is_atomic = plan.is_atomic()?;
    let mut applier = Applier {
        client,
        clock: client.clock().await?,
        plan,
        is_atomic,
        observer,
        applied: Applied::default(),
    };

    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut done = 0;
    for change in changes {
        let mut change = change?;
        if applier.count_if_settled(&change) {
            continue;
        }

        if batch.len() == BATCH_OPS_MAX || bytes + change.bytes() > ATOMIC_BYTES_MAX {
            done += batch.len();
            bytes = 0;
            applier.write(std::mem::take(&mut batch)).await?;
            progress(done);
        }

        // The old value may be large, and is no part of the condition.
        if let Some(before) = &mut change.before {
            before.record.value = bytes::Bytes::new();
        }
        bytes += change.bytes();
        batch.push(change);
    }

    applier.write(batch).await?;
    Ok(applier.applied)
}

impl Applier<'_> {
    fn count_if_settled(&mut self, change: &Change) -> bool {
        match self.plan.status(change) {
            Status::Planned | Status::Sent => return false,
            Status::Applied(_) => self.applied.written += 1,
            Status::Unneeded => self.applied.unneeded += 1,
            Status::Conflict => self.applied.conflicts.add(&change.key),
        }
        true
    }

    async fn write(&mut self, mut batch: Vec<Change>) -> Result<(), Error> {
        self.handle_expired(&mut batch)?;
        batch.retain(|change| !self.count_if_settled(change));

        let mut progressed_at = Instant::now();
        let mut backoff = Backoff::JOB;
        let mut conflicts = 0;

        while !batch.is_empty() {
            let count = batch.len();
            let failure = self.attempt(&batch).await?;
            batch.retain(|it| !self.count_if_settled(it));
            let Some(error) = failure else { continue };
            match error.problem().map(|it| it.code) {
                _ if batch.len() == count && progressed_at.elapsed() >= RETRY_TIMEOUT => {
                    return Err(write_error(&batch, error));
                }
                Some(ProblemCode::PreconditionFailed) => {
                    self.find_conflicts(&batch).await?;
                    batch.retain(|it| !self.count_if_settled(it));
                    conflicts += 1;
                    if conflicts == TRANSACTION_CONFLICTS_MAX {
                        self.stop_using_transactions("clients keep writing these keys");
                    }
                }
                Some(ProblemCode::ReadOnly | ProblemCode::DiskFull) => {
                    return Err(write_error(&batch, error));
                }
                _ if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown) => {
                }
                _ => return Err(write_error(&batch, error)),
            }
            match batch.len() < count {
                true => progressed_at = Instant::now(),
                false => sleep(backoff.next_delay()).await,
            }
        }
        Ok(())
    }

    /// Adapts the changes whose values have expired since the preview.
    fn handle_expired(&mut self, batch: &mut [Change]) -> Result<(), Error> {
        let now_ms = self.clock.now_ms();
        let mut unneeded = Vec::new();

        for change in batch.iter_mut().filter(|change| change.is_expired(now_ms)) {
            if self.plan.expired_values() == ExpiredValues::Delete && change.before.is_some() {
                change.after = None;
            } else if self.plan.status(change) == Status::Planned {
                unneeded.push((change.id, Status::Unneeded));
            }
        }
        self.plan.record(unneeded)
    }

    fn stop_using_transactions(&mut self, reason: &str) {
        if std::mem::take(&mut self.is_atomic) {
            self.observer.note(&format!("warning: {reason}, so the undo is not atomic"));
        }
    }

    /// Sends a batch once, and records the results. Returns the first failure.
    async fn attempt(&mut self, batch: &[Change]) -> Result<Option<ClientError>, Error> {
        let mut statuses: Vec<_> = batch.iter().map(|it| (it.id, self.plan.status(it))).collect();
        self.plan.record(batch.iter().map(|it| (it.id, Status::Sent)).collect())?;
        let (results, failure) = match self.send(batch).await {
            Ok(results) => {
                let problem = results.iter().find_map(|it| it.problem.clone());
                (results, problem.map(|it| ClientError::Problem(Box::new(it))))
            }
            Err(error) => (
                vec![OpResult { outcome: error.outcome(), ..OpResult::default() }; batch.len()],
                Some(error),
            ),
        };
        for ((_, status), result) in statuses.iter_mut().zip(results) {
            match result.outcome {
                Outcome::Applied => *status = Status::Applied(result.version),
                Outcome::Unknown => *status = Status::Sent,
                Outcome::NotApplied => {}
            }
        }
        self.plan.record(statuses).map(|()| failure)
    }

    async fn send(&self, batch: &[Change]) -> Result<Vec<OpResult>, ClientError> {
        let ops = || batch.iter().map(Change::operation).collect();
        match batch {
            // A single put has no condition on the expiry, so a read has to check that.
            [change @ Change { key, before, after: Some(after), .. }]
                if change.bytes() > BATCHED_BYTES_MAX =>
            {
                if !change.is_applicable(Live::read(self.client, key).await?.as_ref()) {
                    return Err(ClientError::Problem(Box::new(kvapi::Problem::new(
                        ProblemCode::PreconditionFailed,
                        "the key has changed",
                    ))));
                }
                let precondition = before
                    .as_ref()
                    .map_or(Precondition::Absent, |it| Precondition::Version(it.version));
                let options = PutOptions {
                    precondition,
                    content_type: after.content_type.clone(),
                    ttl: after.ttl(),
                    once: true,
                };
                let version = self.client.put(key, after.value.clone(), &options).await?.version;
                Ok(vec![OpResult { outcome: Outcome::Applied, version, ..OpResult::default() }])
            }
            [_, _, ..] if self.is_atomic => Ok(self.client.txn(ops()).await?.results),
            _ => Ok(self.client.batch(&BatchRequest { ops: ops(), atomic: false }).await?.results),
        }
    }

    /// Settles the changes whose conditions no longer hold.
    async fn find_conflicts(&mut self, batch: &[Change]) -> Result<(), Error> {
        let check = async |change: &Change| {
            let live = Live::read(self.client, &change.key).await?;
            let status = self.plan.status(change);
            let status = match change.is_reached(live.as_ref()) {
                _ if change.is_applicable(live.as_ref()) => return Ok(None),
                true if status == Status::Sent => Status::Applied(live.map(|it| it.version)),
                true => Status::Unneeded,
                false => Status::Conflict,
            };
            Ok::<_, Error>(Some((change.id, status)))
        };
        let statuses: Vec<_> =
            stream::iter(batch).map(check).buffered(READS_MAX).try_collect().await?;
        self.plan.record(statuses.into_iter().flatten().collect())
    }
}

/// Names the key that has failed, among the changes that are left.
fn write_error(left: &[Change], error: ClientError) -> Error {
    let index = error.problem().and_then(|it| it.operation).unwrap_or(0);
    let key = left
        .get(index as usize)
        .or(left.first())
        .map(|it| words::printable(&it.key))
        .unwrap_or_default();
    let is_too_large = error.problem().is_some_and(|it| it.status == 413);
    let hint = is_too_large.then(|| {
        "raise the nodes' --value-bytes-max, or delete the key's line from the plan".to_owned()
    });
    Error {
        hint,
        message: format!("cannot write {}: {error}", words::shortened(&key, 80)),
        ..error.into()
    }
}
