//! Measures the packet loss of a connection, from the kernel's counters.

use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use kvcore::health::Segments;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Must not outlive its connection.
pub(super) struct LossMeter {
    socket: RawFd,
    sampled_at: Instant,
    counted: Segments,
}

impl LossMeter {
    pub fn new(socket: RawFd) -> Self {
        Self { socket, sampled_at: Instant::now(), counted: Segments::default() }
    }

    /// Returns the segments since the last sample, if a sample is due.
    pub fn sample(&mut self) -> Option<Segments> {
        if self.sampled_at.elapsed() < SAMPLE_INTERVAL {
            return None;
        }
        self.sampled_at = Instant::now();

        let total = total_segments(self.socket);
        let sent = total.sent.wrapping_sub(self.counted.sent);
        // The total falls when a retransmission turns out to be needless.
        let lost = total.lost.saturating_sub(self.counted.lost);

        self.counted = Segments { sent: total.sent, lost: self.counted.lost + lost };
        Some(Segments { sent, lost })
    }
}

#[cfg(target_os = "linux")]
fn total_segments(socket: RawFd) -> Segments {
    let info = crate::runtime::listen::tcp_info(socket);
    // A busy receiver acknowledges late, and then reports the retransmissions as duplicates.
    let lost = info.tcpi_total_retrans.saturating_sub(info.tcpi_dsack_dups);
    Segments { sent: info.tcpi_data_segs_out, lost }
}

#[cfg(not(target_os = "linux"))]
fn total_segments(_: RawFd) -> Segments {
    Segments::default()
}
