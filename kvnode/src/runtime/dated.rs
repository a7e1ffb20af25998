//! Sockets that know whether their input has waited through a [stall].
//!
//! A stall wakes the task of each socket, so that an idle connection is found empty before its client
//! sends the next request.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use kvapi::stream::Stream;
use kvcore::stall::{InputAge, Wait};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Sleep, sleep};

use super::clock;
use super::stall::{self, Arrival, Subscription};

/// A proxy sends the request that has waited for a TLS handshake within this time.
const HANDSHAKE_BACKLOG_TIME: Duration = Duration::from_secs(1);

/// A listener that dates the connections in its accept queue.
#[derive(Debug)]
pub struct DatedListener {
    listener: TcpListener,
    arrival: Arrival,
    stalls: Subscription,
}

/// A stream that dates its input.
#[derive(Debug)]
pub struct DatedStream<S> {
    stream: S,
    /// The socket of `stream`.
    descriptor: RawFd,
    age: InputAge,
    read_bytes: u64,
    /// The bytes that were read before the reader last caught up.
    stale_bytes: u64,
    timer: Option<Pin<Box<Sleep>>>,
    stalls: Subscription,
}

impl DatedListener {
    #[must_use]
    pub fn new(listener: TcpListener) -> Self {
        Self { listener, arrival: stall::current(), stalls: Subscription::new() }
    }

    /// Returns the next connection with its arrival. Cancel safe.
    pub async fn accept(&mut self) -> io::Result<(TcpStream, Arrival)> {
        poll_fn(|context| {
            if let Poll::Ready(accepted) = self.listener.poll_accept(context) {
                return Poll::Ready(accepted.map(|(stream, _)| (stream, self.arrival)));
            }

            self.stalls.register(context.waker());
            let current = stall::current();
            if self.arrival < current && !is_readable(self.listener.as_raw_fd()) {
                self.arrival = current;
            }
            Poll::Pending
        })
        .await
    }

    /// Returns the listener, and the arrival of the connections in its queue.
    #[must_use]
    pub fn into_parts(self) -> (TcpListener, Arrival) {
        (self.listener, self.arrival)
    }
}

impl DatedStream<Stream> {
    /// Wraps a client's connection after its handshake.
    #[must_use]
    pub fn of_client(stream: Stream, arrival: Arrival) -> Self {
        let descriptor = socket_of(&stream).as_raw_fd();
        let mut dated = Self::new(stream, descriptor, arrival);

        let current = stall::current();
        if arrival < current && matches!(dated.stream, Stream::Encrypted(_)) {
            dated.age.note_stall(current, clock::now() + HANDSHAKE_BACKLOG_TIME);
        }
        dated
    }

    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        socket_of(&self.stream)
    }

    /// Returns whether a response may be sent. A reader that has caught up by now cannot take the
    /// client's reaction for old input.
    fn poll_may_respond(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if !self.is_behind(stall::last_observed()) {
            return Poll::Ready(());
        }

        let has_plaintext = match &self.stream {
            Stream::Plain(_) => false,
            Stream::Encrypted(stream) => !stream.get_ref().1.wants_read(),
        };
        if has_plaintext {
            return Poll::Ready(());
        }
        match self.check_socket(context) {
            Wait::Over | Wait::Until(_) => Poll::Ready(()),
            Wait::WithoutResponding(_) => Poll::Pending,
        }
    }
}

impl<S> DatedStream<S> {
    /// Wraps a stream whose first bytes have this arrival.
    pub fn new(stream: S, descriptor: RawFd, arrival: Arrival) -> Self {
        Self {
            stream,
            descriptor,
            age: InputAge::new(arrival),
            read_bytes: 0,
            stale_bytes: 0,
            timer: None,
            stalls: Subscription::new(),
        }
    }

    /// Returns the arrival of the bytes that the next read returns.
    pub fn next_arrival(&self) -> Arrival {
        self.age.arrival()
    }

    /// Returns the arrival of a request that ends after this many bytes of input.
    pub fn arrival_at(&self, position: u64) -> Arrival {
        if position <= self.stale_bytes { Arrival::default() } else { self.age.arrival() }
    }

    /// Returns the arrival of a request that the last read has completed.
    pub fn last_arrival(&self) -> Arrival {
        self.arrival_at(self.read_bytes)
    }

    fn is_behind(&mut self, current: Arrival) -> bool {
        if self.age.newest() < current {
            self.age.note_stall(current, stall::retransmissions_until());
        }
        self.age.is_behind()
    }

    fn note_input(&mut self, bytes: usize) {
        self.age.note_input(bytes, clock::now());
        self.note_if_caught_up();
    }

    fn note_if_caught_up(&mut self) {
        if !self.age.is_behind() {
            self.stale_bytes = self.read_bytes;
            self.timer = None;
        }
    }

    /// Checks whether the reader has caught up, and sets a timer for the next check.
    #[cold]
    fn check_socket(&mut self, context: &mut Context<'_>) -> Wait {
        let now = clock::now();
        // A pending read proves nothing: the runtime may not have polled the socket since the stall.
        if is_readable(self.descriptor) {
            self.note_input(0);
            return Wait::Until(now);
        }

        let wait = self.age.note_empty(now);
        if let Wait::Until(time) | Wait::WithoutResponding(time) = wait {
            let timer = self.timer.insert(Box::pin(sleep(time.since(now))));
            if timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
        }
        self.note_if_caught_up();
        wait
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for DatedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let bytes = buffer.filled().len() - before;
        self.read_bytes += bytes as u64;

        if read.is_pending() {
            self.stalls.register(context.waker());
            if self.is_behind(stall::last_observed()) {
                self.check_socket(context);
            }
        } else if self.is_behind(stall::current()) {
            self.note_input(bytes);
        }
        read
    }
}

impl AsyncWrite for DatedStream<Stream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_may_respond(context));
        Pin::new(&mut self.stream).poll_write(context, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_may_respond(context));
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

fn socket_of(stream: &Stream) -> &TcpStream {
    match stream {
        Stream::Plain(socket) => socket,
        Stream::Encrypted(stream) => stream.get_ref().0,
    }
}

/// Returns whether the kernel has input, a connection or an error for a socket.
#[expect(unsafe_code, reason = "the socket may belong to a TLS stream that is split in halves")]
fn is_readable(socket: RawFd) -> bool {
    let mut wanted = libc::pollfd { fd: socket, events: libc::POLLIN, revents: 0 };
    // SAFETY: the array has one element, and outlives the call.
    unsafe { libc::poll(&raw mut wanted, 1, 0) != 0 }
}
