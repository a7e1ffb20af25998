//! Sockets that are bound at startup, but listen only once the node can respond. Until then,
//! clients get "connection refused" immediately, and try another node.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::os::fd::{BorrowedFd, RawFd};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Connections that may wait to be accepted.
const BACKLOG: u32 = 4096;

/// Binds a socket without listening. Port 0 picks a free port. `[::]` means all addresses of both IP
/// versions, also on a machine without IPv6.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let is_dual_stack = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() } {
        Err(error) if is_dual_stack && error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };

    if is_dual_stack {
        SockRef::from(&socket).set_only_v6(false)?;
    }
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

/// Returns an address as IPv4 if a dual-stack socket has mapped it to IPv6.
#[must_use]
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Shuts down all network sockets before an exit. They stay open for as long as a thread hangs in the kernel, and
/// clients would wait for them.
pub fn disconnect_all() {
    let open = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    open.filter_map(|it| it.file_name().to_str()?.parse().ok())
        .filter(|it| *it > 2)
        .for_each(disconnect);
}

#[expect(unsafe_code, reason = "the sockets belong to many tasks")]
fn disconnect(descriptor: RawFd) {
    // SAFETY: if the descriptor has been closed, the calls fail, or shut down another socket of the exiting process.
    let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
    let socket = SockRef::from(&descriptor);
    if socket.local_addr().is_ok_and(|it| it.as_socket().is_some()) {
        let _ = socket.shutdown(Shutdown::Both);
    }
}

/// Returns whether the client of an unread connection has waited for a while, and then closed it. A client that closes
/// its side right after its request may still want the response.
#[cfg(target_os = "linux")]
pub fn is_abandoned(stream: &TcpStream) -> bool {
    use std::os::fd::AsRawFd;

    const ESTABLISHED: u8 = 1;
    const WAIT_MIN_MS: u32 = 30;

    let info = tcp_info(stream.as_raw_fd());
    info.tcpi_state != ESTABLISHED
        && info.tcpi_last_data_recv.saturating_sub(info.tcpi_last_ack_recv) >= WAIT_MIN_MS
}

/// Returns the kernel's statistics of a connection. What the kernel does not report is zero.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe wrapper exists for TCP_INFO")]
pub(crate) fn tcp_info(socket: RawFd) -> libc::tcp_info {
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: all zeros are a valid `tcp_info`, and the kernel writes at most `length` bytes.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        );
        info
    }
}

/// Only Linux reports these times.
#[cfg(not(target_os = "linux"))]
pub fn is_abandoned(_: &TcpStream) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn the_unspecified_ipv6_address_accepts_ipv4_clients_under_their_own_address() {
        let listener = listen(bind("[::]:0".parse().unwrap()).unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();

        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let (_, address) = listener.accept().await.unwrap();

        assert_eq!(canonical(address), client.local_addr().unwrap());
    }

    #[test]
    fn a_disconnected_listener_refuses_connections_while_it_is_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        disconnect(std::os::fd::AsRawFd::as_raw_fd(&listener));
        assert_eq!(
            std::net::TcpStream::connect(address).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }

    #[tokio::test]
    async fn only_a_client_that_has_waited_and_left_has_abandoned_its_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for is_half_close in [false, true] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut accepted, _) = listener.accept().await.unwrap();
            // Sends the request and the end of the stream in one segment.
            let flags = if is_half_close { libc::MSG_MORE } else { 0 };
            SockRef::from(&client).send_with_flags(b"request", flags).unwrap();
            if !is_half_close {
                tokio::time::sleep(Duration::from_millis(100)).await;
                assert!(!is_abandoned(&accepted));
            }
            client.shutdown().await.unwrap();
            accepted.read_to_end(&mut Vec::new()).await.unwrap();
            assert_eq!(is_abandoned(&accepted), !is_half_close);
        }
    }
}
