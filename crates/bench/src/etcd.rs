//! A minimal etcd client that talks to one member.
//!
//! It needs no gRPC library: a call is an HTTP/2 `POST` whose body is a protobuf message after a
//! five-byte prefix.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use loadgen::{Client, Completion, Kind, Operation, Plan, Watchdog};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Size of the gRPC message prefix: a compression flag and the message length.
const PREFIX_BYTES: usize = 5;
/// Tag of `RangeRequest.key` and `PutRequest.key`. A range request with only a key is a
/// linearizable read of that key.
const KEY: u8 = field(1);
/// Tag of `PutRequest.value`.
const VALUE: u8 = field(2);
/// Tag of `TxnRequest.success`. Without comparisons, these operations always run.
const SUCCESS: u8 = field(2);
/// Tags of `RequestOp.request_range` and `RequestOp.request_put`.
const REQUEST_RANGE: u8 = field(1);
const REQUEST_PUT: u8 = field(2);
/// Tag of `RequestOp.request_delete_range`.
const REQUEST_DELETE: u8 = field(3);
/// Tag of `RangeRequest.range_end` and `DeleteRangeRequest.range_end`.
const RANGE_END: u8 = field(2);

/// The etcd member that receives the requests.
#[derive(Debug)]
pub struct Target {
    address: String,
    range: Uri,
    put: Uri,
    txn: Uri,
    timeout: Duration,
    /// The connection of all clients, if they share one, as the tasks of etcd's own client do.
    shared: Option<OnceCell<Sender>>,
}

/// An etcd client.
pub struct EtcdClient {
    target: Arc<Target>,
    plan: Arc<Plan>,
    sender: Option<SendRequest<Full<Bytes>>>,
    watchdog: Watchdog,
    key: Vec<u8>,
}

impl Target {
    /// Creates a target for the member at `host:port`.
    pub fn new(
        address: &str,
        timeout: Duration,
        is_shared: bool,
    ) -> Result<Self, http::uri::InvalidUri> {
        let uri = |method| format!("http://{address}/etcdserverpb.KV/{method}").parse();
        let (range, put, txn) = (uri("Range")?, uri("Put")?, uri("Txn")?);
        Ok(Self {
            address: address.to_owned(),
            range,
            put,
            txn,
            timeout,
            shared: is_shared.then(OnceCell::new),
        })
    }
}

impl EtcdClient {
    /// Creates a client that connects lazily. Must be called within a Tokio runtime.
    pub fn new(target: Arc<Target>, plan: Arc<Plan>) -> Self {
        let watchdog = Watchdog::new(target.timeout);
        Self { target, plan, sender: None, watchdog, key: Vec::new() }
    }
}

impl Client for EtcdClient {
    async fn perform(&mut self, index: u64, operation: Operation) -> (Completion, u64) {
        self.plan.write_key(operation.key, &mut self.key);
        let (uri, body) = match (self.plan.transaction(index), operation.kind) {
            (Some(entries), kind) => (&self.target.txn, transaction(kind, entries)),
            (None, Kind::Get) => (&self.target.range, message(&[(KEY, &self.key)])),
            (None, Kind::Put) => {
                let value = self.plan.value(index);
                (&self.target.put, message(&[(KEY, &self.key), (VALUE, &value)]))
            }
        };
        let sender = self.sender.take();
        let call = call(sender, &self.target, uri.clone(), body);
        match self.watchdog.limit(Instant::now(), call).await {
            None => (Completion::Timeout, 0),
            Some(Err(completion)) => (completion, 0),
            Some(Ok((sender, response))) => {
                self.sender = Some(sender);
                (response.classify(operation.kind), 0)
            }
        }
    }
}

/// An operation. A get or a delete has a key and the end of its range, which is empty for one key.
pub enum Call<'a> {
    Get(&'a str, &'a str),
    /// The lease 0 means none.
    Put {
        key: &'a str,
        value: &'a str,
        lease: u64,
    },
    Delete(&'a str, &'a str),
}

impl Call<'_> {
    /// Returns the method, the tag in a transaction, and the request.
    fn encode(&self) -> (&'static str, u8, Bytes) {
        let range =
            |key: &str, end: &str| message(&[(KEY, key.as_bytes()), (RANGE_END, end.as_bytes())]);
        match *self {
            Self::Get(key, end) => ("etcdserverpb.KV/Range", REQUEST_RANGE, range(key, end)),
            Self::Delete(key, end) => {
                ("etcdserverpb.KV/DeleteRange", REQUEST_DELETE, range(key, end))
            }
            Self::Put { key, value, lease } => {
                let fields = [(KEY, key.as_bytes()), (VALUE, value.as_bytes())];
                ("etcdserverpb.KV/Put", REQUEST_PUT, message_with_numbers(&fields, &[(3, lease)]))
            }
        }
    }
}

/// Calls outside the load generator. It connects on first use.
pub struct Connection {
    target: Arc<Target>,
    sender: Option<Sender>,
}

impl Connection {
    pub fn new(target: Arc<Target>) -> Self {
        Self { target, sender: None }
    }

    /// Reads the first `keys` keys from `start`, with their values.
    pub async fn scan(&mut self, start: &[u8], keys: u64) -> anyhow::Result<()> {
        let request = message_with_numbers(&[(KEY, start), (RANGE_END, b"\0")], &[(3, keys)]);
        self.call("etcdserverpb.KV/Range", request).await
    }

    /// Executes one operation, or several as a transaction.
    pub async fn execute(&mut self, calls: &[Call<'_>]) -> anyhow::Result<()> {
        if let [call] = calls {
            let (method, _, request) = call.encode();
            return self.call(method, request).await;
        }

        let nest = |call: &Call| {
            let (_, tag, request) = call.encode();
            message(&[(tag, &request[PREFIX_BYTES..])])
        };
        let ops: Vec<_> = calls.iter().map(nest).collect();
        let fields: Vec<_> = ops.iter().map(|op| (SUCCESS, &op[PREFIX_BYTES..])).collect();
        self.call("etcdserverpb.KV/Txn", message(&fields)).await
    }

    /// Creates a lease of an hour.
    pub async fn grant_lease(&mut self, id: u64) -> anyhow::Result<()> {
        let request = message_with_numbers(&[], &[(1, 3600), (2, id)]);
        self.call("etcdserverpb.Lease/LeaseGrant", request).await
    }

    pub async fn lock(&mut self, name: &str, lease: u64) -> anyhow::Result<()> {
        let request = message_with_numbers(&[(KEY, name.as_bytes())], &[(2, lease)]);
        self.call("v3lockpb.Lock/Lock", request).await
    }

    pub async fn unlock(&mut self, name: &str, lease: u64) -> anyhow::Result<()> {
        let key = format!("{name}/{lease:x}");
        self.call("v3lockpb.Lock/Unlock", message(&[(KEY, key.as_bytes())])).await
    }

    async fn call(&mut self, method: &str, request: Bytes) -> anyhow::Result<()> {
        let uri = format!("http://{}/{method}", self.target.address).parse()?;
        let called = call(self.sender.take(), &self.target, uri, request);

        match tokio::time::timeout(self.target.timeout, called).await? {
            Ok((sender, response)) if response.is_ok => self.sender = Some(sender),
            _ => anyhow::bail!("{method} has failed"),
        }
        Ok(())
    }
}

/// The parts of a response that are needed to classify it.
#[derive(Debug, Default)]
struct Response {
    is_ok: bool,
    bytes: usize,
    /// Size of the gRPC prefix and the `ResponseHeader`. A get whose response is no longer than
    /// this is a miss.
    header_bytes: usize,
}

impl Response {
    fn classify(&self, kind: Kind) -> Completion {
        match (self.is_ok, kind) {
            (false, _) => Completion::Rejected,
            (true, Kind::Get) if self.bytes <= self.header_bytes => Completion::Miss,
            (true, _) => Completion::Done,
        }
    }

    fn read_status(&mut self, headers: &HeaderMap) {
        self.is_ok |= headers.get("grpc-status").is_some_and(|status| status == "0");
    }

    fn read_data(&mut self, data: &[u8]) {
        // The `ResponseHeader` is the first field and is shorter than 128 bytes, so its length is a
        // one-byte varint.
        if let (0, Some(length)) = (self.bytes, data.get(PREFIX_BYTES + 1)) {
            self.header_bytes = PREFIX_BYTES + 2 + usize::from(*length);
        }
        self.bytes += data.len();
    }
}

type Sender = SendRequest<Full<Bytes>>;

async fn call(
    sender: Option<Sender>,
    target: &Target,
    uri: Uri,
    body: Bytes,
) -> Result<(Sender, Response), Completion> {
    let open = || async { connect(&target.address).await.map_err(|_| Completion::Connect) };
    let mut sender = match (sender, &target.shared) {
        (Some(sender), _) => sender,
        (None, Some(shared)) => shared.get_or_try_init(open).await?.clone(),
        (None, None) => open().await?,
    };
    let mut request = Request::post(uri).body(Full::new(body)).map_err(|_| Completion::Rejected)?;
    let headers = request.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    let http_response = sender.send_request(request).await.map_err(|_| Completion::Broken)?;
    let mut response = Response::default();
    response.read_status(http_response.headers());
    let mut body = http_response.into_body();
    while let Some(frame) = body.frame().await {
        match frame.map_err(|_| Completion::Broken)?.into_data() {
            Ok(data) => response.read_data(&data),
            Err(frame) => response.read_status(frame.trailers_ref().ok_or(Completion::Broken)?),
        }
    }
    Ok((sender, response))
}

async fn connect(address: &str) -> Result<Sender, Box<dyn std::error::Error + Send + Sync>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (sender, driver) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(driver);
    Ok(sender)
}

/// Returns the tag of a length-delimited protobuf field.
const fn field(number: u8) -> u8 {
    (number << 3) | 2
}

/// Encodes a `TxnRequest` that reads all of the keys, or writes all of them.
fn transaction(kind: Kind, entries: impl Iterator<Item = (Vec<u8>, Bytes)>) -> Bytes {
    let nested = |fields: &[(u8, &[u8])]| message(fields).slice(PREFIX_BYTES..);
    let op = |(key, value): (Vec<u8>, Bytes)| match kind {
        Kind::Get => nested(&[(REQUEST_RANGE, &nested(&[(KEY, &key)]))]),
        Kind::Put => nested(&[(REQUEST_PUT, &nested(&[(KEY, &key), (VALUE, &value)]))]),
    };
    let ops: Vec<Bytes> = entries.map(op).collect();
    message(&ops.iter().map(|op| (SUCCESS, &op[..])).collect::<Vec<_>>())
}

/// Encodes length-delimited fields as a protobuf message with the gRPC prefix.
fn message(fields: &[(u8, &[u8])]) -> Bytes {
    message_with_numbers(fields, &[])
}

/// Like [`message`], followed by integers with their field numbers.
fn message_with_numbers(fields: &[(u8, &[u8])], numbers: &[(u8, u64)]) -> Bytes {
    let length: usize = fields.iter().map(|(_, bytes)| bytes.len() + 11).sum();
    let mut message = BytesMut::with_capacity(PREFIX_BYTES + length);
    message.put_bytes(0, PREFIX_BYTES);
    for (tag, bytes) in fields {
        message.put_u8(*tag);
        put_varint(&mut message, bytes.len() as u64);
        message.put_slice(bytes);
    }
    for (field, number) in numbers {
        message.put_u8(field << 3);
        put_varint(&mut message, *number);
    }
    let length = (message.len() - PREFIX_BYTES) as u32;
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    message.freeze()
}

fn put_varint(message: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        message.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    message.put_u8(number as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_encoded_as_protobuf_with_a_grpc_prefix() {
        assert_eq!(message(&[(KEY, b"k1")]).as_ref(), b"\0\0\0\0\x04\x0a\x02k1");
        let put = message(&[(KEY, b"k"), (VALUE, &[7; 300])]);
        assert_eq!(put[..11], *b"\0\0\0\x01\x32\x0a\x01k\x12\xac\x02");
        assert_eq!(put.len(), PREFIX_BYTES + 0x132);
    }

    #[test]
    fn a_transaction_nests_a_request_for_each_key() {
        let entries = || [b"a", b"b"].map(|key| (key.to_vec(), Bytes::from("v"))).into_iter();
        assert_eq!(
            transaction(Kind::Put, entries()).as_ref(),
            b"\0\0\0\0\x14\x12\x08\x12\x06\x0a\x01a\x12\x01v\x12\x08\x12\x06\x0a\x01b\x12\x01v"
        );
        assert_eq!(
            transaction(Kind::Get, entries()).as_ref(),
            b"\0\0\0\0\x0e\x12\x05\x0a\x03\x0a\x01a\x12\x05\x0a\x03\x0a\x01b"
        );
    }

    #[test]
    fn a_response_without_a_value_is_a_miss() {
        let mut response = Response { is_ok: true, ..Response::default() };
        response.read_data(b"\0\0\0\0\x04\x0a\x02xx");
        assert_eq!(response.classify(Kind::Get), Completion::Miss);
        assert_eq!(response.classify(Kind::Put), Completion::Done);
        response.read_data(b"\x12\x01v");
        assert_eq!(response.classify(Kind::Get), Completion::Done);
        response.is_ok = false;
        assert_eq!(response.classify(Kind::Get), Completion::Rejected);
    }
}
