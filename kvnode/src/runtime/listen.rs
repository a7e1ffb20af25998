//! Sockets that are bound at startup, but listen only once the node can respond. Until then,
//! clients get "connection refused" immediately, and try another node.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

/// Connections that may wait to be accepted.
const BACKLOG: u32 = 1024;

/// Binds a socket without listening. Port 0 picks a free port.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Allow a port that still has connections in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Listens on a bound socket.
///
/// # Errors
/// Fails if another process has bound the same address and listened first.
pub fn listen(socket: TcpSocket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG)
}
