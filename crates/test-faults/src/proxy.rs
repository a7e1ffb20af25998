//! A loopback TCP proxy that delays, slows or cuts connections, and needs no privileges.
//!
//! It uses threads, because Tokio's timers would add up to another millisecond.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::{Condvar, Mutex};

/// Limits on the data in flight in one direction. They are far above what the loads send during
/// one delay.
const CHUNK_BYTES_MAX: usize = 64 << 10;
const CHUNKS_MAX: usize = 1024;
/// A slow connection passes one chunk after each pause: at most 640 KiB per second.
const SLOW_CHUNK_PAUSE: Duration = Duration::from_millis(100);

/// A fault in both directions of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// All data is lost, and connections stay open.
    Cut,
    /// No data passes until the fault is healed. Then all of it arrives, as when TCP retransmits
    /// after an outage.
    Blocked,
    /// Data is delayed, and the bandwidth is low.
    Slow,
}

/// Selects the connections that have a fault.
#[derive(Clone, Debug)]
pub enum Connections {
    All,
    /// The connections whose first chunk has these bytes at this offset.
    WithGreeting {
        offset: usize,
        bytes: Vec<u8>,
    },
}

impl Connections {
    fn includes(&self, greeting: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::WithGreeting { offset, bytes } => {
                greeting.get(*offset..).is_some_and(|rest| rest.starts_with(bytes))
            }
        }
    }
}

/// Accepts connections until it is dropped. A connection lasts until either end closes it.
#[derive(Debug)]
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    is_used: AtomicBool,
    should_stop: AtomicBool,
    delay_micros: AtomicU64,
    fault: Mutex<Option<(LinkFault, Connections)>>,
    fault_changed: Condvar,
}

impl Proxy {
    /// Forwards connections from the loopback port `port` to the loopback port `server_port`.
    pub fn start(port: u16, server_port: u16, delay: Duration) -> Result<Self> {
        Self::start_to(port, SocketAddr::from((Ipv4Addr::LOCALHOST, server_port)), delay)
    }

    /// Like [`Proxy::start`], for a server at any address.
    pub fn start_to(port: u16, address: SocketAddr, delay: Duration) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("cannot listen on port {port}"))?;
        let port = listener.local_addr()?.port();

        let mut proxy = Self { port, shared: Arc::default(), acceptor: None };
        proxy.set_delay(delay);

        let shared = Arc::clone(&proxy.shared);
        proxy.acceptor = Some(thread::spawn(move || accept(&listener, address, &shared)));
        Ok(proxy)
    }

    /// Changes the delay, also on open connections.
    pub fn set_delay(&self, delay: Duration) {
        self.shared.delay_micros.store(delay.as_micros() as u64, Ordering::Relaxed);
    }

    /// Injects a fault into open and future connections. It replaces any earlier fault.
    pub fn impair(&self, fault: LinkFault, connections: Connections) {
        *self.shared.fault.lock() = Some((fault, connections));
        self.shared.fault_changed.notify_all();
    }

    /// Ends the fault. A connection that has lost data stays dead.
    pub fn heal(&self) {
        *self.shared.fault.lock() = None;
        self.shared.fault_changed.notify_all();
    }

    /// Returns whether any client has connected.
    pub fn is_used(&self) -> bool {
        self.shared.is_used.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.heal();

        self.shared.should_stop.store(true, Ordering::Relaxed);
        // A connection wakes the acceptor, which then frees the port.
        if TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok()
            && let Some(acceptor) = self.acceptor.take()
        {
            let _ = acceptor.join();
        }
    }
}

fn accept(listener: &TcpListener, server: SocketAddr, shared: &Arc<Shared>) {
    for client in listener.incoming() {
        if shared.should_stop.load(Ordering::Relaxed) {
            return;
        }
        let Ok(client) = client else { continue };
        shared.is_used.store(true, Ordering::Relaxed);

        // If the server is not up yet, the client sees a closed connection and retries.
        let _ = Connection::open(client, server, Arc::clone(shared));
    }
}

/// The state that both directions of a connection share.
struct Connection {
    proxy: Arc<Shared>,
    greeting: OnceLock<Vec<u8>>,
}

impl Connection {
    fn open(client: TcpStream, server: SocketAddr, proxy: Arc<Shared>) -> io::Result<()> {
        let server = TcpStream::connect(server)?;
        let connection = Arc::new(Self { proxy, greeting: OnceLock::new() });

        for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
            to.set_nodelay(true)?;
            let connection = Arc::clone(&connection);
            thread::spawn(move || connection.forward(from, Output { socket: to, queue: None }));
        }
        Ok(())
    }

    fn forward(&self, mut from: TcpStream, mut to: Output) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];

        while let length @ 1.. = from.read(&mut buffer)? {
            let chunk = &buffer[..length];
            let greeting = self.greeting.get_or_init(|| chunk.to_vec());
            if !self.passes_fault(greeting) {
                return io::copy(&mut from, &mut io::sink()).map(drop);
            }

            let delay = Duration::from_micros(self.proxy.delay_micros.load(Ordering::Relaxed));
            to.send(chunk, delay)?;
        }
        Ok(())
    }

    /// Waits for as long as the fault holds a chunk back. Returns false if the chunk is lost.
    fn passes_fault(&self, greeting: &[u8]) -> bool {
        let mut current = self.proxy.fault.lock();

        while let Some((fault, connections)) = &*current
            && connections.includes(greeting)
        {
            match fault {
                LinkFault::Cut => return false,
                LinkFault::Blocked => self.proxy.fault_changed.wait(&mut current),
                LinkFault::Slow => {
                    drop(current);
                    thread::sleep(SLOW_CHUNK_PAUSE);
                    break;
                }
            }
        }
        true
    }
}

/// The sending side of one direction. Dropping it closes the socket, after the last chunk.
struct Output {
    socket: TcpStream,
    /// Exists from the first delayed chunk on. Until then, a stalled receiver stalls the sender.
    queue: Option<SyncSender<(Instant, Vec<u8>)>>,
}

impl Output {
    fn send(&mut self, chunk: &[u8], delay: Duration) -> io::Result<()> {
        if self.queue.is_none() && !delay.is_zero() {
            self.queue = Some(spawn_delayed_writer(self.socket.try_clone()?));
        }

        let Some(queue) = &self.queue else { return self.socket.write_all(chunk) };
        queue.send((Instant::now() + delay, chunk.to_vec())).map_err(io::Error::other)
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if self.queue.is_none() {
            let _ = self.socket.shutdown(Shutdown::Both);
        }
    }
}

/// Starts a thread that writes each queued chunk when it is due.
fn spawn_delayed_writer(mut socket: TcpStream) -> SyncSender<(Instant, Vec<u8>)> {
    let (queue, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);

    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if socket.write_all(&chunk).is_err() {
                break;
            }
        }
        let _ = socket.shutdown(Shutdown::Both);
    });
    queue
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(delay: Duration) -> (Proxy, TcpListener) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Proxy::start(0, listener.local_addr().unwrap().port(), delay).unwrap();
        (proxy, listener)
    }

    fn connect(proxy: &Proxy, listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, proxy.port)).unwrap();
        let (server, _) = listener.accept().unwrap();
        (client, server)
    }

    #[test]
    fn both_directions_are_delayed() {
        let delay = Duration::from_millis(20);
        let (proxy, listener) = start(delay);
        let (client, server) = connect(&proxy, &listener);

        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            let started = Instant::now();
            let mut received = [0; 4];
            from.write_all(b"ping").unwrap();
            to.read_exact(&mut received).unwrap();

            assert_eq!(&received, b"ping");
            assert!(started.elapsed() >= delay);
        }
    }

    #[test]
    fn a_cut_loses_only_the_data_of_the_selected_connections() {
        let (proxy, listener) = start(Duration::ZERO);
        proxy.impair(LinkFault::Cut, Connections::WithGreeting { offset: 5, bytes: "n1".into() });

        for (sent, expected) in [("from n1", ""), ("from n2", "from n2")] {
            let (mut client, server) = connect(&proxy, &listener);
            client.write_all(sent.as_bytes()).unwrap();
            drop(client);

            assert_eq!(io::read_to_string(server).unwrap(), expected);
        }
    }

    #[test]
    fn blocked_data_arrives_after_the_fault_is_healed() {
        let (proxy, listener) = start(Duration::ZERO);
        proxy.impair(LinkFault::Blocked, Connections::All);
        let (mut client, server) = connect(&proxy, &listener);
        client.write_all(b"ping").unwrap();
        drop(client);

        server.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        assert_eq!(server.peek(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);

        proxy.heal();
        server.set_read_timeout(None).unwrap();
        assert_eq!(io::read_to_string(server).unwrap(), "ping");
    }
}
