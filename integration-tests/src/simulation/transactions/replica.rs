//! Serves calls on a replica. A read is a series of steps, and the core runs between them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kvcore::group::LOCK_WAIT_MAX;
use kvcore::lock_gate::LockProbe;
use kvcore::partition::transaction::{Intent, Lock, LockMask, TransactionId};
use kvcore::partition::{Command, RecordHead, RecordMap, WriteOutcome};
use kvcore::read_gate::{ReadGate, ReadTicket};
use kvcore::transaction::reads::{
    KeyRead, KeyRequest, SnapshotRead, SnapshotRequest, SnapshotResponse, must_wait,
};
use kvcore::{Event, Generation, GroupId, LogIndex, Rejection, Reply, Time, codec};
use placement::PartitionId;

use super::router::{Call, Served};
use super::tasks::Task;
use crate::simulation::invariants::transactions::rows_with_prefix;
use crate::simulation::profile::{MICROS, MILLIS};
use crate::simulation::reads::RENEW_WITHIN;
use crate::simulation::world::{Requester, World};

/// A read of several keys gives up after it has waited for locks this often.
const LOCK_WAITS_MAX: usize = 2;
/// How long before its deadline a call stops waiting for locks, so that its response is in time.
const RESPONSE_TIME: u64 = 20 * MILLIS;
/// How long a follower waits to apply the read index.
const CATCH_UP_TIMEOUT: u64 = 10 * MILLIS;
/// Stands for the rejections after which a router tries again.
const UNAVAILABLE: Rejection = Rejection::DeadlineExceeded;

/// The data of a replica, as it was when a read began.
#[derive(Clone)]
struct Replica {
    node: usize,
    partition: PartitionId,
    gate: Arc<ReadGate>,
    generation: Generation,
}

/// What a replica stores for a key.
struct Stored {
    /// The encoded record, unless it has expired according to the log.
    record: Option<Bytes>,
    lock: Option<Lock>,
    is_expired: bool,
    /// Whether the record has expired by the leader's clock, but not according to the log.
    needs_tick: bool,
}

/// The result of reading a snapshot.
struct Found {
    read: SnapshotRead,
    holders: BTreeMap<TransactionId, (Bytes, Lock)>,
    needs_tick: bool,
}

impl Task {
    pub(super) async fn serve(
        &self,
        partition: PartitionId,
        call: Call,
        deadline: u64,
    ) -> Result<Served, Rejection> {
        Ok(match call {
            Call::Write(command) => Served::Write(self.write(partition, command, deadline).await?),
            Call::Get(key) => Served::Get(self.read_unlocked(partition, &key, deadline).await?),
            Call::Snapshot(request) => {
                Served::Snapshot(self.read_snapshot(partition, &request, deadline).await?)
            }
            Call::ReadIndex => {
                let read = async |replica: Replica| Ok(replica.gate.applied());
                Served::ReadIndex(self.as_leader(partition, deadline, read).await?)
            }
            Call::WritingLocks => {
                let read = async |replica: Replica| {
                    let intents = self.step(&replica, |world, it| Ok(it.intents(world))).await?;
                    Ok(intents.iter().filter(|it| it.is_writing()).map(|it| it.lock).collect())
                };
                Served::WritingLocks(self.as_leader(partition, deadline, read).await?)
            }
        })
    }

    /// Reads a key from the local replica once that has applied `index`. Returns `None` if the read
    /// must go to the leader.
    pub(super) async fn read_as_follower(
        &self,
        partition: PartitionId,
        key: &Bytes,
        index: LogIndex,
    ) -> Option<Option<Bytes>> {
        let (replica, until) = (self.replica(partition).await.ok()?, self.now() + CATCH_UP_TIMEOUT);
        while replica.gate.applied() < index {
            if self.now() >= until {
                return None;
            }
            replica.gate.note_reader();
            self.sleep(MILLIS).await;
        }
        let Stored { record, lock, is_expired, .. } = self.read_stored(replica, key).await.ok()?;
        let can_expire = record.as_ref().is_some_and(|it| head(it).expires_at_ms.is_some());
        (!can_expire && !is_expired && lock.is_none()).then_some(record)
    }

    async fn write(
        &self,
        partition: PartitionId,
        command: Command,
        deadline: u64,
    ) -> Result<WriteOutcome, Rejection> {
        let (node, keys) = (self.id.node, command.keys().cloned().collect::<Vec<_>>());
        let reject_if_stuck = move |world: &mut World| {
            let mut result = Ok(world.nodes[node].clock.local(lock_deadline(world.now, deadline)));
            let replica = Replica::of(world, node, partition)?;
            for key in keys {
                if let Some(lock) = replica.lock(world, replica.gate.locks().mask(), &key) {
                    result = replica.reject_if_overdue(world, lock).and(result);
                }
            }
            result
        };
        let wait_until = self.with(reject_if_stuck).await?;
        let event = move |reply| Event::Write { partition, command, reply, wait_until };
        match self.submit(partition, event, deadline).await? {
            Reply::Written(outcome) => Ok(outcome),
            _ => Err(Rejection::OutcomeUnknown),
        }
    }

    async fn submit(
        &self,
        partition: PartitionId,
        event: impl FnOnce(u64) -> Event<u64> + 'static,
        deadline: u64,
    ) -> Result<Reply, Rejection> {
        let (node, reply) = (self.id.node, self.oneshot());
        let requester = Requester::Task(reply.clone());
        self.update(move |world| {
            world.submit(node, GroupId::of_partition(partition), requester, event);
        });
        match self.receive(reply, deadline).await {
            None | Some(Reply::Unknown) => Err(Rejection::OutcomeUnknown),
            Some(Reply::Rejected(rejection)) => Err(rejection),
            Some(reply) => Ok(reply),
        }
    }

    /// Reads under the lease, or else after the core has confirmed leadership.
    async fn as_leader<T>(
        &self,
        partition: PartitionId,
        deadline: u64,
        read: impl AsyncFn(Replica) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let replica = self.replica(partition).await?;
        let leased = replica.clone();
        if let Some(ticket) = self.with(move |world| leased.begin_lease_read(world)).await {
            let found = read(replica.clone()).await?;
            if replica.gate.is_lease_still_valid(&ticket, self.local_time().await) {
                return Ok(found);
            }
        }
        self.submit(partition, move |reply| Event::Read { partition, reply }, deadline).await?;
        read(self.replica(partition).await?).await
    }

    async fn read_unlocked(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: u64,
    ) -> Result<Option<Bytes>, Rejection> {
        let wait_until = lock_deadline(self.now(), deadline);
        let (mut waited_for, mut has_ticked) = (None, false);
        loop {
            let read = async |replica| self.read_stored(replica, key).await;
            let Stored { record, lock, is_expired, needs_tick } =
                self.as_leader(partition, deadline, read).await?;
            let is_expired = is_expired || needs_tick;
            if let Some(lock) = lock.filter(|it| must_wait(it, waited_for, is_expired)) {
                self.wait_for_release(partition, key, lock, wait_until).await?;
                waited_for = Some(lock.holder);
            } else if needs_tick && !has_ticked {
                self.write(partition, Command::Tick, deadline).await?;
                has_ticked = true;
            } else {
                return Ok(record);
            }
        }
    }

    /// Reads the applied clock, the lock and the record, in that order.
    async fn read_stored(&self, replica: Replica, key: &Bytes) -> Result<Stored, Rejection> {
        let (logged_ms, mask) = (replica.gate.applied_clock_ms(), replica.gate.locks().mask());
        let (locked_key, key) = (key.clone(), key.clone());
        let read_lock = move |world: &World, it: &Replica| {
            Ok(it.lock(world, mask, &locked_key).filter(|_| !world.setup.faults.locks_ignored))
        };
        let lock = self.step(&replica, read_lock).await?;
        self.step(&replica, move |world, replica| {
            let stored = replica.rows(world).and_then(|rows| rows.records.get(&key)).cloned();
            let is_expired = stored.as_ref().is_some_and(|it| !head(it).is_live(logged_ms));
            let (record, clock_ms) = (stored.filter(|_| !is_expired), replica.clock_ms(world));
            let needs_tick = record.as_ref().is_some_and(|it| !head(it).is_live(clock_ms));
            Ok(Stored { record, lock, is_expired, needs_tick })
        })
        .await
    }

    async fn read_snapshot(
        &self,
        partition: PartitionId,
        request: &SnapshotRequest,
        deadline: u64,
    ) -> Result<SnapshotResponse, Rejection> {
        let wait_until = lock_deadline(self.now(), deadline);
        let (mut has_ticked, mut lock_waits) = (false, 0);
        loop {
            let read = async |replica: Replica| {
                let (gate, keys) = (&replica.gate, request.keys.clone());
                let before = (gate.applied(), gate.applied_clock_ms(), gate.locks().probe());
                let take = move |world: &World, it: &Replica| {
                    Ok(it.read_snapshot(world, &keys, before, has_ticked))
                };
                self.step(&replica, take).await
            };
            let Found { read, holders, needs_tick } =
                self.as_leader(partition, deadline, read).await?;
            if !holders.is_empty() {
                if lock_waits == LOCK_WAITS_MAX {
                    return Ok(SnapshotResponse::Contended);
                }
                let mut result = Ok(());
                for (key, lock) in holders.into_values() {
                    let released = self.wait_for_release(partition, &key, lock, wait_until).await;
                    result = result.and(released);
                }
                result?;
                lock_waits += 1;
            } else if needs_tick && !has_ticked {
                self.write(partition, Command::Tick, deadline).await?;
                has_ticked = true;
            } else {
                return Ok(SnapshotResponse::Read(read));
            }
        }
    }

    async fn wait_for_release(
        &self,
        partition: PartitionId,
        key: &Bytes,
        lock: Lock,
        until: u64,
    ) -> Result<(), Rejection> {
        self.update(|world| world.counters.read_lock_waits += 1);
        while self.now() < until {
            let (replica, key) = (self.replica(partition).await?, key.clone());
            let unlocked = self.oneshot();
            let waiter = (partition, unlocked.clone());
            let is_released = self.with(move |world| {
                replica.gate.locks().watch_releases();
                let current = replica.lock(world, replica.gate.locks().mask(), &key);
                if current.is_none_or(|current| current.holder != lock.holder) {
                    return Ok(true);
                }
                world.local(replica.node).lock_waiters.push(waiter);
                replica.reject_if_overdue(world, lock).map(|()| false)
            });
            if is_released.await? {
                return Ok(());
            }
            self.receive(unlocked, until).await;
        }
        Err(Rejection::Locked { is_overdue: false })
    }

    /// Lets some time pass, and then reads the store, unless the replica's data was replaced.
    async fn step<T: 'static>(
        &self,
        replica: &Replica,
        read: impl FnOnce(&World, &Replica) -> Result<T, Rejection> + 'static,
    ) -> Result<T, Rejection> {
        let delay = self.with(|world| world.transactions.rng.within(&(MICROS..500 * MICROS))).await;
        self.sleep(delay).await;
        let replica = replica.clone();
        self.with(move |world| {
            let current = Replica::of(world, replica.node, replica.partition)?;
            let is_current = Arc::ptr_eq(&current.gate, &replica.gate)
                && current.generation == replica.generation;
            if is_current { read(world, &replica) } else { Err(UNAVAILABLE) }
        })
        .await
    }

    async fn replica(&self, partition: PartitionId) -> Result<Replica, Rejection> {
        let node = self.id.node;
        self.with(move |world| Replica::of(world, node, partition)).await
    }

    async fn local_time(&self) -> Time {
        let node = self.id.node;
        self.with(move |world| world.nodes[node].clock.local(world.now)).await
    }
}

impl Replica {
    fn of(world: &World, node: usize, partition: PartitionId) -> Result<Self, Rejection> {
        let process = world.nodes[node].process.as_ref();
        let gate = process.and_then(|it| it.gates.get(&GroupId::of_partition(partition)));
        let gate = gate.filter(|gate| gate.applied() > LogIndex(0)).ok_or(UNAVAILABLE)?;
        Ok(Self { node, partition, gate: Arc::clone(gate), generation: gate.generation() })
    }

    fn rows<'a>(&self, world: &'a World) -> Option<&'a RecordMap> {
        world.nodes[self.node].disk.visible().data.get(&(self.partition, self.generation))
    }

    fn clock_ms(&self, world: &World) -> u64 {
        self.gate.clock_ms(world.nodes[self.node].clock.local(world.now))
    }

    fn begin_lease_read(&self, world: &mut World) -> Option<ReadTicket> {
        let now = world.nodes[self.node].clock.local(world.now);
        let ticket = self.gate.begin_read(now, RENEW_WITHIN)?;
        if ticket.renew {
            world.deliver(self.node, Event::RenewLease { partition: self.partition });
        }
        Some(ticket)
    }

    fn lock(&self, world: &World, mask: LockMask, key: &[u8]) -> Option<Lock> {
        let row =
            self.rows(world).filter(|_| mask.may_contain(key))?.system.get(&Lock::row(key))?;
        Some(codec::decode(row).expect("it was encoded when it was stored"))
    }

    fn intents(&self, world: &World) -> Vec<Intent> {
        let rows = self.rows(world).into_iter();
        rows.flat_map(|rows| rows_with_prefix(rows, Intent::PREFIX)).map(|(_, it)| it).collect()
    }

    /// Starts the recovery of a lock that is overdue.
    fn reject_if_overdue(&self, world: &mut World, lock: Lock) -> Result<(), Rejection> {
        if !lock.is_overdue(self.clock_ms(world)) {
            return Ok(());
        }
        world.request_recovery(self.node, self.partition, lock);
        Err(Rejection::Locked { is_overdue: true })
    }

    /// Reads keys at this instant, given what the gate showed earlier.
    fn read_snapshot(
        &self,
        world: &World,
        requests: &[KeyRequest],
        (applied, logged_ms, probe): (LogIndex, u64, LockProbe),
        has_ticked: bool,
    ) -> Found {
        let (locks, clock_ms) = (self.gate.locks(), self.clock_ms(world));
        let is_ignored = world.setup.faults.locks_ignored;
        let mask = if is_ignored { LockMask::default() } else { locks.mask_since(probe) };
        // After a tick, only the time in the snapshot decides expiry.
        let logged_ms = if has_ticked { self.gate.applied_clock_ms() } else { logged_ms };
        let (mut keys, mut holders, mut needs_tick) = (Vec::new(), BTreeMap::new(), false);
        for KeyRequest { key, with_value } in requests {
            holders.extend(self.lock(world, mask, key).map(|it| (it.holder, (key.clone(), it))));
            let row = self.rows(world).and_then(|rows| rows.records.get(key)).cloned();
            let head = row.as_ref().map(head);
            let is_live = head.is_some_and(|head| head.is_live(logged_ms));
            needs_tick |= is_live && head.is_some_and(|head| !head.is_live(clock_ms));
            keys.push(KeyRead { head, is_live, record: row.filter(|_| is_live && *with_value) });
        }
        let (last_removal, last_touch) = locks.last_changes(requests.iter().map(|it| &it.key[..]));
        let offset = self.gate.offset();
        let read = SnapshotRead { keys, applied, last_removal, last_touch, offset };
        Found { read, holders, needs_tick }
    }
}

/// Returns until when a call that starts at `now` may wait for locks.
fn lock_deadline(now: u64, deadline: u64) -> u64 {
    deadline.saturating_sub(RESPONSE_TIME).min(now + LOCK_WAIT_MAX.as_millis() as u64 * MILLIS)
}

fn head(record: &Bytes) -> RecordHead {
    RecordHead::decode(record).expect("it was encoded when it was stored")
}
