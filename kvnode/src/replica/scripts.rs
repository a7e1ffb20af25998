//! The node's script cache and its Lua interpreters.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use kvlua::Lua;
use kvredis::Reply;
use kvredis::script::{Halt, Host, Interpreter, Script, ScriptId};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes of cached scripts. A client that gets `NOSCRIPT` for an evicted script loads it again.
const CACHE_BYTES: u64 = 32 << 20;
/// Scripts that run at a time. Each takes a thread, and may take as much memory as its limit allows.
const RUNNING_MAX: usize = 4;

/// The scripts of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Scripts {
    cache: Arc<Cache<ScriptId, Script, ByLength>>,
    idle: Arc<Mutex<Vec<Lua>>>,
    permits: Arc<Semaphore>,
}

#[derive(Clone)]
struct ByLength;

impl Weighter<ScriptId, Script> for ByLength {
    fn weight(&self, _: &ScriptId, script: &Script) -> u64 {
        128 + script.text().len() as u64
    }
}

impl Default for Scripts {
    fn default() -> Self {
        // An estimate of few scripts keeps the cache in few shards, each with space for the longest ones.
        let cache = Arc::new(Cache::with_weighter(128, CACHE_BYTES, ByLength));
        Self { cache, idle: Arc::default(), permits: Arc::new(Semaphore::new(RUNNING_MAX)) }
    }
}

impl fmt::Debug for Scripts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Scripts").field("cached", &self.cache.len()).finish()
    }
}

impl Scripts {
    /// The cached script with a digest.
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
            let (mut lease, copy) = (self.lease(true).await, script.clone());
            let compiled = tokio::task::spawn_blocking(move || lease.compile(&copy)).await;
            compiled.map_err(Reply::error)??;
            self.insert(script);
        }
        Ok(())
    }

    /// An interpreter for use on a blocking thread. If it `will_run` a script, this waits for a permit.
    pub async fn lease(&self, will_run: bool) -> Lease {
        let permit = match will_run {
            true => Arc::clone(&self.permits).acquire_owned().await.ok(),
            false => None,
        };
        Lease { idle: Arc::clone(&self.idle), lua: None, _permit: permit }
    }
}

/// An interpreter that is taken from the pool when it is first used, and returned when it is dropped.
pub(crate) struct Lease {
    idle: Arc<Mutex<Vec<Lua>>>,
    lua: Option<Lua>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Lease {
    fn lua(&mut self) -> Result<&mut Lua, Reply> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let lua = self.lua.take().or_else(idle).map_or_else(Lua::new, Ok);
        Ok(self.lua.insert(lua.map_err(Reply::error)?))
    }
}

impl Interpreter for Lease {
    fn compile(&mut self, script: &Script) -> Result<(), Reply> {
        self.lua()?.compile(script)
    }

    fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        host: &mut Host<'_>,
    ) -> Result<Reply, Halt> {
        self.lua().map_err(Halt)?.run(script, keys, arguments, host)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).extend(self.lua.take());
    }
}
