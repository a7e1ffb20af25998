//! The node's script cache and its Lua interpreters.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvlua::{Lua, MEMORY_BYTES_MAX};
use kvredis::Reply;
use kvredis::script::{Ending, Halt, Host, Interpreter, Script, ScriptId};
use parking_lot::Mutex;
use placement::PartitionId;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::memory::Pool;

/// Maximum size of the script cache. A client that gets `NOSCRIPT` for an evicted script loads it
/// again.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// Maximum concurrent scripts. Each takes a thread, and may use memory up to its limit.
const RUNNING_MAX: usize = 4;
/// One less than the node's limit, so that one partition's slow scripts leave an interpreter for
/// the other partitions.
const RUNNING_PER_PARTITION_MAX: usize = RUNNING_MAX - 1;

/// A node's script cache and interpreter pool. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Scripts {
    cache: Arc<Cache<ScriptId, Script, ByLength>>,
    idle: Arc<Mutex<Vec<Lua>>>,
    permits: Arc<Semaphore>,
    partition_permits: Arc<Mutex<HashMap<Option<PartitionId>, Arc<Semaphore>>>>,
}

#[derive(Clone)]
struct ByLength;

impl Weighter<ScriptId, Script> for ByLength {
    fn weight(&self, _: &ScriptId, script: &Script) -> u64 {
        128 + script.text().len() as u64
    }
}

impl fmt::Debug for Scripts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Scripts").field("cached", &self.cache.len()).finish()
    }
}

impl Scripts {
    /// Creates an empty cache of up to a quarter of the transaction pool's size.
    pub fn new(pool: &Pool) -> Self {
        let cache_bytes = (pool.limit() / 4).min(CACHE_BYTES_MAX) as u64;
        // A low item estimate gives the cache few shards, so that each shard can hold the longest
        // scripts.
        let cache = Arc::new(Cache::with_weighter(128, cache_bytes, ByLength));
        let permits = Arc::new(Semaphore::new(RUNNING_MAX));
        Self { cache, idle: Arc::default(), permits, partition_permits: Arc::default() }
    }

    /// Returns the cached script with this digest.
    pub fn get(&self, id: ScriptId) -> Option<Script> {
        self.cache.get(&id)
    }

    /// Caches a script that is known to compile.
    pub fn insert(&self, script: &Script) {
        self.cache.insert(script.id(), script.detached());
    }

    /// Empties the cache.
    pub fn flush(&self) {
        self.cache.clear();
    }

    /// Caches a script if it compiles.
    pub async fn load(&self, script: &Script) -> Result<(), Reply> {
        if self.get(script.id()).is_none() {
            let mut interpreter = self.interpreter(true).await;
            let cloned = script.clone();
            let compiled = tokio::task::spawn_blocking(move || interpreter.compile(&cloned)).await;
            compiled.map_err(Reply::error)??;
            self.insert(script);
        }
        Ok(())
    }

    /// Waits until a partition may run another script. Scripts without keys count as one extra
    /// partition.
    ///
    /// Acquire this permit before any resource that partitions share, so that a partition's backlog
    /// queues here.
    pub async fn partition_permit(
        &self,
        partition: Option<PartitionId>,
    ) -> Option<OwnedSemaphorePermit> {
        let semaphore = {
            let mut partition_permits = self.partition_permits.lock();
            let new = || Arc::new(Semaphore::new(RUNNING_PER_PARTITION_MAX));
            Arc::clone(partition_permits.entry(partition).or_insert_with(new))
        };
        semaphore.acquire_owned().await.ok()
    }

    /// Returns an interpreter for use on a blocking thread. Waits for a permit if `will_run` is
    /// set.
    pub async fn interpreter(&self, will_run: bool) -> PooledInterpreter {
        let permit = match will_run {
            true => Arc::clone(&self.permits).acquire_owned().await.ok(),
            false => None,
        };
        PooledInterpreter {
            idle: Arc::clone(&self.idle),
            lua: None,
            memory_bytes_max: MEMORY_BYTES_MAX,
            needs_more_memory: false,
            deadline: None,
            has_timed_out: false,
            _permit: permit,
        }
    }
}

/// An interpreter that is taken from the pool on first use, and returned on drop.
pub(crate) struct PooledInterpreter {
    idle: Arc<Mutex<Vec<Lua>>>,
    lua: Option<Lua>,
    memory_bytes_max: usize,
    /// Whether a script was halted at a lowered memory limit. The script must run again with the
    /// full limit.
    pub needs_more_memory: bool,
    deadline: Option<Instant>,
    /// Whether a script was halted at the deadline.
    pub has_timed_out: bool,
    _permit: Option<OwnedSemaphorePermit>,
}

impl PooledInterpreter {
    /// Lowers the memory limit for later scripts.
    pub fn limit_memory(&mut self, bytes: usize) {
        self.memory_bytes_max = bytes.min(MEMORY_BYTES_MAX);
    }

    /// Sets the deadline at which later scripts are halted.
    pub fn limit_time(&mut self, deadline: Instant) {
        self.deadline = Some(deadline);
        self.has_timed_out = false;
    }

    fn lua(&mut self) -> Result<&mut Lua, Reply> {
        let idle = || self.idle.lock().pop();
        let lua = self.lua.take().or_else(idle).map_or_else(Lua::new, Ok);
        Ok(self.lua.insert(lua.map_err(Reply::error)?))
    }
}

impl Interpreter for PooledInterpreter {
    fn compile(&mut self, script: &Script) -> Result<(), Reply> {
        self.lua()?.compile(script)
    }

    fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        host: &mut Host<'_>,
    ) -> Result<Ending, Halt> {
        let bytes_max = self.memory_bytes_max;
        let deadline = self.deadline;
        let lua = self.lua().map_err(Halt)?;
        lua.limit_memory(bytes_max);
        lua.limit_time(deadline);
        let reply = lua.run(script, keys, arguments, host);
        self.has_timed_out |= reply.is_err() && deadline.is_some_and(|it| Instant::now() >= it);
        self.needs_more_memory |=
            bytes_max < MEMORY_BYTES_MAX && reply.as_ref().is_err_and(kvlua::is_memory_limit);
        reply
    }
}

impl Drop for PooledInterpreter {
    fn drop(&mut self) {
        self.idle.lock().extend(self.lua.take());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn one_partition_cannot_take_all_interpreters() {
        let scripts = Scripts::new(&Pool::new(32 << 20));
        let start = |partition| {
            let permit =
                scripts.partition_permit(Some(PartitionId::new(partition))).now_or_never()?;
            Some((permit, scripts.interpreter(true).now_or_never()?))
        };
        let running: Vec<_> = std::iter::from_fn(|| start(0)).collect();
        assert_eq!(running.len(), RUNNING_PER_PARTITION_MAX);
        assert!(start(1).is_some());
    }
}
