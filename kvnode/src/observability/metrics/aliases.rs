//! Metric names of earlier releases, which dashboards and alerts may still use.

use super::{head, line};

/// The old name, its type, and the current series that it duplicates.
const ALIASES: [(&str, &str, &str); 8] = [
    ("ringkv_copy_paused_seconds", "gauge", "ringkv_copy_pause_seconds_sum"),
    ("ringkv_forwarded_requests_per_frame", "histogram", "ringkv_peer_requests_per_frame"),
    ("ringkv_http_connections_total", "counter", "ringkv_http_connections_accepted_total"),
    ("ringkv_info", "gauge", "ringkv_build_info"),
    ("ringkv_peer_frames_total", "counter", "ringkv_peer_frames_sent_total"),
    ("ringkv_snapshot_bytes_received_total", "counter", "ringkv_snapshot_received_bytes_total"),
    ("ringkv_snapshot_bytes_sent_total", "counter", "ringkv_snapshot_sent_bytes_total"),
    ("ringkv_store_background_errors", "gauge", "ringkv_store_background_errors_total"),
];

/// Renders the samples in `text` that have an alias again under the alias.
pub(super) fn render(text: &str) -> String {
    let mut aliased = String::new();
    for (old, kind, new) in ALIASES {
        let mut samples = text.lines().filter_map(|sample| sample.strip_prefix(new)).peekable();
        if samples.peek().is_some() {
            head(&mut aliased, old, kind, &format!("Deprecated alias of {new}."));
        }
        samples.for_each(|rest| line(&mut aliased, format_args!("{old}{rest}")));
    }
    aliased
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_repeats_labels_buckets_and_values() {
        let text = "# TYPE ringkv_peer_requests_per_frame histogram\n\
                    ringkv_peer_requests_per_frame_bucket{le=\"1\"} 2\n\
                    ringkv_peer_requests_per_frame_count 3\n\
                    ringkv_copy_pause_seconds_sum{direction=\"in\"} 1.5\n\
                    ringkv_copy_pause_seconds_count{direction=\"in\"} 4\n";
        let aliased = render(text);
        assert_eq!(
            aliased.lines().filter(|line| !line.starts_with("# HELP")).collect::<Vec<_>>(),
            [
                "# TYPE ringkv_copy_paused_seconds gauge",
                "ringkv_copy_paused_seconds{direction=\"in\"} 1.5",
                "# TYPE ringkv_forwarded_requests_per_frame histogram",
                "ringkv_forwarded_requests_per_frame_bucket{le=\"1\"} 2",
                "ringkv_forwarded_requests_per_frame_count 3",
            ]
        );
    }
}
