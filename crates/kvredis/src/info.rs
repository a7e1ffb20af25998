//! The replies to `INFO`, `CLUSTER` and `CONFIG GET`.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::REDIS_VERSION;
use crate::call::ClusterQuery;
use crate::database::Database;
use crate::glob;
use crate::reply::Reply;
use crate::script::ScriptId;

const SLOTS: i64 = 16384;

/// The node's configuration and statistics, as reported to Redis clients.
#[derive(Clone, Debug)]
pub struct ServerInfo {
    /// The node's name.
    pub node: String,
    /// The version of ringkv.
    pub version: &'static str,
    /// The host advertised to Redis clients.
    pub host: String,
    /// The port advertised to Redis clients.
    pub port: u16,
    pub uptime_seconds: u64,
    /// The number of open Redis connections.
    pub connections: usize,
    pub value_bytes_max: usize,
    pub connections_max: usize,
    /// Connections accepted since the node started.
    pub connections_total: u64,
    /// Replies sent since the node started.
    pub commands_total: u64,
    /// Error replies sent since the node started.
    pub errors_total: u64,
    /// Resident memory of the process.
    pub memory_bytes: u64,
    /// The number of databases.
    pub databases: u8,
}

/// The `keyspace` section of `INFO`: the number of keys in each database.
#[derive(Debug, Default)]
pub struct KeyCounts(BTreeMap<u8, KeyCount>);

#[derive(Debug, Default)]
struct KeyCount {
    keys: u64,
    expiring: u64,
    ttl_sum_ms: u128,
}

impl KeyCounts {
    /// Whether `INFO` explicitly requests the section. Counting reads every key, so it is excluded
    /// from `all` and the default, which clients and exporters request constantly.
    #[must_use]
    pub fn are_requested(sections: &[Bytes]) -> bool {
        sections.iter().any(|name| name.eq_ignore_ascii_case(b"keyspace"))
    }

    /// Counts a key.
    pub fn add(&mut self, database: Database, ttl_ms: Option<u64>) {
        let count = self.0.entry(database.number()).or_default();
        count.keys += 1;
        count.expiring += u64::from(ttl_ms.is_some());
        count.ttl_sum_ms += u128::from(ttl_ms.unwrap_or(0));
    }

    fn lines(&self) -> Vec<String> {
        let line = |(number, count): (&u8, &KeyCount)| {
            let KeyCount { keys, expiring, ttl_sum_ms } = count;
            let average = ttl_sum_ms.checked_div(u128::from(*expiring)).unwrap_or(0);
            format!("db{number}:keys={keys},expires={expiring},avg_ttl={average}")
        };
        self.0.iter().map(line).collect()
    }
}

impl ServerInfo {
    /// Returns the reply to `INFO` with the requested sections, or with all sections if none is
    /// named.
    #[must_use]
    pub fn info(&self, wanted: &[Bytes], counts: Option<&KeyCounts>) -> Reply {
        let Self { node, version, port, uptime_seconds, connections, memory_bytes, .. } = self;
        let sections = [
            (
                "Server",
                vec![
                    format!("redis_version:{REDIS_VERSION}"),
                    "redis_mode:standalone".to_owned(),
                    format!("arch_bits:{}", usize::BITS),
                    format!("ringkv_version:{version}"),
                    format!("ringkv_node:{node}"),
                    format!("run_id:{}", self.id()),
                    format!("process_id:{}", std::process::id()),
                    format!("tcp_port:{port}"),
                    format!("uptime_in_seconds:{uptime_seconds}"),
                    format!("uptime_in_days:{}", uptime_seconds / 86_400),
                ],
            ),
            (
                "Clients",
                vec![
                    format!("connected_clients:{connections}"),
                    format!("maxclients:{}", self.connections_max),
                    "blocked_clients:0".to_owned(),
                ],
            ),
            (
                "Memory",
                vec![
                    format!("used_memory:{memory_bytes}"),
                    format!("used_memory_human:{}M", memory_bytes >> 20),
                    format!("used_memory_rss:{memory_bytes}"),
                    "maxmemory:0".to_owned(),
                    "maxmemory_policy:noeviction".to_owned(),
                ],
            ),
            ("Persistence", vec!["loading:0".to_owned(), "aof_enabled:1".to_owned()]),
            (
                "Stats",
                vec![
                    format!("total_connections_received:{}", self.connections_total),
                    format!("total_commands_processed:{}", self.commands_total),
                    format!("total_error_replies:{}", self.errors_total),
                    "evicted_keys:0".to_owned(),
                ],
            ),
            ("Replication", vec!["role:master".to_owned(), "connected_slaves:0".to_owned()]),
            ("Cluster", vec!["cluster_enabled:0".to_owned()]),
        ];

        let is_wanted = |name: &str| {
            let all = ["all", "default", "everything"];
            let names = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            wanted.is_empty()
                || wanted
                    .iter()
                    .any(|word| names(word, name) || all.iter().any(|it| names(word, it)))
        };

        let sections = sections.into_iter().filter(|(name, _)| is_wanted(name));
        let sections = sections.chain(counts.map(|counts| ("Keyspace", counts.lines())));
        let text = |(name, lines): (&str, Vec<String>)| {
            lines.iter().fold(format!("# {name}\r\n"), |text, line| text + line + "\r\n")
        };
        Reply::Text(sections.map(text).collect::<Vec<_>>().join("\r\n"))
    }

    /// Returns the reply to `CLUSTER`. Every node serves every key, so each node reports itself as
    /// the owner of all slots.
    #[must_use]
    pub fn cluster(&self, query: ClusterQuery) -> Reply {
        let id = self.id();
        let host = Reply::text(&self.host);
        let port = Reply::Number(self.port.into());
        let slots = vec![Reply::Number(0), Reply::Number(SLOTS - 1)];
        let map = |pairs: Vec<(&str, Reply)>| {
            Reply::Map(pairs.into_iter().map(|(name, value)| (Reply::text(name), value)).collect())
        };

        match query {
            ClusterQuery::Id => Reply::text(id),
            ClusterQuery::Slots => {
                let node = Reply::Array(vec![host, port, Reply::text(id), map(Vec::new())]);
                Reply::Array(vec![Reply::Array([slots, vec![node]].concat())])
            }
            ClusterQuery::Shards => {
                let node = map(vec![
                    ("id", Reply::text(id)),
                    ("port", port),
                    ("ip", host.clone()),
                    ("endpoint", host),
                    ("role", Reply::text("master")),
                    ("replication-offset", Reply::Number(0)),
                    ("health", Reply::text("online")),
                ]);
                Reply::Array(vec![map(vec![
                    ("slots", Reply::Array(slots)),
                    ("nodes", Reply::Array(vec![node])),
                ])])
            }
            ClusterQuery::Nodes => Reply::Text(format!(
                "{id} {}:{}@0 myself,master - 0 0 1 connected 0-{}\n",
                self.host,
                self.port,
                SLOTS - 1
            )),
            ClusterQuery::Info => Reply::Text(format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\n\
                 cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:1\r\n\
                 cluster_size:1\r\ncluster_current_epoch:1\r\ncluster_my_epoch:1\r\n"
            )),
        }
    }

    /// Returns the node's ID as 40 hexadecimal digits.
    fn id(&self) -> String {
        ScriptId::of(self.node.as_bytes()).to_string()
    }

    /// Returns the reply to `CONFIG GET` with these patterns.
    #[must_use]
    pub fn config_get(&self, patterns: &[Bytes]) -> Reply {
        let settings = [
            // Every write is on disk before it is acknowledged.
            ("appendfsync", "always".to_owned()),
            ("appendonly", "yes".to_owned()),
            ("databases", self.databases.to_string()),
            ("maxclients", self.connections_max.to_string()),
            ("maxmemory", "0".to_owned()),
            ("maxmemory-policy", "noeviction".to_owned()),
            ("port", self.port.to_string()),
            ("proto-max-bulk-len", self.value_bytes_max.to_string()),
            ("save", String::new()),
            ("timeout", "0".to_owned()),
        ];
        let is_wanted = |name: &str| {
            let matches =
                |pattern: &Bytes| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes());
            patterns.iter().any(matches)
        };
        let wanted = settings.into_iter().filter(|(name, _)| is_wanted(name));
        Reply::Map(wanted.map(|(name, value)| (Reply::text(name), Reply::text(value))).collect())
    }
}
