//! The layout of `kvnode -h` and `kvnode --help`, and hints for commands and flags of other tools.

/// The headings of the help and their settings.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Node", &["name", "zone", "weight", "data_dir", "seeds", "rejoin"]),
    (
        "Addresses",
        &[
            "client_addr",
            "peer_addr",
            "redis_addr",
            "advertise_client_addr",
            "advertise_peer_addr",
            "advertise_redis_addr",
        ],
    ),
    (
        "Security",
        &["credentials", "insecure", "tls_optional", "host_names", "allow_origin", "audit_file"],
    ),
    ("Resources", &["memory_bytes", "cpus", "nodes_per_machine", "shards", "worker_threads"]),
    ("Logging", &["log_level", "log_format", "slow_request_threshold"]),
    ("Redis", &["redis_cross_tag", "redis_pipeline", "redis_allow_flush", "redis_reject_cluster"]),
    (
        "Client limits",
        &[
            "value_bytes_max",
            "request_buffer_bytes",
            "response_buffer_bytes",
            "connections_max",
            "long_polls_max",
            "watchers_max",
            "queued_writes_max",
            "queued_reads_max",
        ],
    ),
    (
        "Timeouts",
        &[
            "request_timeout",
            "header_timeout",
            "idle_timeout",
            "body_timeout",
            "body_idle_timeout",
            "drain_timeout",
        ],
    ),
    ("Raft log", &["log_truncate_bytes", "log_retain_bytes_max", "log_cache_bytes"]),
    (
        "Storage",
        &[
            "disk_reserve_bytes",
            "stall_timeout",
            "compare_latencies",
            "block_cache_bytes",
            "memtable_bytes",
            "wal_bytes_max",
            "open_files_max",
            "background_jobs",
            "compaction_bytes_per_second",
        ],
    ),
];

/// The settings that `-h` lists, each with a summary that fits on one line.
pub(super) const SUMMARIES: &[(&str, &str)] = &[
    ("name", "Unique node name [default: the host name]"),
    ("zone", "Failure domain"),
    ("data_dir", "Directory for the node's data"),
    ("seeds", "Peer addresses of nodes in the cluster to join"),
    ("client_addr", "HTTP clients"),
    ("peer_addr", "Other nodes"),
    ("redis_addr", "Redis clients [default: disabled]"),
    ("advertise_client_addr", "Address that clients connect to"),
    ("advertise_peer_addr", "Address that other nodes connect to"),
    ("credentials", "Certificate directory; enables TLS and tokens"),
    ("insecure", "Allow remote access without credentials"),
    ("memory_bytes", "Memory budget [default: all available memory]"),
];

/// The end of `-h`.
pub(super) const AFTER_SHORT_HELP: &str = "\
Commands for the data directories of stopped nodes, each with its own --help:
  kvnode backup, kvnode new-cluster-id, kvnode unfence

`kvnode --help` lists all settings, environment variables and exit codes.";

/// Flags that other servers have, and the flags to use instead.
const FLAG_HINTS: &[(&[&str], &str)] = &[
    (
        &["--replication-factor", "--rf", "--partitions"],
        "`kvctl init`, which sets it for the cluster",
    ),
    (&["--join", "--peers", "--initial-cluster"], "--seeds"),
    (&["--store", "--dir"], "--data-dir"),
    (
        &["--port", "--bind", "--listen", "--listen-addr", "--http-addr", "--listen-client-urls"],
        "--client-addr",
    ),
    (&["--listen-peer-urls"], "--peer-addr"),
    (&["--advertise-addr"], "--advertise-client-addr and --advertise-peer-addr"),
    (&["--advertise-client-urls"], "--advertise-client-addr"),
    (&["--initial-advertise-peer-urls"], "--advertise-peer-addr"),
    (&["--locality"], "--zone"),
    (&["--certs-dir", "--cert-file"], "--credentials"),
    (&["--maxmemory", "--memory"], "--memory-bytes"),
    (&["--loglevel"], "--log-level"),
    (&["--config-file"], "--config"),
];

/// The heading of a setting.
pub(super) fn heading(name: &str) -> Option<&'static str> {
    GROUPS.iter().find(|(_, names)| names.contains(&name)).map(|(heading, _)| *heading)
}

/// The position of a setting in the help.
pub(super) fn position(name: &str) -> Option<usize> {
    GROUPS.iter().flat_map(|(_, names)| names.iter()).position(|other| *other == name)
}

/// The summary of a setting that `-h` lists.
pub(super) fn summary(name: &str) -> Option<&'static str> {
    SUMMARIES.iter().find(|(other, _)| *other == name).map(|(_, summary)| *summary)
}

/// The flags to use instead of an unknown flag.
pub(super) fn flag_hint(flag: &str) -> Option<&'static str> {
    FLAG_HINTS.iter().find(|(flags, _)| flags.contains(&flag)).map(|(_, hint)| *hint)
}

/// The usage error for an argument that is not a flag.
pub(super) fn unexpected_word(word: &str) -> String {
    let hint = match word {
        "backup" | "new-cluster-id" | "unfence" => {
            format!(": put the command first, as in `kvnode {word} --help`")
        }
        "init" | "status" | "check" | "join" | "drain" | "remove" | "restore" | "recover"
        | "get" | "put" | "del" | "scan" | "node" | "dev" => format!(": use `kvctl {word}`"),
        "health" => ": use `kvctl check`".to_owned(),
        "start-single-node" | "demo" => ": use `kvctl dev up --nodes 1`".to_owned(),
        "config" => ": use `kvnode --print-config`".to_owned(),
        "stop" => ": send SIGTERM to stop a node".to_owned(),
        _ => String::new(),
    };
    format!("unexpected argument '{word}' found{hint}")
}
