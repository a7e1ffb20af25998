//! An open loop without any limit: puts go out on multiplexed streams when they are due, however many are unanswered.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::try_join_all;
use http::Request;
use kvapi::RouteTable;
use kvapi::headers::KV_TIMEOUT_MS;
use kvapi::multiplex::{Frame, MULTIPLEX_PATH, PROTOCOL, encode_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::plan::{Kind, Plan};
use super::stats::{Completion, Report, Stats};

const STREAMS_PER_NODE: usize = 16;
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// The number of different requests.
const REQUESTS: u64 = 10_000;

/// Sends `rate` puts per second to the leaders of a cluster without TLS. A put's `timeout` starts when the put is due.
///
/// # Errors
/// If a stream cannot be opened, or ends.
pub async fn flood(
    routes: &RouteTable,
    plan: &Plan,
    rate: f64,
    length: Duration,
    timeout: Duration,
) -> io::Result<Report> {
    let (mut by_node, mut key) = (vec![Vec::new(); routes.nodes().len()], Vec::new());
    for index in 0..REQUESTS {
        plan.write_key(index, &mut key);
        let request =
            Request::put(&plan.path(index)[..]).header(KV_TIMEOUT_MS, timeout.as_millis() as u64);
        let leader = routes.first(routes.ring().partition_of(&key)).unwrap_or(0);
        by_node[leader].push(request.body(plan.value(index)).map_err(io::Error::other)?);
    }
    let (stats, mut streams) = (RefCell::new(Stats::new(None)), Vec::new());
    for (node, requests) in routes.nodes().iter().zip(&by_node) {
        for requests in requests.chunks(requests.len().div_ceil(STREAMS_PER_NODE).max(1)) {
            let stream = Stream {
                requests,
                rate: rate * requests.len() as f64 / REQUESTS as f64,
                length,
                timeout,
            };
            streams.push(stream.run(open(&node.client_address).await?, &stats));
        }
    }
    try_join_all(streams).await?;
    Ok(stats.borrow().report(length))
}

async fn open(address: &str) -> io::Result<TcpStream> {
    let (mut socket, mut head) = (TcpStream::connect(address).await?, Vec::new());
    socket.set_nodelay(true)?;
    let upgrade = format!("connection: upgrade\r\nupgrade: {PROTOCOL}");
    socket
        .write_all(
            format!("GET {MULTIPLEX_PATH} HTTP/1.1\r\nhost: {address}\r\n{upgrade}\r\n\r\n")
                .as_bytes(),
        )
        .await?;
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await?);
    }
    match head.starts_with(b"HTTP/1.1 101") {
        true => Ok(socket),
        false => Err(io::Error::other(format!("{address} has declined the stream"))),
    }
}

struct Stream<'a> {
    requests: &'a [Request<Bytes>],
    rate: f64,
    length: Duration,
    timeout: Duration,
}

impl Stream<'_> {
    async fn run(self, mut socket: TcpStream, stats: &RefCell<Stats>) -> io::Result<()> {
        let (mut reader, mut writer) = socket.split();
        let (mut input, mut output) = (BytesMut::new(), BytesMut::new());
        let (started, mut ticks) = (Instant::now(), interval(SEND_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let due_by = |time: Duration| (time.min(self.length).as_secs_f64() * self.rate) as u64;
        let (total, mut sent, mut answered) = (due_by(self.length), 0, 0);
        while answered < total && started.elapsed() < self.length + self.timeout {
            input.reserve(64 << 10);
            tokio::select! {
                _ = ticks.tick() => for id in sent + 1..=due_by(started.elapsed()) {
                    encode_request(&mut output, id, &self.requests[id as usize % self.requests.len()]);
                    sent = id;
                },
                written = writer.write(&output), if !output.is_empty() => output.advance(written?),
                read = reader.read_buf(&mut input) => if read? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                },
            }
            let elapsed = started.elapsed();
            while let Some(frame) = Frame::take(&mut input, usize::MAX).map_err(io::Error::other)? {
                let latency =
                    elapsed.saturating_sub(Duration::from_secs_f64(frame.id as f64 / self.rate));
                answered += 1;
                let completion = match frame.head.get(..3) {
                    _ if latency > self.timeout => Completion::Timeout,
                    // The queue drains after the run, which must not count toward the rate.
                    Some(b"204") if elapsed > self.length => continue,
                    Some(b"204") => Completion::Done,
                    Some(b"503") => Completion::Retryable(503),
                    _ => Completion::Unknown,
                };
                stats.borrow_mut().record(Kind::Put, completion, latency, 0);
            }
        }
        (answered..total).for_each(|_| {
            stats.borrow_mut().record(Kind::Put, Completion::Timeout, self.timeout, 0)
        });
        Ok(())
    }
}
