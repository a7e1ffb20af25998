//! Defaults that depend on the machine. The help of each setting states its rule for operators.
//!
//! With 512 MiB or more, the cache, the memtables and both HTTP budgets together take at most half
//! of the memory. The rest is for the pools of [`crate::runtime::memory`] and for compactions.

use kvapi::batch::BATCH_BYTES_MAX;

use super::Machine;
use super::value::ByteSize;

const MIB: usize = 1 << 20;

/// Minimum memory budget. Below this, the minimum sizes of its parts would not fit.
pub(super) const MEMORY_BYTES_MIN: usize = 128 * MIB;

/// A node's share of the machine's memory.
pub(super) fn memory(machine: &Machine, nodes: usize) -> ByteSize {
    let share = ByteSize::of_u64(machine.memory_bytes).get() / nodes.max(1);
    whole_mebibytes(share.max(MEMORY_BYTES_MIN))
}

pub(super) fn block_cache(memory: ByteSize) -> ByteSize {
    whole_mebibytes(memory.get() / 4)
}

/// Capped because memtables larger than the largest write-ahead log would never fill.
pub(super) fn memtables(memory: ByteSize) -> ByteSize {
    whole_mebibytes((memory.get() / 8).min(1024 * MIB))
}

/// Large enough that memtables fill before the log forces a flush. The upper bound keeps the replay
/// after a crash near 8 s.
pub(super) fn write_ahead_log(memtables: ByteSize) -> ByteSize {
    whole_mebibytes((memtables.get() / 2).saturating_mul(3).clamp(64 * MIB, 1024 * MIB))
}

/// Size of the request buffer and of the response buffer. Each holds at least two batches of the
/// maximum size.
pub(super) fn http_budget(memory: ByteSize) -> ByteSize {
    whole_mebibytes((memory.get() / 16).clamp(2 * BATCH_BYTES_MAX, 256 * MIB))
}

/// The CPUs that the nodes on a machine share: the setting, or else all that the process may use.
pub(super) fn cpus(machine: &Machine, setting: usize) -> usize {
    if setting == 0 { machine.cpus } else { setting }
}

/// One `malloc` arena for every four CPUs, but at most one for every 2 GiB: each arena keeps the
/// memory that is freed in it.
#[must_use]
pub fn malloc_arenas(cpus: usize, memory: ByteSize) -> usize {
    cpus.div_ceil(4).min(memory.get() / (2048 * MIB)).max(1)
}

/// Half of the node's CPUs. Three jobs are one flush and two compactions, so that a long compaction
/// does not hold up level 0.
pub(super) fn background_jobs(cpus: usize, nodes: usize) -> u16 {
    let jobs = (cpus / nodes.max(1) / 2).clamp(3, 16);
    u16::try_from(jobs).expect("it is at most 16")
}

/// A quarter of the node's CPUs: under a load of writes, network threads and compactions need the
/// rest.
pub(super) fn shards(cpus: usize, nodes: usize) -> usize {
    (cpus / nodes.max(1) / 4).clamp(1, 16)
}

/// Half of the descriptors that are not reserved for clients; the other half is for peers,
/// snapshots and logs. Under a low limit the store still gets a quarter of the limit.
pub(super) fn open_files(machine: &Machine, connections_max: usize) -> u16 {
    let left = machine.descriptors.saturating_sub(connections_max as u64);
    let files = (left / 2).max(machine.descriptors / 4).max(1);
    u16::try_from(files).unwrap_or(u16::MAX)
}

/// Rounds down, so that `--print-config` and the log are readable.
fn whole_mebibytes(bytes: usize) -> ByteSize {
    ByteSize::of(bytes / MIB * MIB)
}
