//! Reads a list of keys, and returns those that are available.
//!
//! The size of the values is not known in advance. So the first round asks for all keys within a small
//! limit. Each later round asks for as many of the missing keys as fit into the memory, in the order of the
//! list, and judges their size by the round before. A round takes one request to each leader.
//!
//! Nothing here waits for memory or for a leader, and the read leaves half of its time to the caller. It
//! omits the keys of partitions that are unavailable or contended, and those beyond the memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use placement::PartitionId;

use super::{Allowance, Cluster, ResponseBuffer};
use crate::partition::Limits;
use crate::partition::transaction::Holder;
use crate::transaction::reads::{
    KeyRequest, LockPolicy, SnapshotRead, SnapshotRequest, SnapshotResponse, without_value,
};
use crate::transaction::runtime::timeout_at;

/// The mean size of the values that a read fetches without a reservation.
const FREE_VALUE_BYTES: usize = 1280;
/// Each round fills about four fifths of the remaining memory.
const ROUNDS_MAX: usize = 8;
/// Later rounds omit locked keys, instead of asking about their holders.
const LOCKED_ROUNDS_MAX: usize = 3;
/// A slower home must not hold up the other keys. Scaled with the election timeout.
const HOME_TIMEOUT: Duration = Duration::from_millis(25);

/// What the returned records have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListMode {
    /// Each record was current at some time during the read.
    EachKey,
    /// Like `EachKey`, and no transaction was about to write the key.
    Unlocked,
    /// All records were current at one instant: between two [passes](crate::transaction::reads).
    OneInstant,
}

#[derive(Clone, Debug)]
pub struct ListRead {
    pub keys: Vec<KeyRequest>,
    pub mode: ListMode,
    /// The read ends once the values turn out to be larger than this on average.
    pub value_bytes_max: usize,
}

/// For each key: `None` if it was omitted, or else its encoded record. A value that was not
/// requested is empty.
pub type ListRecords = Vec<Option<Option<Bytes>>>;

/// Reads keys. Values beyond a small size need the [`Allowance::response`].
pub async fn read_list<C: Cluster>(
    cluster: &C,
    list: &ListRead,
    allowance: &Allowance,
) -> Result<ListRecords, C::Error> {
    let partitions = {
        let partition_of = cluster.partitioner()?;
        list.keys.iter().map(|it| partition_of(&it.key)).collect()
    };
    let mut reader = ListReader {
        cluster,
        list,
        partitions,
        missing: (0..list.keys.len()).collect(),
        served: Vec::new(),
        budget: Budget::new(list.keys.len(), list.value_bytes_max),
    };

    let deadline = halfway(cluster, allowance.deadline);
    for number in 0..ROUNDS_MAX {
        let round = reader.budget.next_round(reader.missing.len(), allowance.response.as_deref());
        let Some(round) = round.filter(|_| cluster.now() < deadline) else { break };

        let locked = reader.read_round(round, deadline).await;
        if list.mode == ListMode::EachKey && number < LOCKED_ROUNDS_MAX && !locked.is_empty() {
            Box::pin(reader.pass_locks(locked, deadline)).await;
        }
    }

    if list.mode == ListMode::OneInstant && reader.served.len() > 1 {
        reader.confirm(halfway(cluster, allowance.deadline)).await;
    }
    Ok(reader.into_records())
}

struct ListReader<'a, C> {
    cluster: &'a C,
    list: &'a ListRead,
    /// The partition of each key.
    partitions: Vec<PartitionId>,
    /// The positions of the keys for later rounds.
    missing: Vec<usize>,
    served: Vec<Served>,
    budget: Budget,
}

/// The keys that one request has read.
struct Served {
    positions: Vec<usize>,
    snapshot: SnapshotRead,
}

impl<C: Cluster> ListReader<'_, C> {
    /// Reads the first of the missing keys. Returns the snapshots that have locked keys.
    async fn read_round(&mut self, round: Round, deadline: Instant) -> Vec<Served> {
        let parts = self.take_parts(round.keys);
        let requests: Vec<_> = parts.iter().map(|it| self.request(it, round.value_bytes)).collect();
        let responses = self.cluster.try_read_snapshots(&requests, deadline).await;

        let mut sizes = Sizes::default();
        let mut locked = Vec::new();
        for (positions, response) in parts.into_iter().zip(responses) {
            match response {
                Some(SnapshotResponse::Read(snapshot))
                    if snapshot.keys.len() == positions.len() =>
                {
                    sizes.keys += positions.len();
                    sizes.bytes += snapshot.record_bytes();

                    let is_locked = !snapshot.holders.is_empty();
                    let reads = if is_locked { &mut locked } else { &mut self.served };
                    reads.push(Served { positions, snapshot });
                }
                Some(SnapshotResponse::TooLargeWith { value_bytes }) => {
                    sizes.too_large = sizes.too_large.max(Some(value_bytes as usize));
                    self.missing.extend(positions);
                }
                Some(
                    SnapshotResponse::Read(_)
                    | SnapshotResponse::TooLarge
                    | SnapshotResponse::Contended
                    | SnapshotResponse::Unchanged,
                )
                | None => {}
            }
        }

        self.budget.note_round(round, &sizes);
        locked
    }

    /// Takes the first `count` missing keys. Returns the positions for each request.
    fn take_parts(&mut self, count: usize) -> Vec<Vec<usize>> {
        self.missing.sort_unstable();
        let mut positions: Vec<_> = self.missing.drain(..count).collect();
        positions.sort_by_key(|position| self.partitions[*position]);

        let by_partition =
            positions.chunk_by(|one, next| self.partitions[*one] == self.partitions[*next]);
        by_partition.flat_map(|it| it.chunks(Limits::BATCH_MAX)).map(<[usize]>::to_vec).collect()
    }

    fn request(&self, positions: &[usize], value_bytes: usize) -> (PartitionId, SnapshotRequest) {
        let request = SnapshotRequest {
            keys: positions.iter().map(|position| self.list.keys[*position].clone()).collect(),
            bytes_max: u32::try_from(positions.len() * value_bytes).unwrap_or(u32::MAX),
            locks: LockPolicy::Report { wait_for: Vec::new() },
            ..SnapshotRequest::default()
        };
        (self.partitions[positions[0]], request)
    }

    /// Keeps the snapshots whose holders have still not committed. The next round reads the others again.
    async fn pass_locks(&mut self, locked: Vec<Served>, deadline: Instant) {
        let cluster = self.cluster;
        let until = cluster.now() + cluster.scaled(HOME_TIMEOUT);
        let query = |holder: Holder| async move {
            let report = timeout_at(cluster, until, cluster.is_uncommitted(holder, deadline)).await;
            (holder, report == Some(true))
        };

        let mut holders = BTreeSet::new();
        for read in &locked {
            holders.extend(read.snapshot.holders.iter().copied());
        }
        let reports = join_all(holders.into_iter().map(query)).await;
        let is_uncommitted: BTreeMap<_, _> = reports.into_iter().collect();

        for read in locked {
            if read.snapshot.holders.iter().all(|holder| is_uncommitted[holder]) {
                self.served.push(read);
            } else {
                self.missing.extend(read.positions);
            }
        }
    }

    /// Makes a second pass without values, and drops the snapshots that have changed.
    async fn confirm(&mut self, deadline: Instant) {
        let requests: Vec<_> = self.served.iter().map(|read| self.confirmation(read)).collect();
        let mut responses = self.cluster.try_read_snapshots(&requests, deadline).await.into_iter();

        self.served.retain(|read| match responses.next().flatten() {
            Some(SnapshotResponse::Unchanged) => true,
            Some(SnapshotResponse::Read(later)) => {
                later.holders.is_empty() && read.snapshot.is_unchanged_in(&later)
            }
            Some(
                SnapshotResponse::TooLarge
                | SnapshotResponse::TooLargeWith { .. }
                | SnapshotResponse::Contended,
            )
            | None => false,
        });
    }

    fn confirmation(&self, read: &Served) -> (PartitionId, SnapshotRequest) {
        let (partition, mut request) = self.request(&read.positions, 0);
        request.known = Some(read.snapshot.known_state());
        request.keys.iter_mut().for_each(|key| key.with_value = false);
        (partition, request)
    }

    fn into_records(self) -> ListRecords {
        let mut records = vec![None; self.list.keys.len()];
        for Served { positions, snapshot } in self.served {
            let offset = snapshot.offset;
            for (position, key) in positions.into_iter().zip(snapshot.keys) {
                let head = key.head.filter(|_| key.is_live);
                let row = key.record.or_else(|| head.map(without_value));
                records[position] = Some(row.map(|row| offset.encoded_to_wall(row)));
            }
        }
        records
    }
}

/// The memory for the values of one read.
#[derive(Debug)]
struct Budget {
    limit: usize,
    used: usize,
    /// The expected size of a missing value, with a margin.
    value_bytes: usize,
    value_bytes_max: usize,
}

/// How many keys a round reads, and the limit on the mean size of their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Round {
    keys: usize,
    value_bytes: usize,
}

/// What a round has shown about the values.
#[derive(Debug, Default)]
struct Sizes {
    keys: usize,
    bytes: usize,
    /// The largest mean that a leader has reported instead of values.
    too_large: Option<usize>,
}

impl Budget {
    fn new(keys: usize, value_bytes_max: usize) -> Self {
        let limit = keys * FREE_VALUE_BYTES;
        Self { limit, used: 0, value_bytes: FREE_VALUE_BYTES, value_bytes_max }
    }

    /// Reserves memory for the missing keys. Returns `None` if not even one value fits.
    fn next_round(
        &mut self,
        missing: usize,
        response: Option<&dyn ResponseBuffer>,
    ) -> Option<Round> {
        let wanted = self.used + missing * self.value_bytes;
        if missing > 0 && wanted > self.limit {
            let response = response.filter(|_| self.value_bytes <= self.value_bytes_max)?;
            let reserved = response.reserve_spare(wanted.min(Limits::BATCH_READ_BYTES_MAX));
            self.limit = self.limit.max(reserved);
        }

        let free = self.limit.saturating_sub(self.used);
        let keys = missing.min(free / self.value_bytes);
        let value_bytes = free.checked_div(keys)?;
        Some(Round { keys, value_bytes })
    }

    fn note_round(&mut self, round: Round, sizes: &Sizes) {
        self.used += sizes.bytes;

        let mut mean = sizes.bytes.checked_div(sizes.keys).unwrap_or(0);
        if let Some(reported) = sizes.too_large {
            mean = mean.max(reported).max(round.value_bytes);
        }
        self.value_bytes = 1 + mean + mean / 4;
    }
}

fn halfway(cluster: &impl Cluster, deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(cluster.now()) / 2
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;

    use super::*;

    /// A response buffer with this many bytes to spare.
    struct Spare(usize);

    impl ResponseBuffer for Spare {
        fn reserve(&self, _: usize, _: Instant) -> BoxFuture<'_, bool> {
            unreachable!("a list read never waits for memory")
        }

        fn reserve_spare(&self, bytes: usize) -> usize {
            bytes.min(self.0)
        }
    }

    /// Returns how many keys each round reads, of 1,000 values of one size.
    fn rounds(value_bytes: usize, value_bytes_max: usize, spare: usize) -> Vec<usize> {
        let mut missing = 1000;
        let mut budget = Budget::new(missing, value_bytes_max);
        let mut rounds = Vec::new();

        while let Some(round) = budget.next_round(missing, Some(&Spare(spare))) {
            let keys = round.keys.min(round.keys * round.value_bytes / value_bytes);
            let too_large = (keys < round.keys).then_some(value_bytes);
            budget.note_round(round, &Sizes { keys, bytes: keys * value_bytes, too_large });

            missing -= keys;
            rounds.push(keys);
        }
        rounds
    }

    #[test]
    fn larger_values_take_one_more_round() {
        assert_eq!(rounds(1280, usize::MAX, usize::MAX), [1000]);
        assert_eq!(rounds(1281, usize::MAX, usize::MAX), [999, 1]);
        assert_eq!(rounds(10_000, usize::MAX, usize::MAX), [128, 872]);
    }

    #[test]
    fn a_read_stays_within_the_spare_memory_and_the_limit_of_a_response() {
        assert_eq!(rounds(1 << 20, usize::MAX, usize::MAX), [1, 11, 3]);
        assert_eq!(rounds(1 << 20, usize::MAX, 5 << 20), [1, 3]);
        assert_eq!(rounds(1 << 20, usize::MAX, 0), [1]);
    }

    #[test]
    fn a_read_of_small_values_ends_when_they_turn_out_to_be_large() {
        assert_eq!(rounds(20_000, 16 << 10, usize::MAX), [64]);
    }
}
