//! A loopback TCP proxy that adds latency in both directions, and needs no privileges.
//!
//! It uses threads, because Tokio's timers would add up to another millisecond.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// Limits on the data in flight in one direction. They are far above what the loads send during
/// one delay.
const CHUNK_BYTES_MAX: usize = 64 << 10;
const CHUNKS_MAX: usize = 1024;

/// Accepts connections until it is dropped. A connection lasts until either end closes it.
pub struct Proxy {
    port: u16,
    flags: Arc<Flags>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Flags {
    is_used: AtomicBool,
    should_stop: AtomicBool,
    delay_micros: AtomicU64,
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
        let (port, flags) = (listener.local_addr()?.port(), Arc::<Flags>::default());
        let shared = Arc::clone(&flags);
        let acceptor = thread::spawn(move || {
            let clients =
                listener.incoming().take_while(|_| !shared.should_stop.load(Ordering::Relaxed));
            for client in clients.flatten() {
                shared.is_used.store(true, Ordering::Relaxed);
                // If the server is not up yet, the client sees a closed connection and retries.
                let _ = TcpStream::connect(address).and_then(|server| {
                    forward(client.try_clone()?, server.try_clone()?, Arc::clone(&shared))?;
                    forward(server, client, Arc::clone(&shared))
                });
            }
        });
        let proxy = Self { port, flags, acceptor: Some(acceptor) };
        proxy.set_delay(delay);
        Ok(proxy)
    }

    /// Changes the delay, also on open connections.
    pub fn set_delay(&self, delay: Duration) {
        self.flags.delay_micros.store(delay.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns whether any client has connected.
    pub fn is_used(&self) -> bool {
        self.flags.is_used.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.flags.should_stop.store(true, Ordering::Relaxed);
        // A connection wakes the acceptor, which then frees the port.
        if TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok()
            && let Some(acceptor) = self.acceptor.take()
        {
            let _ = acceptor.join();
        }
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, flags: Arc<Flags>) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let delay = Duration::from_micros(flags.delay_micros.load(Ordering::Relaxed));
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = chunks.iter().try_for_each(|(due, chunk)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_are_delayed() {
        let delay = Duration::from_millis(20);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Proxy::start(0, listener.local_addr().unwrap().port(), delay).unwrap();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, proxy.port)).unwrap();
        let (server, _) = listener.accept().unwrap();
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            let (started, mut received) = (Instant::now(), [0; 4]);
            from.write_all(b"ping").unwrap();
            to.read_exact(&mut received).unwrap();
            assert_eq!(&received, b"ping");
            assert!(started.elapsed() >= delay);
        }
    }
}
