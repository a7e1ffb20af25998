//! Addresses that are taken when the program starts, and listened on once it can answer: until then whoever
//! connects is refused at once, and tries another node.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

/// Connections that may wait to be accepted.
const BACKLOG: u32 = 1024;

/// Takes an address; port 0 takes a free one.
///
/// # Errors
/// The system's, for instance if somebody listens there.
pub fn take(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A port on which connections have just ended is free.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Listens on an address that was taken.
///
/// # Errors
/// The system's, for instance if another process took the address as well and was faster.
pub fn listen(socket: TcpSocket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG)
}
