//! Prometheus metrics for the process, the frontends, and everything recorded through the `metrics`
//! crate.
//!
//! Requests are counted in a fixed table of atomics, which costs a few nanoseconds per request,
//! uses constant memory, and needs no draining.

mod help;
mod totals;

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::{Method, StatusCode};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

pub use totals::{Latencies, Totals};

/// Interval between upkeep runs of the `metrics` recorder. Its histograms grow between runs.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Upper bounds of the latency buckets.
const BUCKETS: [(Duration, &str); 16] = [
    (Duration::from_micros(100), "0.0001"),
    (Duration::from_micros(250), "0.00025"),
    (Duration::from_micros(500), "0.0005"),
    (Duration::from_millis(1), "0.001"),
    (Duration::from_micros(2500), "0.0025"),
    (Duration::from_millis(5), "0.005"),
    (Duration::from_millis(10), "0.01"),
    (Duration::from_millis(25), "0.025"),
    (Duration::from_millis(50), "0.05"),
    (Duration::from_millis(100), "0.1"),
    (Duration::from_millis(250), "0.25"),
    (Duration::from_millis(500), "0.5"),
    (Duration::from_secs(1), "1"),
    (Duration::from_millis(2500), "2.5"),
    (Duration::from_secs(5), "5"),
    (Duration::from_secs(10), "10"),
];

/// Upper bounds of the buckets for batch sizes.
const COUNT_BUCKETS: [f64; 9] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 256.0, 1024.0];

/// Upper bounds, in seconds, of the buckets for ring lookups, which take tens of nanoseconds.
const LOOKUP_BUCKETS: [f64; 10] =
    [50e-9, 100e-9, 250e-9, 500e-9, 1e-6, 2.5e-6, 5e-6, 10e-6, 100e-6, 1e-3];

/// The statuses that are counted individually. The last slot counts all others.
const STATUSES: [u16; 28] = [
    200, 204, 206, 304, 400, 401, 403, 404, 405, 408, 409, 410, 412, 413, 414, 415, 416, 417, 421,
    422, 429, 431, 500, 501, 503, 504, 507, 0,
];

/// The kind of an HTTP request. Requests are counted per kind because their latencies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// `GET` or `HEAD` of a key.
    Get,
    Put,
    Delete,
    Increment,
    Append,
    /// A change of a key's expiry time.
    Touch,
    Scan,
    Batch,
    Transaction,
    /// A watch, timed until its stream starts.
    Watch,
    /// A ring request, which may be a long poll, or a lookup of a key's placement.
    Ring,
    /// The admin API.
    Admin,
    /// Probes, metrics, documentation and unknown routes.
    Other,
}

impl Operation {
    const ALL: [Self; 13] = [
        Self::Get,
        Self::Put,
        Self::Delete,
        Self::Increment,
        Self::Append,
        Self::Touch,
        Self::Scan,
        Self::Batch,
        Self::Transaction,
        Self::Watch,
        Self::Ring,
        Self::Admin,
        Self::Other,
    ];

    pub fn label(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Increment => "incr",
            Self::Append => "append",
            Self::Touch => "touch",
            Self::Scan => "scan",
            Self::Batch => "batch",
            Self::Transaction => "txn",
            Self::Watch => "watch",
            Self::Ring => "ring",
            Self::Admin => "admin",
            Self::Other => "other",
        }
    }

    /// Classifies a request on a key.
    #[must_use]
    pub fn on_key(method: &Method, query: Option<&str>) -> Self {
        let named = || query?.split('&').find_map(|parameter| parameter.strip_prefix("op="));
        match *method {
            Method::GET | Method::HEAD => Self::Get,
            Method::PUT => Self::Put,
            Method::DELETE => Self::Delete,
            Method::POST => match named() {
                Some("incr") => Self::Increment,
                Some("append") => Self::Append,
                Some("touch") => Self::Touch,
                Some(_) | None => Self::Other,
            },
            _ => Self::Other,
        }
    }
}

/// The kind of a Redis command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedisOperation {
    /// Reads keys.
    Read,
    /// May modify keys.
    Write,
    /// Lists or counts keys.
    Scan,
    /// A connection or server command, or an invalid command.
    Other,
}

impl RedisOperation {
    const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Scan, Self::Other];

    fn label(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Scan => "scan",
            Self::Other => "other",
        }
    }
}

/// Why the server closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The request headers did not arrive in time.
    SlowHead,
    /// The connection was idle for too long.
    Idle,
    /// The client stopped reading a response.
    Stalled,
    /// There were too many connections.
    Rejected,
    /// An HTTP/2 client sent a flood of requests and reset them.
    Resets,
}

impl Closed {
    const ALL: [Self; 5] =
        [Self::SlowHead, Self::Idle, Self::Stalled, Self::Rejected, Self::Resets];

    fn label(self) -> &'static str {
        match self {
            Self::SlowHead => "slow_head",
            Self::Idle => "idle",
            Self::Stalled => "stalled",
            Self::Rejected => "refused",
            Self::Resets => "resets",
        }
    }
}

/// All metrics of a node.
#[derive(Debug)]
pub struct Metrics {
    pub http: HttpMetrics,
    pub redis: RedisMetrics,
    recorder: Option<PrometheusHandle>,
    started: SystemTime,
}

/// Metrics of the HTTP frontend.
#[derive(Debug)]
pub struct HttpMetrics {
    series: Box<[Series]>,
    connections_open: AtomicU64,
    connections_accepted: AtomicU64,
    closed: [AtomicU64; Closed::ALL.len()],
    outdated_rings: AtomicU64,
}

/// Latencies of Redis commands.
#[derive(Debug, Default)]
pub struct RedisMetrics {
    series: [Series; RedisOperation::ALL.len()],
}

/// The latency histogram of one kind of request.
#[derive(Debug, Default)]
struct Series {
    buckets: [AtomicU64; BUCKETS.len() + 1],
    nanos: AtomicU64,
}

impl Metrics {
    /// Creates metrics without a recorder for the `metrics` crate.
    #[must_use]
    pub fn new() -> Self {
        let http = HttpMetrics::new();
        let redis = RedisMetrics::default();
        Self { http, redis, recorder: None, started: SystemTime::now() }
    }

    /// Creates metrics and installs the process-wide recorder of the `metrics` crate.
    ///
    /// # Errors
    /// Fails if the process already has a recorder.
    pub fn install() -> Result<Self, metrics::SetRecorderError<impl Sized>> {
        let bounds: Vec<f64> = BUCKETS.iter().map(|(bound, _)| bound.as_secs_f64()).collect();
        let mut builder = PrometheusBuilder::new();
        // Without buckets they would be exported as quantiles, which cannot be aggregated across
        // nodes.
        for (suffix, bounds) in [
            ("_seconds", &bounds[..]),
            ("_lookup_duration_seconds", &LOOKUP_BUCKETS),
            ("_per_turn", &COUNT_BUCKETS),
            ("_per_frame", &COUNT_BUCKETS),
        ] {
            let matcher = Matcher::Suffix(suffix.to_owned());
            builder = builder.set_buckets_for_metric(matcher, bounds).expect("there are bounds");
        }
        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        metrics::set_global_recorder(recorder)?;
        help::describe_all();
        Ok(Self { recorder: Some(handle), ..Self::new() })
    }

    /// Keeps the recorder's memory bounded. Call it every [`UPKEEP_INTERVAL`].
    pub fn upkeep(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.run_upkeep();
        }
    }

    /// Renders all metrics in the Prometheus text format, including the caller's `gauges` (name,
    /// help, value).
    #[must_use]
    pub fn render(&self, gauges: &[(&str, &str, u64)]) -> String {
        let mut text = self.recorder.as_ref().map(PrometheusHandle::render).unwrap_or_default();
        for (name, help, value) in gauges {
            head(&mut text, name, "gauge", help);
            line(&mut text, format_args!("{name} {value}"));
        }
        self.http.render(&mut text);
        self.redis.render(&mut text);
        self.render_process(&mut text);
        text
    }

    fn render_process(&self, text: &mut String) {
        let name = "ringkv_build_info";
        head(text, name, "gauge", "Version of kvnode.");
        line(text, format_args!("{name}{{version=\"{}\"}} 1", env!("CARGO_PKG_VERSION")));

        let name = "ringkv_log_lines_dropped_total";
        head(text, name, "counter", "Log lines dropped because standard error was not being read.");
        line(text, format_args!("{name} {}", super::logging::dropped_lines()));

        let name = "process_cpu_seconds_total";
        head(text, name, "counter", "CPU time of all threads.");
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        line(text, format_args!("{name} {}.{:09}", cpu.tv_sec, cpu.tv_nsec));

        let name = "process_start_time_seconds";
        head(text, name, "gauge", "Start time of the process, in Unix seconds.");
        let started = self.started.duration_since(UNIX_EPOCH).unwrap_or_default();
        line(text, format_args!("{name} {}", started.as_secs_f64()));

        if let Some(bytes) = resident_bytes() {
            let name = "process_resident_memory_bytes";
            head(text, name, "gauge", "Resident memory in bytes.");
            line(text, format_args!("{name} {bytes}"));
        }
        if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
            let name = "process_open_fds";
            head(text, name, "gauge", "Open file descriptors.");
            line(text, format_args!("{name} {}", files.count()));
        }
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            let name = "process_max_fds";
            head(text, name, "gauge", "Maximum number of open file descriptors.");
            line(text, format_args!("{name} {limit}"));
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl HttpMetrics {
    fn new() -> Self {
        let count = Operation::ALL.len() * STATUSES.len();
        Self {
            series: (0..count).map(|_| Series::default()).collect(),
            connections_open: AtomicU64::new(0),
            connections_accepted: AtomicU64::new(0),
            closed: Default::default(),
            outdated_rings: AtomicU64::new(0),
        }
    }

    /// Counts a completed request.
    pub fn note(&self, operation: Operation, status: StatusCode, took: Duration) {
        self.series[series_index(operation, status)].note(took);
    }

    /// Counts a request from a client whose ring is older than the current ring.
    pub fn note_outdated_ring(&self) {
        self.outdated_rings.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an accepted connection.
    pub fn note_opened(&self) {
        self.connections_accepted.fetch_add(1, Ordering::Relaxed);
        self.connections_open.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the end of an accepted connection.
    pub fn note_ended(&self) {
        self.connections_open.fetch_sub(1, Ordering::Relaxed);
    }

    /// Counts a connection that the server closed.
    pub fn note_closed(&self, reason: Closed) {
        self.closed[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn render(&self, text: &mut String) {
        let name = "ringkv_http_requests_total";
        head(text, name, "counter", "HTTP requests completed, by operation and status.");
        let by_operation = self.series.chunks(STATUSES.len()).zip(Operation::ALL);
        for (series, operation) in by_operation.clone() {
            for (series, status) in series.iter().zip(STATUSES) {
                let count = series.count();
                let status = if status == 0 { "other".to_owned() } else { status.to_string() };
                let labels = format!("operation=\"{}\",status=\"{status}\"", operation.label());
                if count > 0 {
                    line(text, format_args!("{name}{{{labels}}} {count}"));
                }
            }
        }

        let name = "ringkv_http_request_duration_seconds";
        let help = "HTTP request latency, excluding the time to send a value, by operation.";
        head(text, name, "histogram", help);
        for (series, operation) in by_operation {
            // Not split by status, which would multiply the number of series.
            Series::sum(series).render(text, name, operation.label());
        }

        let name = "ringkv_http_outdated_rings_total";
        let help = "Key requests from clients with an outdated ring epoch.";
        head(text, name, "counter", help);
        line(text, format_args!("{name} {}", self.outdated_rings.load(Ordering::Relaxed)));

        let name = "ringkv_http_connections";
        head(text, name, "gauge", "Open client connections.");
        line(text, format_args!("{name} {}", self.connections_open.load(Ordering::Relaxed)));

        let name = "ringkv_http_connections_accepted_total";
        head(text, name, "counter", "Client connections accepted.");
        line(text, format_args!("{name} {}", self.connections_accepted.load(Ordering::Relaxed)));

        let name = "ringkv_http_connections_closed_total";
        head(text, name, "counter", "Client connections that the node closed, by reason.");
        for reason in Closed::ALL {
            let count = self.closed[reason as usize].load(Ordering::Relaxed);
            line(text, format_args!("{name}{{reason=\"{}\"}} {count}", reason.label()));
        }
    }
}

impl RedisMetrics {
    /// Counts `count` completed commands that were executed together.
    pub fn note(&self, operation: RedisOperation, count: usize, took: Duration) {
        let series = &self.series[operation as usize];
        (0..count).for_each(|_| series.note(took));
    }

    fn render(&self, text: &mut String) {
        let name = "ringkv_redis_command_duration_seconds";
        let help = "Redis command latency, by operation.";
        head(text, name, "histogram", help);
        for (series, operation) in self.series.iter().zip(RedisOperation::ALL) {
            series.render(text, name, operation.label());
        }
    }
}

impl Series {
    fn note(&self, took: Duration) {
        let bucket = BUCKETS.iter().position(|(bound, _)| took <= *bound);
        self.buckets[bucket.unwrap_or(BUCKETS.len())].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).sum()
    }

    fn sum(all: &[Self]) -> Self {
        let sum = Self::default();
        for series in all {
            for (bucket, more) in sum.buckets.iter().zip(&series.buckets) {
                bucket.fetch_add(more.load(Ordering::Relaxed), Ordering::Relaxed);
            }
            sum.nanos.fetch_add(series.nanos.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        sum
    }

    /// Renders the histogram, unless it is empty.
    fn render(&self, text: &mut String, name: &str, operation: &str) {
        if self.count() == 0 {
            return;
        }
        let label = format!("operation=\"{operation}\"");
        let mut below = 0;
        let bounds = BUCKETS.iter().map(|(_, text)| *text).chain(["+Inf"]);
        for (bucket, bound) in self.buckets.iter().zip(bounds) {
            below += bucket.load(Ordering::Relaxed);
            line(text, format_args!("{name}_bucket{{{label},le=\"{bound}\"}} {below}"));
        }
        let sum = Duration::from_nanos(self.nanos.load(Ordering::Relaxed));
        line(text, format_args!("{name}_sum{{{label}}} {}", sum.as_secs_f64()));
        line(text, format_args!("{name}_count{{{label}}} {below}"));
    }
}

fn series_index(operation: Operation, status: StatusCode) -> usize {
    let code = status.as_u16();
    let named = STATUSES.iter().position(|other| *other == code);
    operation as usize * STATUSES.len() + named.unwrap_or(STATUSES.len() - 1)
}

/// Appends a gauge with its help. Each series has a label string, such as `node="n1"`, which may be
/// empty.
pub fn gauge(text: &mut String, name: &str, help: &str, series: &[(String, f64)]) {
    head(text, name, "gauge", help);
    for (labels, value) in series {
        match labels.as_str() {
            "" => line(text, format_args!("{name} {value}")),
            labels => line(text, format_args!("{name}{{{labels}}} {value}")),
        }
    }
}

fn head(text: &mut String, name: &str, kind: &str, help: &str) {
    line(text, format_args!("# HELP {name} {help}"));
    line(text, format_args!("# TYPE {name} {kind}"));
}

fn line(text: &mut String, arguments: std::fmt::Arguments<'_>) {
    writeln!(text, "{arguments}").expect("writing to a string cannot fail");
}

/// Returns the resident memory of this process, if the system reports it.
pub(crate) fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kibibytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_operation_and_status() {
        let metrics = Metrics::new();
        let note = |status, micros| {
            let took = Duration::from_micros(micros);
            metrics.http.note(Operation::Get, status, took);
        };
        note(StatusCode::OK, 100);
        note(StatusCode::OK, 101);
        note(StatusCode::NOT_FOUND, 20_000_000);
        metrics.http.note(Operation::Admin, StatusCode::IM_A_TEAPOT, Duration::ZERO);
        metrics.redis.note(RedisOperation::Write, 3, Duration::from_millis(2));
        metrics.http.note_closed(Closed::Idle);
        let text = metrics.render(&[("ringkv_ring_epoch", "Epoch.", 7)]);
        for line in [
            "ringkv_ring_epoch 7",
            r#"ringkv_http_requests_total{operation="get",status="200"} 2"#,
            r#"ringkv_http_requests_total{operation="get",status="404"} 1"#,
            r#"ringkv_http_requests_total{operation="admin",status="other"} 1"#,
            r#"ringkv_http_request_duration_seconds_bucket{operation="get",le="0.0001"} 1"#,
            r#"ringkv_http_request_duration_seconds_bucket{operation="get",le="10"} 2"#,
            r#"ringkv_http_request_duration_seconds_bucket{operation="get",le="+Inf"} 3"#,
            r#"ringkv_http_request_duration_seconds_sum{operation="get"} 20.000201"#,
            r#"ringkv_redis_command_duration_seconds_count{operation="write"} 3"#,
            r#"ringkv_http_connections_closed_total{reason="idle"} 1"#,
        ] {
            assert!(text.lines().any(|other| other == line), "{line} is not in\n{text}");
        }
        assert!(text.contains("process_cpu_seconds_total "), "{text}");
        let names: Vec<_> = text.lines().filter(|line| line.starts_with("# TYPE")).collect();
        let unique: std::collections::HashSet<_> = names.iter().collect();
        assert_eq!(names.len(), unique.len(), "a metric name appears twice");
    }

    #[test]
    fn key_requests_are_classified_by_method_and_parameter() {
        let of = |method, query| Operation::on_key(&method, query).label();
        assert_eq!(of(Method::HEAD, None), "get");
        assert_eq!(of(Method::PUT, Some("ttl=3")), "put");
        assert_eq!(of(Method::POST, Some("by=2&op=incr")), "incr");
        assert_eq!(of(Method::POST, Some("op=touch&ttl=none")), "touch");
        assert_eq!(of(Method::POST, Some("op=sort")), "other");
        assert_eq!(of(Method::PATCH, Some("op=incr")), "other");
    }
}
