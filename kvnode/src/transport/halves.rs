//! The two ends of a connection between nodes, each for a task of its own.

use kvapi::stream::Stream;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

/// Where bytes come in.
pub type ReadHalf = Either<OwnedReadHalf, tokio::io::ReadHalf<TlsStream<TcpStream>>>;

/// Where bytes go out. What was written to an encrypted connection is on its way once it was flushed.
pub type WriteHalf = Either<OwnedWriteHalf, tokio::io::WriteHalf<TlsStream<TcpStream>>>;

/// Takes a connection apart.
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

/// The socket beneath a connection. Neither end may have anything left to read or to flush.
pub fn socket_of(read: ReadHalf, write: WriteHalf) -> TcpStream {
    match (read, write) {
        (Either::Left(read), Either::Left(write)) => {
            read.reunite(write).expect("both halves are of one connection")
        }
        (Either::Right(read), Either::Right(write)) => match read.unsplit(write) {
            TlsStream::Client(stream) => stream.into_inner().0,
            TlsStream::Server(stream) => stream.into_inner().0,
        },
        _ => unreachable!("both halves are of one connection"),
    }
}
