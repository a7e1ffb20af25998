//! Runs the commands of one Redis transaction whose keys are on other nodes, or that has no keys.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::{Record, Write};
use kvredis::transaction::{NotRun, Round, Scope, Transaction, Unreadable, Verdict};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use super::{GROUP_TIME_MAX, timed_out};
use crate::observability::rejections;
use crate::replica::store::LocalStore;
use crate::runtime::clock::cutoff;
use crate::runtime::memory::Permit;

/// The records that a transaction can read.
#[derive(Clone, Debug)]
pub(crate) struct RemoteSource {
    pub known: Arc<BTreeMap<Bytes, Option<Record>>>,
    /// Receives the other keys.
    pub requests: mpsc::UnboundedSender<SourceRequest>,
}

/// What a running transaction asks of its node.
#[derive(Debug)]
pub(crate) enum SourceRequest {
    /// Returns a key's record. Dropping the sender stops the transaction.
    Read(Bytes, oneshot::Sender<Option<Record>>),
    /// A command is about to read these keys.
    Expect(Vec<Bytes>),
}

impl RemoteSource {
    /// Returns a source that cannot read any key.
    pub fn empty() -> Self {
        Self { known: Arc::default(), requests: mpsc::unbounded_channel().0 }
    }

    fn expect(&self, mut keys: Vec<Bytes>) {
        keys.retain(|key| !self.known.contains_key(key));
        if !keys.is_empty() {
            // If nobody listens, the next read fails.
            let _ = self.requests.send(SourceRequest::Expect(keys));
        }
    }

    fn read_blocking(&self, key: &Bytes) -> Result<Option<Record>, Unreadable> {
        if let Some(record) = self.known.get(key) {
            return Ok(record.clone());
        }
        let (reply, record) = oneshot::channel();
        self.requests.send(SourceRequest::Read(key.clone(), reply)).map_err(|_| Unreadable)?;
        record.blocking_recv().map_err(|_| Unreadable)
    }
}

/// A transaction that has run, but is not committed yet.
#[derive(Debug)]
pub(crate) struct Evaluation {
    pub verdict: Verdict,
    pub batch: Vec<Write>,
    pub memory: Permit,
}

impl LocalStore {
    /// Runs a transaction's commands on a blocking thread.
    ///
    /// # Errors
    /// The source could not read a key, or no thread or interpreter was free before the deadline.
    pub(crate) async fn evaluate(
        &self,
        transaction: Arc<Transaction>,
        scope: Scope,
        source: RemoteSource,
        deadline: Instant,
    ) -> Result<Evaluation, Unreadable> {
        let cutoff = cutoff(deadline);
        let has_script = transaction.has_script();
        let _script_permit = match has_script {
            true => within(deadline, self.scripts.partition_permit(None)).await?,
            false => None,
        };

        for is_large in [false, true] {
            let allowance = within(deadline, self.transactions.allowance(is_large)).await?;
            let mut interpreter = within(deadline, self.scripts.interpreter(has_script)).await?;
            let _thread = within(deadline, self.transactions.thread()).await?;
            interpreter.limit_memory(allowance.script_bytes);
            interpreter.limit_time(cutoff);

            let context = self.context();
            let extra_bytes_max = allowance.read_bytes;
            let transaction = Arc::clone(&transaction);
            let source = source.clone();
            let quotas = self.quotas.clone();
            let run = move || {
                let began = Instant::now();
                let is_overdue = || began.elapsed() >= GROUP_TIME_MAX;
                let hint = |keys: Vec<Bytes>| source.expect(keys);
                let mut read = |key: &Bytes| source.read_blocking(key);
                let mut round = Round::new(context, &mut read)
                    .with_scope(scope)
                    .with_time_limit(&is_overdue)
                    .with_read_hint(&hint)
                    .with_quotas(quotas.for_round());
                let needs_more_memory = Cell::new(false);
                let guard = |extra_bytes| {
                    needs_more_memory.set(extra_bytes > extra_bytes_max);
                    !needs_more_memory.get() && Instant::now() < cutoff
                };

                let ran = round.run(&transaction, &mut interpreter, &guard);
                rejections::note_in_scripts(round.rejected());
                match ran {
                    // A group keeps its earlier segments, whatever has stopped the next one.
                    Ok(ran) if ran.is_committed() => Some(Ok((ran.verdict, round.into_batch()))),
                    _ if interpreter.has_timed_out => Some(Ok((timed_out(), Vec::new()))),
                    _ if needs_more_memory.get() || interpreter.needs_more_memory => None,
                    Ok(ran) => Some(Ok((ran.verdict, round.into_batch()))),
                    Err(NotRun::Interrupted) => Some(Ok((timed_out(), Vec::new()))),
                    Err(NotRun::Unreadable | NotRun::Full) => Some(Err(Unreadable)),
                }
            };

            if let Some(ran) = tokio::task::spawn_blocking(run).await.map_err(|_| Unreadable)? {
                let (verdict, batch) = ran?;
                let bytes = verdict.size() + batch.iter().map(Write::size).sum::<usize>();
                let memory = self.transactions.pool().charge(bytes);
                return Ok(Evaluation { verdict, batch, memory });
            }
        }
        Err(Unreadable)
    }
}

async fn within<T>(deadline: Instant, wait: impl Future<Output = T>) -> Result<T, Unreadable> {
    timeout_at(deadline.into(), wait).await.map_err(|_elapsed| Unreadable)
}
