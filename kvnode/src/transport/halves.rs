//! The read and write halves of a peer connection, for use by separate tasks.

use kvapi::stream::Stream;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

pub type ReadHalf = Either<OwnedReadHalf, tokio::io::ReadHalf<TlsStream<TcpStream>>>;

/// With TLS, written bytes are sent only after a flush.
pub type WriteHalf = Either<OwnedWriteHalf, tokio::io::WriteHalf<TlsStream<TcpStream>>>;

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
    match (read, write) {
        (Either::Left(read), Either::Left(write)) => {
            read.reunite(write).expect("both halves belong to the same connection")
        }
        (Either::Right(read), Either::Right(write)) => match read.unsplit(write) {
            TlsStream::Client(stream) => stream.into_inner().0,
            TlsStream::Server(stream) => stream.into_inner().0,
        },
        _ => unreachable!("both halves belong to the same connection"),
    }
}
