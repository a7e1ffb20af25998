//! Runs [read-only transactions](crate::transaction::reads).
//!
//! A transaction reads its keys in passes until two of them agree. If the keys keep changing, it asks
//! their leaders to delay writes. As a last resort it takes locks, but only one transaction of a node
//! does so at a time, while the others keep reading.
//!
//! Passes after the second need a slot. Too many of them would saturate the node, which makes each
//! pass longer and more likely to fail, and starves the writers.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};

use super::read_budget::ReadBudget;
use super::{Allowance, BACKOFF_MAX, BACKOFF_MIN, CallError, Cluster, admission_deadline, commit};
use crate::group::LOCK_WAIT_MAX;
use crate::partition::transaction::Holder;
use crate::partition::{Action, Write, WriteResult};
use crate::transaction::reads::{
    LockPolicy, ReadOnlyTransaction, ReaderId, SnapshotRead, SnapshotRequest, SnapshotResponse,
    without_value,
};
use crate::transaction::runtime::{Observation, cutoff, millis, timeout_at};
use crate::transaction::serve::lock_deadline;
use crate::transaction::{Outcome, Transaction};

/// A transaction delays writes after this many passes. It takes four to notice a commit,
/// wait for its writes, and confirm them.
const OPTIMISTIC_PASSES: u32 = 4;
/// The further passes beside transactions. Those leave gaps between their commits, and a delay holds up
/// their whole queue.
const PASSES_FOR_WRITERS: u32 = 2;
/// A transaction that delays writes takes locks after this many passes in total.
const DELAYING_PASSES: u32 = 24;
/// A delay lasts for this time plus two passes, unless the next pass extends it.
const DELAY_MIN: Duration = Duration::from_millis(50);

/// Whether the caller needs the values that a transaction reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    Needed,
    /// A Redis hash may be returned as absent.
    NeededUnlessHash,
    /// A key that exists may be returned with an empty value.
    Optional,
}

/// Executes a transaction that only reads and checks keys.
pub async fn read<C: Cluster>(
    cluster: &Arc<C>,
    writes: Vec<Write>,
    values: Values,
    allowance: &Allowance,
) -> Result<Outcome, C::Error> {
    let deadline = allowance.deadline;
    let has_reads = values != Values::Optional && writes.iter().any(|it| it.action == Action::Read);
    let mut reader = Reader {
        cluster,
        transaction: ReadOnlyTransaction::new(writes.clone(), cluster.partitioner()?),
        values,
        deadline,
        previous: Vec::new(),
        is_uncommitted: BTreeMap::new(),
        delay: None,
        budget: ReadBudget::new(&**cluster, has_reads, allowance),
    };

    let cutoff = cutoff(cluster.now(), deadline);
    let mut passes = 0;
    let mut backoff = BACKOFF_MIN;
    let admit_until = admission_deadline(&**cluster, deadline);
    let mut slot = None;
    loop {
        let began = cluster.now();
        let passed = release_if_slow(&**cluster, &mut slot, pin!(reader.next_pass())).await;
        let must_wait = matches!(passed, Err(PassError::Contended)) && reader.delay.is_some();
        match passed {
            Ok(Some(outcome)) => return Ok(outcome),
            Ok(None) | Err(PassError::Contended) => passes += 1,
            Err(PassError::TooLarge(bytes)) if reader.budget.can_grow() => {
                reader.resume_writes();
                slot = None;
                reader.previous.clear();
                reader.budget = Box::pin(reader.budget.grow(cluster, bytes)).await?;
                continue;
            }
            Err(PassError::TooLarge(_)) => return Ok(Outcome::ReadLimit),
            Err(PassError::Call(error)) => return Err(error),
        }

        if passes == 2 && slot.is_none() {
            let admitted =
                timeout_at(&**cluster, admit_until, cluster.admit_contended(writes.len()));
            slot = Some(Box::pin(admitted).await.ok_or(C::Error::CONTENDED)?);
        }

        let meets_writers = holders(&reader.previous).next().is_some();
        let optimistic = OPTIMISTIC_PASSES + if meets_writers { PASSES_FOR_WRITERS } else { 0 };
        if passes < optimistic && reader.delay.is_none() {
            continue;
        }

        if cluster.now() >= cutoff {
            return Err(C::Error::CONTENDED);
        }
        if must_wait {
            reader.resume_writes();
            continue;
        }
        if passes < DELAYING_PASSES {
            reader.delay_writes(DELAY_MIN + 2 * cluster.now().duration_since(began));
            continue;
        }

        reader.resume_writes();
        slot = None;
        reader.previous.clear();
        reader.budget = ReadBudget::new(&**cluster, false, allowance);
        if let Some(outcome) = Box::pin(read_with_locks(cluster, &writes, allowance)).await? {
            return Ok(outcome);
        }

        cluster.sleep_until(cutoff.min(cluster.now() + backoff)).await;
        passes = 0;
        backoff = BACKOFF_MAX.min(2 * backoff);
    }
}

/// Runs a pass. Gives up the slot if the pass waits for a stuck lock or a sick partition.
async fn release_if_slow<C: Cluster, T>(
    cluster: &C,
    slot: &mut Option<C::Permit>,
    mut pass: impl Future<Output = T> + Unpin,
) -> T {
    if slot.is_some() {
        let until = cluster.now() + cluster.scaled(LOCK_WAIT_MAX);
        if let Some(result) = timeout_at(cluster, until, &mut pass).await {
            return result;
        }
        *slot = None;
    }
    pass.await
}

/// Returns `None` if the transaction must continue without locks.
async fn read_with_locks<C: Cluster>(
    cluster: &Arc<C>,
    writes: &[Write],
    allowance: &Allowance,
) -> Result<Option<Outcome>, C::Error> {
    let permit = cluster.with_state(|state| {
        (Arc::strong_count(&state.locking_reader) == 1).then(|| Arc::clone(&state.locking_reader))
    });
    let Some(_permit) = permit else { return Ok(None) };
    cluster.observe(Observation::LockingRead);
    let transaction = Transaction { writes: writes.to_vec(), idempotency_key: None };
    match commit::coordinate(cluster, transaction, None, allowance).await {
        // A transaction without writes is never in doubt, and is worthless without its values.
        Ok(Outcome::Committed(results)) if results.contains(&WriteResult::ReadSkipped) => Ok(None),
        Ok(Outcome::Unknown) => Ok(None),
        // Locks need disk space, but reads must work without it.
        Err(error) if error.is_disk_full() => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// One read-only transaction in progress.
struct Reader<'a, C: Cluster> {
    cluster: &'a Arc<C>,
    transaction: ReadOnlyTransaction,
    values: Values,
    deadline: Instant,
    /// The last complete pass, if any. It lacks the values of the keys that it has found changed.
    previous: Vec<SnapshotRead>,
    /// What the homes have reported since the pass before that one.
    is_uncommitted: BTreeMap<Holder, bool>,
    delay: Option<(ReaderId, u64)>,
    budget: ReadBudget<C>,
}

/// Why a pass has no result.
enum PassError<E> {
    /// The values exceed the budget, and are expected to have this size.
    TooLarge(usize),
    Contended,
    Call(E),
}

impl<C: Cluster> Reader<'_, C> {
    /// Makes a pass. Returns the outcome if that is now certain.
    async fn next_pass(&mut self) -> Result<Option<Outcome>, PassError<C::Error>> {
        // Asking the homes during the pass leaves the holders the least time to commit.
        let known = holders(&self.previous).filter(|it| !self.may_have_committed(it)).collect();
        let (reads, reported) = join(self.read_parts(), self.query_homes(known)).await;
        let mut reads = reads?;
        let previous = std::mem::take(&mut self.previous);
        self.is_uncommitted = reported;
        self.fill_in_values(&mut reads, &previous);
        let is_certain = if previous.is_empty() {
            let has_failed = || matches!(self.transaction.evaluate(&reads), Outcome::Failed(_));
            reads.len() == 1
                || self.cluster.faults().reads_unvalidated()
                || (self.transaction.has_conditions()
                    && holders(&reads).count() == 0
                    && has_failed())
        } else {
            let are_equal =
                previous.iter().zip(&reads).all(|(before, it)| before.is_unchanged_in(it))
                    && self.are_holders_uncommitted(&reads).await;
            self.cluster.observe(Observation::PassesCompared { are_equal });
            are_equal
        };
        self.previous = reads;
        Ok(is_certain.then(|| self.transaction.evaluate(&self.previous)))
    }

    async fn are_holders_uncommitted(&mut self, reads: &[SnapshotRead]) -> bool {
        if holders(reads).any(|it| self.may_have_committed(&it)) {
            return false;
        }
        let new = holders(reads).filter(|it| !self.is_uncommitted.contains_key(it)).collect();
        let reported = self.query_homes(new).await;
        self.is_uncommitted.extend(reported);
        holders(reads).all(|it| self.is_uncommitted[&it])
    }

    fn may_have_committed(&self, holder: &Holder) -> bool {
        self.is_uncommitted.get(holder) == Some(&false)
    }

    async fn query_homes(&self, holders: BTreeSet<Holder>) -> BTreeMap<Holder, bool> {
        if holders.is_empty() {
            return BTreeMap::new();
        }
        let cluster = &**self.cluster;
        let deadline = lock_deadline(&**self.cluster, self.deadline);
        let query =
            |holder| async move { (holder, cluster.is_uncommitted(holder, deadline).await) };
        join_all(holders.into_iter().map(query)).await.into_iter().collect()
    }

    /// Reads all parts in parallel, each within an equal share of the limit. The parts that need more
    /// then share what is left.
    async fn read_parts(&self) -> Result<Vec<SnapshotRead>, PassError<C::Error>> {
        let parts = self.transaction.parts();
        let mut reads = vec![None::<SnapshotRead>; parts.len()];
        let mut missing = Vec::from_iter(0..parts.len());

        // The highest limit is the one that clients see, and counts only values.
        let size = match self.budget.can_grow() {
            true => SnapshotRead::record_bytes,
            false => SnapshotRead::value_bytes,
        };

        while !missing.is_empty() {
            let held = reads
                .iter()
                .enumerate()
                .filter_map(|(index, it)| it.as_ref().or(self.previous.get(index)));
            let used = held.map(size).sum();
            let mut requests: Vec<_> =
                missing.iter().map(|it| (parts[*it].partition, self.request(*it))).collect();
            let sharing = requests.iter().filter(|(_, it)| it.has_values()).count();
            let share = self.budget.bytes.saturating_sub(used).div_ceil(sharing.max(1));
            for (_, request) in requests.iter_mut().filter(|(_, it)| it.has_values()) {
                request.bytes_max = u32::try_from(share).unwrap_or(u32::MAX);
            }

            let mut sample = 0;
            let responses = self.cluster.read_snapshots(requests, self.deadline).await;
            for (&index, response) in missing.iter().zip(responses.map_err(PassError::Call)?) {
                match response {
                    SnapshotResponse::Read(read)
                        if read.keys.len() == parts[index].writes.len() =>
                    {
                        reads[index] = Some(read);
                    }
                    SnapshotResponse::Unchanged => reads[index] = self.previous.get(index).cloned(),
                    SnapshotResponse::TooLarge => {}
                    SnapshotResponse::TooLargeWith { value_bytes } => {
                        sample = sample.max(value_bytes as usize)
                    }
                    SnapshotResponse::Read(_) | SnapshotResponse::Contended => {
                        return Err(PassError::Contended);
                    }
                }
            }

            let has_progressed =
                missing.extract_if(.., |index| reads[*index].is_some()).count() > 0;
            if !missing.is_empty() {
                let expected = self.expected_bytes(&reads, sample);
                if !has_progressed || (expected > self.budget.bytes && self.budget.can_grow()) {
                    return Err(PassError::TooLarge(expected));
                }
            }
        }

        Ok(reads.into_iter().flatten().collect())
    }

    /// Estimates the size of all values from the parts that were read, and the size of one
    /// more value if that is known.
    fn expected_bytes(&self, reads: &[Option<SnapshotRead>], sample: usize) -> usize {
        let keys: usize = self.transaction.parts().iter().map(|part| part.writes.len()).sum();
        let keys_read: usize = reads.iter().flatten().map(|read| read.keys.len()).sum();
        let bytes_read: usize = reads.iter().flatten().map(SnapshotRead::record_bytes).sum();
        let average = (bytes_read + sample).checked_div(keys_read + usize::from(sample > 0));
        average.map_or(16 * self.budget.bytes, |bytes| (bytes + bytes / 4) * keys)
    }

    /// Returns the next request for a part. It fetches only the values that the last pass lacks.
    fn request(&self, part: usize) -> SnapshotRequest {
        let parts = self.transaction.parts();
        let previous = self.previous.get(part);
        let needs_value = |index: usize| {
            let before = previous.map(|read| &read.keys[index]);
            self.values != Values::Optional
                && before.is_none_or(|it| it.is_live && it.record.is_none())
        };
        let holders = previous.into_iter().flat_map(|read| &read.holders);
        let wait_for: Vec<_> =
            holders.filter(|it| self.may_have_committed(it)).map(|it| it.id).collect();
        let mut request = SnapshotRequest { delay: self.delay, ..parts[part].request(needs_value) };
        request.omits_hashes = self.values == Values::NeededUnlessHash;
        if parts.len() > 1 {
            let is_complete = wait_for.is_empty() && !request.has_values();
            request.known = previous.filter(|_| is_complete).map(SnapshotRead::known_state);
            request.locks = LockPolicy::Report { wait_for };
        }
        request
    }

    fn fill_in_values(&self, reads: &mut [SnapshotRead], previous: &[SnapshotRead]) {
        let mut before = previous.iter().flat_map(|read| &read.keys);
        for key in reads.iter_mut().flat_map(|read| &mut read.keys) {
            let same = before.next().filter(|before| before.head == key.head);
            if key.is_live && key.record.is_none() {
                key.record = match self.values {
                    Values::Needed | Values::NeededUnlessHash => {
                        same.and_then(|it| it.record.clone())
                    }
                    Values::Optional => key.head.map(without_value),
                };
            }
        }
    }

    fn delay_writes(&mut self, time: Duration) {
        let (_, delay_ms) = self.delay.get_or_insert_with(|| {
            self.cluster.observe(Observation::DelayingRead);
            (ReaderId(self.cluster.random()), 0)
        });
        *delay_ms = millis(time);
    }

    fn resume_writes(&mut self) {
        let Some((reader, _)) = self.delay.take() else { return };
        let partitions = self.transaction.parts().iter().map(|part| part.partition).collect();
        let cluster = Arc::clone(self.cluster);
        self.cluster
            .spawn(Box::pin(async move { cluster.resume_writes(reader, partitions).await }));
    }
}

impl<C: Cluster> Drop for Reader<'_, C> {
    fn drop(&mut self) {
        self.resume_writes();
    }
}

fn holders(reads: &[SnapshotRead]) -> impl Iterator<Item = Holder> {
    reads.iter().flat_map(|read| &read.holders).copied()
}
