//! A minimal Redis client that sends each command once and reports its exact outcome.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kvapi::Security;
use kvapi::stream::Stream;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::history::{Call, Outcome};

/// Longer than a node can take to reply, even under faults.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection that speaks RESP2.
#[derive(Debug)]
pub struct Redis(BufReader<Stream>);

impl Redis {
    /// Connects to a node's Redis address.
    pub async fn connect(address: &str) -> anyhow::Result<Self> {
        Ok(Self(BufReader::new(Stream::Plain(TcpStream::connect(address).await?))))
    }

    /// Connects with TLS. The client has no token until it sends `AUTH`.
    pub async fn connect_tls(address: &str, security: &Security) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        Ok(Self(BufReader::new(security.connect(stream, address).await?)))
    }

    /// Sends a command without waiting for the reply.
    pub async fn send(&mut self, words: &[&[u8]]) -> anyhow::Result<()> {
        self.send_bytes(&encode(words)).await
    }

    /// Sends [encoded](encode) commands without waiting for the replies.
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.0.write_all(bytes).await?;
        Ok(self.0.flush().await?)
    }

    /// Shuts down the write half of the connection.
    pub async fn finish_sending(&mut self) -> anyhow::Result<()> {
        Ok(self.0.shutdown().await?)
    }

    /// Checks that the server closes the connection without sending more.
    pub async fn expect_end(&mut self) -> anyhow::Result<()> {
        let rest = timeout(REPLY_TIMEOUT, self.0.fill_buf())
            .await
            .context("the connection stays open")??;
        ensure!(rest.is_empty(), "unexpected reply: {}", rest.escape_ascii());
        Ok(())
    }

    /// Reads the next reply. Returns the content of a bulk string, or else the raw line, such as
    /// `$-1` for nil.
    pub async fn reply(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        timeout(REPLY_TIMEOUT, self.0.read_line(&mut line)).await.context("no reply")??;
        ensure!(line.ends_with("\r\n"), "the connection was closed after {line:?}");
        let line = line.trim_end().to_owned();
        let Some(length) = line.strip_prefix('$').and_then(|it| it.parse::<usize>().ok()) else {
            return Ok(line);
        };
        let mut value = vec![0; length + 2];
        timeout(REPLY_TIMEOUT, self.0.read_exact(&mut value))
            .await
            .context("incomplete reply")??;
        value.truncate(length);
        Ok(value.escape_ascii().to_string())
    }

    /// Sends a command, and returns its whole reply. An array is formatted as `[one, two]`.
    pub async fn call(&mut self, words: &[&str]) -> anyhow::Result<String> {
        self.send(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()).await?;
        self.whole_reply().await
    }

    /// Reads the next reply, including all items of an array.
    pub async fn whole_reply(&mut self) -> anyhow::Result<String> {
        let head = self.reply().await?;
        let Some(count) = head.strip_prefix('*').and_then(|it| it.parse::<usize>().ok()) else {
            return Ok(head);
        };
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(Box::pin(self.whole_reply()).await?);
        }
        Ok(format!("[{}]", items.join(", ")))
    }

    /// Runs lines such as `GET a -> 1` one by one. An expected reply that ends with `...` is a
    /// prefix.
    pub async fn expect(&mut self, lines: &str) -> anyhow::Result<()> {
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, expected) = line.split_once(" -> ").context("a line without ->")?;
            let reply = self.call(&command.split(' ').collect::<Vec<_>>()).await?;
            let matches =
                expected.strip_suffix("...").map_or(reply == expected, |it| reply.starts_with(it));
            ensure!(matches, "{command}: expected {expected}, got {reply}");
        }
        Ok(())
    }

    /// Sends inline commands in one write, and returns their whole replies. Arguments must not
    /// contain spaces.
    pub async fn pipeline(&mut self, lines: &[&str]) -> anyhow::Result<Vec<String>> {
        self.send_bytes(format!("{}\r\n", lines.join("\r\n")).as_bytes()).await?;
        let mut replies = Vec::new();
        for _ in lines {
            replies.push(self.whole_reply().await?);
        }
        Ok(replies)
    }

    /// Splits `line` at spaces, sends it as a command, and waits for the reply.
    pub async fn call_line(&mut self, line: &str) -> anyhow::Result<String> {
        self.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).await?;
        self.reply().await
    }
}

/// Encodes a command in RESP.
pub fn encode(words: &[&[u8]]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        request.extend(format!("${}\r\n", word.len()).bytes());
        request.extend([word, &b"\r\n"[..]].concat());
    }
    request
}

/// A client that reconnects when necessary.
#[derive(Debug)]
pub struct RedisCaller {
    address: String,
    connection: Option<Redis>,
}

impl RedisCaller {
    pub fn new(address: String) -> Self {
        Self { address, connection: None }
    }

    /// Sends a call.
    ///
    /// # Errors
    /// Fails on a reply that a Redis client would not understand. That is a bug, not an outcome.
    pub async fn call(
        &mut self,
        key: &str,
        call: Call,
        call_timeout: Duration,
    ) -> anyhow::Result<Outcome> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => match timeout(call_timeout, Redis::connect(&self.address)).await {
                Ok(Ok(connection)) => connection,
                Ok(Err(_)) | Err(_) => return Ok(Outcome::NotApplied),
            },
        };
        let Ok(Ok(reply)) =
            timeout(call_timeout, connection.call_line(&command_of(key, call)?)).await
        else {
            // Drop the connection, because a late reply would be mistaken for the reply to the next
            // command.
            return Ok(Outcome::Unknown);
        };
        self.connection = Some(connection);
        outcome_of(call, &reply).with_context(|| format!("{call:?} returned {reply}"))
    }
}

fn command_of(key: &str, call: Call) -> anyhow::Result<String> {
    Ok(match call {
        Call::Get => format!("GET {key}"),
        Call::Put(value) => format!("SET {key} {value}"),
        Call::PutFor { value, ttl_ms } => format!("SET {key} {value} PX {ttl_ms}"),
        Call::Create(value) => format!("SET {key} {value} NX"),
        Call::Delete => format!("DEL {key}"),
        Call::Swap { .. } | Call::DeleteIf(_) => bail!("Redis has no versions"),
    })
}

fn outcome_of(call: Call, reply: &str) -> anyhow::Result<Outcome> {
    Ok(match (call, reply) {
        (_, reply) if reply.starts_with("-ERR outcome unknown") => Outcome::Unknown,
        (_, reply) if reply.starts_with("-LOADING") => Outcome::NotApplied,
        (Call::Get, "$-1") => Outcome::Absent,
        (Call::Get, value) => Outcome::Holds(value.parse()?),
        (Call::Put(_) | Call::PutFor { .. } | Call::Create(_), "+OK") => Outcome::Stored,
        (Call::Create(_), "$-1") => Outcome::Exists,
        (Call::Delete, ":0" | ":1") => Outcome::Deleted,
        _ => bail!("invalid reply for this command"),
    })
}
