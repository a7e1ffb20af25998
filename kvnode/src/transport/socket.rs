//! Socket options and reconnection back-off for peer connections.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// A connection is considered dead if bytes stay unacknowledged for this long. After a network
/// partition heals, a new connection reaches the peer immediately, while the old connection might
/// wait a minute for its next retransmission.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(3);
/// An idle connection is probed after this long.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Sets the socket options, on either end of a connection.
pub(super) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    {
        let milliseconds = u32::try_from(UNACKNOWLEDGED_MAX.as_millis()).unwrap_or(u32::MAX);
        rustix::net::sockopt::set_tcp_user_timeout(stream, milliseconds)?;
    }
    Ok(())
}

/// Exponential back-off between connection attempts. It starts short, so that a restarted peer is
/// found soon. It stays short, because an attempt costs only one refused connection.
#[derive(Debug)]
pub(super) struct BackOff {
    next: Duration,
}

impl BackOff {
    const FIRST: Duration = Duration::from_millis(50);
    const MAX: Duration = Duration::from_millis(800);

    pub(super) const fn new() -> Self {
        Self { next: Self::FIRST }
    }

    /// Returns the next pause, shortened by a jitter of up to 25% so that nodes do not retry in
    /// step.
    pub(super) fn next(&mut self) -> Duration {
        let pause = self.next;
        self.next = (self.next * 2).min(Self::MAX);
        pause.mul_f64(0.75 + 0.25 * rand::random::<f64>())
    }

    pub(super) const fn reset(&mut self) {
        self.next = Self::FIRST;
    }
}
