//! The read and write halves of a peer connection, for use by separate tasks.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use kvapi::stream::Stream;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

pub type ReadHalf = Either<OwnedReadHalf, tokio::io::ReadHalf<TlsStream<TcpStream>>>;

/// With TLS, written bytes are sent only after a flush.
pub type WriteHalf = Either<OwnedWriteHalf, tokio::io::WriteHalf<TlsStream<TcpStream>>>;

pub fn descriptor_of(stream: &Stream) -> RawFd {
    match stream {
        Stream::Plain(socket) => socket.as_raw_fd(),
        Stream::Encrypted(stream) => stream.get_ref().0.as_raw_fd(),
    }
}

pub fn split(stream: Stream) -> (ReadHalf, WriteHalf) {
    match stream {
        Stream::Plain(stream) => {
            let (read, write) = stream.into_split();
            (Either::Left(read), Either::Left(write))
        }
        Stream::Encrypted(stream) => {
            let (read, write) = tokio::io::split(*stream);
            (Either::Right(read), Either::Right(write))
        }
    }
}

/// Reunites the halves, and returns the underlying socket. Neither half may have unread or
/// unflushed bytes.
pub fn socket_of(read: ReadHalf, write: WriteHalf) -> TcpStream {
    match reunite(read, write) {
        Stream::Plain(socket) => socket,
        Stream::Encrypted(stream) => match *stream {
            TlsStream::Client(stream) => stream.into_inner().0,
            TlsStream::Server(stream) => stream.into_inner().0,
        },
    }
}

/// Reunites the halves, and makes the current runtime poll their socket.
pub fn move_to_current_runtime(read: ReadHalf, write: WriteHalf) -> io::Result<Stream> {
    let mut stream = reunite(read, write);
    let socket = match &mut stream {
        Stream::Plain(socket) => socket,
        Stream::Encrypted(stream) => stream.get_mut().0,
    };

    // A TLS session only lends its socket, so replace that with a duplicate.
    let duplicate = socket.as_fd().try_clone_to_owned()?;
    *socket = TcpStream::from_std(duplicate.into())?;
    Ok(stream)
}

fn reunite(read: ReadHalf, write: WriteHalf) -> Stream {
    match (read, write) {
        (Either::Left(read), Either::Left(write)) => {
            Stream::Plain(read.reunite(write).expect("both halves belong to the same connection"))
        }
        (Either::Right(read), Either::Right(write)) => {
            Stream::Encrypted(Box::new(read.unsplit(write)))
        }
        _ => unreachable!("both halves belong to the same connection"),
    }
}
