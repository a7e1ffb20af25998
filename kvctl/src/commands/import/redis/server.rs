//! Inspects the source Redis: whether it has all keys, and how much memory it can spare.
//!
//! Hosted services and restricted users may forbid `INFO`, so each check has a fallback or a
//! warning.

use std::collections::HashMap;

use kvredis::Database;
use redis::{Connection, InfoDict, Value, cmd};

use crate::commands::import::losses::Loss;
use crate::exit::{Exit, Failure};
use crate::output::count;

/// The state of the Redis server at the start of an import.
pub struct Server {
    info: Option<InfoDict>,
    is_cluster: bool,
    is_replica: bool,
}

impl Server {
    pub fn inspect(redis: &mut Connection) -> Self {
        if let Ok(info) = cmd("INFO").query::<InfoDict>(redis) {
            let is_cluster = info.get::<u8>("cluster_enabled") == Some(1);
            let is_replica = info.get::<String>("role").is_some_and(|role| role != "master");
            return Self { info: Some(info), is_cluster, is_replica };
        }
        // `HELLO` exists since Redis 6, and no ACL can forbid it.
        let hello: HashMap<String, Value> = cmd("HELLO").query(redis).unwrap_or_default();
        let has_field =
            |name: &str, text: &str| hello.get(name) == Some(&Value::BulkString(text.into()));
        let two_slots = cmd("EXISTS").arg("a").arg("b").exec(redis);
        let is_cluster = has_field("mode", "cluster")
            || two_slots.is_err_and(|it| it.code() == Some("CROSSSLOT"));
        Self { info: None, is_cluster, is_replica: has_field("role", "replica") }
    }

    /// The number of keys in a database.
    pub fn keys(&self, database: Database) -> Option<u64> {
        self.keyspace(database, "keys=")
    }

    /// A number from a line such as `db0:keys=5,expires=0`.
    fn keyspace(&self, database: Database, prefix: &str) -> Option<u64> {
        let Some(line) = self.info.as_ref()?.get::<String>(&format!("db{}", database.number()))
        else {
            return Some(0);
        };
        line.split(',').find_map(|field| field.strip_prefix(prefix)?.parse().ok())
    }

    /// Rejects a replica that has not received its primary's keys.
    pub fn require_synced(&self, address: &str, keys: Option<u64>) -> Result<(), Failure> {
        let is_unsynced = match &self.info {
            // The time is -1 if the link has never been up.
            Some(info) => {
                info.get::<u8>("master_sync_in_progress") == Some(1)
                    || info.get::<i64>("master_link_down_since_seconds") == Some(-1)
                    || (is_link_down(info) && keys == Some(0))
            }
            None => keys == Some(0),
        };
        if !self.is_replica || !is_unsynced {
            return Ok(());
        }
        let message =
            format!("the Redis at {address} is a replica that has not synced with its primary");
        Err(Failure::new(Exit::CheckFailed, message)
            .with_hint("import from the primary, or wait until the replica has synced"))
    }

    /// Returns what an import of this database is known to lose.
    pub fn losses(&self, database: Database) -> impl Iterator<Item = (Loss, &'static str)> {
        let is_disconnected = self.is_replica && self.info.as_ref().is_some_and(is_link_down);
        // Redis and Valkey have different names for the hashes with expiring fields.
        let has_expiring_fields = ["subexpiry=", "keys_with_volatile_items="]
            .into_iter()
            .any(|field| self.keyspace(database, field) > Some(0));

        let losses = [
            (
                self.is_cluster,
                Loss::Partial,
                "this is one node of a Redis Cluster, so you must import from each primary",
            ),
            (
                is_disconnected,
                Loss::Partial,
                "this replica is disconnected from its primary, so it may lack recent writes",
            ),
            (
                has_expiring_fields,
                Loss::NoExpiry,
                "some hash fields have a TTL, but never expire in ringkv",
            ),
        ];
        losses.into_iter().filter_map(|(applies, loss, message)| applies.then_some((loss, message)))
    }

    /// Warnings about keys that this connection does not see.
    pub fn warnings(&self, own: Database) -> Vec<String> {
        let mut warnings = Vec::new();
        let Some(info) = &self.info else {
            let replica = if self.is_replica { "whether this replica has synced, " } else { "" };
            warnings.push(format!(
                "Redis rejects INFO, so it is unknown {replica}whether other databases have keys, and whether keys are evicted"
            ));
            return warnings;
        };
        let numbers = info.keys().filter_map(|name| name.strip_prefix("db")?.parse::<u64>().ok());
        let others = numbers.filter(|number| *number != u64::from(own.number()));
        warnings.extend(others.map(|it| {
            format!("database {it} also has keys: to import them, end the URL with /{it}")
        }));
        warnings
    }

    /// Returns a warning if Redis has evicted keys since the import started.
    pub fn evicted_since(&self, redis: &mut Connection) -> Option<String> {
        let before: u64 = self.info.as_ref()?.get("evicted_keys")?;
        let now: u64 =
            cmd("INFO").arg("stats").query::<InfoDict>(redis).ok()?.get("evicted_keys")?;
        let evicted = now.checked_sub(before).filter(|count| *count > 0)?;
        Some(format!(
            "Redis evicted {} during the import, which may lack them: raise its maxmemory",
            count(evicted, "key")
        ))
    }
}

fn is_link_down(info: &InfoDict) -> bool {
    info.get::<String>("master_link_status").is_some_and(|status| status != "up")
}

/// Returns the bytes that Redis can still allocate before it evicts keys, or `None` if it does not
/// report them.
pub fn spare_memory(redis: &mut Connection) -> Option<usize> {
    let info: InfoDict = cmd("INFO").arg("memory").query(redis).ok()?;
    match info.get::<usize>("maxmemory")? {
        0 => Some(usize::MAX),
        limit => Some(limit.saturating_sub(info.get("used_memory")?)),
    }
}
