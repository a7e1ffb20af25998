//! Size, count and time limits of the frontends.

use std::time::Duration;

use kvapi::VALUE_BYTES_MAX_DEFAULT;

/// Maximum size of the request line and headers together. The longest key takes 12 KiB when fully
/// percent-encoded. The rest is headroom for headers that proxies add.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum number of headers in a request. A parsed header takes several times its size in memory.
pub const HEADERS_MAX: usize = 100;
/// Maximum size of the JSON body of an admin request.
pub const JSON_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes of a rejected request's body that are read and discarded. A client that sends the
/// whole body before reading then sees the rejection instead of a broken pipe.
pub const DRAIN_BYTES_MAX: u64 = 64 << 20;
/// Maximum time spent discarding a rejected request's body.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum duration of a long poll. A longer `wait` is capped at this value.
pub const POLL_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum number of connections over the limit that are being answered at the same time. Further
/// connections wait to be accepted.
pub const CONCURRENT_REJECTIONS_MAX: usize = 64;

/// How long a stopping node keeps accepting requests. Each response in this period closes its
/// connection, so busy clients disconnect without losing a request in flight. A client that has
/// been silent for this long has no request in flight.
pub const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// The configurable limits on clients.
#[derive(Clone, Debug)]
pub struct ClientLimits {
    /// Maximum size of a value.
    pub value_bytes_max: usize,
    /// Maximum total size of the request bodies in memory.
    pub request_buffer_bytes: usize,
    /// Maximum total size of the large values that clients have yet to read.
    pub response_buffer_bytes: usize,
    /// Maximum number of open client connections.
    pub connections_max: usize,
    /// Maximum number of concurrent long polls.
    pub long_polls_max: usize,
    /// Maximum number of concurrent watches. Detecting that a watcher has disconnected takes a few
    /// seconds.
    pub watchers_max: usize,
    /// Maximum time from receiving a complete request to its response.
    pub request_timeout: Duration,
    /// A key request that takes longer than this is logged.
    pub slow_request: Duration,
    /// Maximum time from a new connection, or the first byte of a request, to the end of the
    /// headers.
    pub head_timeout: Duration,
    /// Maximum time that a connection stays open between two requests.
    pub idle_timeout: Duration,
    /// An upgraded stream ends at this age, so that load balancers can move its client.
    pub stream_age_max: Duration,
    /// Maximum pause between two chunks of a request or response body.
    pub body_pause_max: Duration,
    /// Maximum time to receive a whole request body.
    pub body_timeout: Duration,
    /// Time that in-flight requests get to finish when the node stops.
    pub drain_timeout: Duration,
}

impl ClientLimits {
    /// Returns the time from the start of a Redis command to its reply. Redis clients cannot state their
    /// timeouts, and redis-py sends a command again after five seconds, the default `request_timeout`.
    #[must_use]
    pub fn redis_timeout(&self) -> Duration {
        self.request_timeout / 4 * 3
    }
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            value_bytes_max: VALUE_BYTES_MAX_DEFAULT,
            request_buffer_bytes: 256 << 20,
            response_buffer_bytes: 256 << 20,
            connections_max: 4096,
            long_polls_max: 1024,
            watchers_max: 4096,
            request_timeout: Duration::from_secs(5),
            slow_request: Duration::from_secs(1),
            head_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(120),
            stream_age_max: Duration::from_secs(30),
            body_pause_max: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(3),
        }
    }
}

/// Values of at least this size count against the response buffer. Smaller values are bounded by
/// the number of connections, and are not worth tracking.
pub const LARGE_RESPONSE_BYTES: usize = crate::runtime::memory::LARGE_BYTES;
