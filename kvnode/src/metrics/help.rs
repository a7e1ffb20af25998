//! What each number means that the node counts by the `metrics` crate.

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge};

/// Names and meanings of counters.
const COUNTERS: &[(&str, &str)] = &[
    ("ringkv_alarms_total", "Alarms raised; ringkv_alarms_active has those that stand."),
    ("ringkv_copy_damaged_chunks_total", "Chunks of copies that arrived damaged."),
    ("ringkv_core_messages_dropped_total", "Messages of peers dropped because the core was busy."),
    ("ringkv_core_requests_refused_total", "Requests refused because the core was busy."),
    ("ringkv_disk_syncs_total", "Syncs of the write-ahead log."),
    ("ringkv_forwarded_requests_total", "Requests of clients that another node answered."),
    (
        "ringkv_misrouted_requests_total",
        "Requests of clients that went to a node first which did not lead.",
    ),
    ("ringkv_peer_connections_lost_total", "Connections to peers that ended, by channel."),
    ("ringkv_peer_connections_refused_total", "Connections of peers refused: there were too many."),
    ("ringkv_peer_connects_total", "Attempts to connect to peers, by result."),
    ("ringkv_peer_frames_received_total", "Frames received from peers, by kind."),
    ("ringkv_peer_frames_sent_total", "Frames sent to peers, by kind."),
    ("ringkv_peer_messages_dropped_total", "Messages to peers dropped: no room, or no such peer."),
    ("ringkv_peer_messages_refused_total", "Messages of peers refused: no replica sends them."),
    ("ringkv_rate_limited_total", "Requests refused since keys are used more often than allowed."),
    ("ringkv_reads_from_disk_total", "Reads that the block cache could not answer."),
    ("ringkv_reads_total", "Reads served here, by the way they took."),
    (
        "ringkv_redis_commands_total",
        "Commands of Redis clients answered, by result: ok, error (of the client) or failed.",
    ),
    ("ringkv_prefetched_rows_total", "Rows requested from disk in order to apply writes."),
    ("ringkv_prefetches_total", "Times that a partition waited for disk reads to apply writes."),
    ("ringkv_snapshot_received_bytes_total", "Bytes of copies of partitions received."),
    ("ringkv_snapshot_sent_bytes_total", "Bytes of copies of partitions sent."),
    ("ringkv_store_background_errors_total", "Errors of RocksDB in the background."),
    ("ringkv_writes_throttled_total", "Writes rejected by flow control, by limit."),
    ("ringkv_writes_total", "Writes of clients taken here by the leader of their partition."),
];

/// Names and meanings of gauges.
const GAUGES: &[(&str, &str)] = &[
    ("ringkv_copies_running", "Copies of partitions under way, by direction."),
    ("ringkv_redis_connections", "Open connections of Redis clients."),
    ("ringkv_refusing_entries", "1 while write pressure keeps the node from taking log entries."),
    ("ringkv_store_blob_bytes", "Bytes of RocksDB's blob files, which hold large values."),
    ("ringkv_store_blob_garbage_bytes", "Bytes of deleted and overwritten values in blob files."),
    ("ringkv_store_block_cache_bytes", "Bytes in RocksDB's block cache."),
    (
        "ringkv_store_delayed_write_bytes_per_second",
        "Rate RocksDB slows writes to; 0 if it does not.",
    ),
    ("ringkv_store_file_bytes", "Bytes of RocksDB's live table files, by column family."),
    ("ringkv_store_keys_estimate", "Keys in RocksDB, estimated, by column family."),
    ("ringkv_store_level0_files", "Table files in level 0, by column family."),
    ("ringkv_store_memtable_bytes", "Bytes in memtables, by column family."),
    ("ringkv_store_pending_compaction_bytes", "Bytes that wait for compaction, by column family."),
    ("ringkv_store_writes_stopped", "1 while RocksDB takes no writes."),
    (
        "ringkv_write_pressure_ratio",
        "Share of a flow control limit in use, by limit; 0 below 0.6, where writes start to slow.",
    ),
];

/// Names and meanings of distributions.
const HISTOGRAMS: &[(&str, &str)] = &[
    ("ringkv_copy_pause_seconds", "Waits of copies while copying was paused, by direction."),
    ("ringkv_core_events_per_turn", "Events that the core handled in one turn."),
    ("ringkv_core_turn_seconds", "Time of one turn of the core."),
    ("ringkv_disk_sync_seconds", "Time of one sync of the write-ahead log."),
    ("ringkv_peer_messages_per_frame", "Messages sent to a peer in one frame."),
    ("ringkv_peer_requests_per_frame", "Requests sent to a peer in one frame."),
    (
        "ringkv_ring_lookup_duration_seconds",
        "Time to find the partition of a key in the ring, of one request in 64.",
    ),
];

/// Counters of what seldom happens: a rate needs a value from before it happened for the first time.
const RARE: &[&str] = &[
    "ringkv_alarms_total",
    "ringkv_copy_damaged_chunks_total",
    "ringkv_peer_connections_refused_total",
    "ringkv_peer_messages_dropped_total",
    "ringkv_peer_messages_refused_total",
    "ringkv_snapshot_received_bytes_total",
    "ringkv_snapshot_sent_bytes_total",
];

/// As [`RARE`], by the channel of the connection.
const CHANNELS: [&str; 2] = ["messages", "requests"];

/// Gives every metric its help text.
pub(super) fn describe_all() {
    COUNTERS.iter().for_each(|(name, help)| describe_counter!(*name, *help));
    GAUGES.iter().for_each(|(name, help)| describe_gauge!(*name, *help));
    HISTOGRAMS.iter().for_each(|(name, help)| describe_histogram!(*name, *help));
    RARE.iter().for_each(|name| counter!(*name).increment(0));
    for channel in CHANNELS {
        counter!("ringkv_peer_connections_lost_total", "channel" => channel).increment(0);
    }
    gauge!("ringkv_copies_running", "direction" => "in").set(0);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Names of metrics in a source file: `"ringkv_..."`.
    fn names_in(directory: &Path, names: &mut BTreeSet<String>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                names_in(&path, names);
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let macros = ["counter!(\"", "gauge!(\"", "histogram!(\""];
            for start in macros.into_iter().flat_map(|it| text.split(it).skip(1)) {
                names.extend(start.split('"').next().map(str::to_owned));
            }
        }
    }

    #[test]
    fn every_metric_has_its_help_and_no_help_is_left_over() {
        let mut used = BTreeSet::new();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        names_in(&root.join("src"), &mut used);
        names_in(&root.join("../storage/src"), &mut used);
        // Those of the store stand in a table of their own.
        let is_ours = |it: &String| it.starts_with("ringkv_") && !it.starts_with("ringkv_store_");
        used.retain(is_ours);
        let known = COUNTERS.iter().chain(GAUGES).chain(HISTOGRAMS);
        let known = known.map(|(name, _)| (*name).to_owned()).filter(is_ours);
        let known: BTreeSet<String> = known.collect();
        assert_eq!(used, known);
        assert!(COUNTERS.iter().all(|(name, _)| name.ends_with("_total")));
    }
}
