//! Reads the strings and hashes in one database of a running Redis. It sends only read commands.

use std::time::Duration;

use bytes::Bytes;
use kvapi::moment::now_ms;
use kvapi::{Ttl, VALUE_BYTES_MAX_CAP};
use kvinput::quoted;

use kvredis::{Database, hash};
use redis::{
    Client, Connection, ErrorKind, InfoDict, IntoConnectionInfo, RedisError, Value, cmd, pipe,
};

use super::sink::{Entry, Sink};
use crate::exit::{Exit, Failure};

const TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_KEYS: usize = 1000;
/// Bytes of values that are requested at once.
const REQUEST_BYTES: usize = 16 << 20;
/// Redis reports only the number of fields in a hash. Each counts as this many bytes.
const FIELD_BYTES: usize = 4 << 10;
/// So many keys that exceed a limit are named.
const NAMED_MAX: u64 = 10;
/// A page is read again if one of its keys changes its type meanwhile.
const ATTEMPTS: usize = 3;

/// Whether an argument names a Redis.
pub fn is_url(text: &str) -> bool {
    ["redis://", "rediss://", "redis+unix://"].iter().any(|scheme| text.starts_with(scheme))
}

/// Reads the database that the URL names. No message repeats the URL, which may contain a password.
pub fn read(url: &str, sink: &mut Sink) -> Result<(), Failure> {
    let invalid = |error| Failure::usage(format!("invalid Redis URL: {error}"));
    if !url.starts_with("redis+") && url.contains(['?', '&']) && url.contains("db=") {
        return Err(Failure::usage(
            "invalid Redis URL: put the database in the path, as in redis://host/3",
        ));
    }
    let mut info = url.into_connection_info().map_err(invalid)?;
    let settings = info.redis_settings().clone();
    let database = Database::new(settings.db())
        .ok_or_else(|| Failure::usage("invalid Redis URL: ringkv has the databases 0 to 15"))?;
    if let (None, Ok(password)) = (settings.password(), std::env::var("REDISCLI_AUTH")) {
        info = info.set_redis_settings(settings.set_password(password));
    }
    let address = info.addr().to_string();
    let failed = |error| failure(&address, &error);
    let connect = || {
        let connection = Client::open(info)?.get_connection_with_timeout(TIMEOUT)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT)).map(|()| connection)
    };
    let mut redis = connect().map_err(failed)?;
    sink.progress.1 = cmd("DBSIZE").query(&mut redis).map_err(failed)?;
    // Hosted services may forbid `INFO`.
    if let Ok(info) = cmd("INFO").query(&mut redis) {
        sink.tally.notes.extend(left_elsewhere(&info, database));
    }
    // Redis 7 has it, and it keeps expiry times exact.
    let has_times = cmd("PEXPIRETIME").arg("").query::<i64>(&mut redis).is_ok();
    let mut source = Source { redis, database, has_times };
    let mut cursor = 0_u64;
    loop {
        let scan = cmd("SCAN").arg(cursor).arg("COUNT").arg(PAGE_KEYS).query(&mut source.redis);
        let (next, keys): (u64, Vec<Vec<u8>>) = scan.map_err(failed)?;
        sink.progress.0 += keys.len() as u64;
        source.copy(keys, sink, &failed)?;
        if next == 0 {
            return Ok(());
        }
        cursor = next;
    }
}

fn failure(address: &str, error: &RedisError) -> Failure {
    let message = format!("cannot read from Redis at {address}: {error}");
    let is_denied = matches!(error.code(), Some("NOAUTH" | "NOPERM" | "WRONGPASS"));
    if is_denied || error.kind() == ErrorKind::AuthenticationFailed {
        return Failure::new(Exit::Auth, message)
            .with_hint("put the user and password in the URL, or set REDISCLI_AUTH");
    }
    let exit = if error.is_io_error() { Exit::Unreachable } else { Exit::CheckFailed };
    Failure::new(exit, message).with_hint("check the address, and use rediss:// if Redis uses TLS")
}

/// Warnings about keys that this connection does not see.
fn left_elsewhere(info: &InfoDict, own: Database) -> Vec<String> {
    let is_other = |name: &&String| {
        let number = name.strip_prefix("db").and_then(|number| number.parse::<u64>().ok());
        number.is_some_and(|number| number != u64::from(own.number()))
    };
    let describe = |name: &String| {
        format!("database {0} also has keys: to import them, end the URL with /{0}", &name[2..])
    };
    let is_cluster = info.get::<u8>("cluster_enabled") == Some(1);
    let cluster = "this is one node of a Redis Cluster: import from each primary".to_owned();
    info.keys().filter(is_other).map(describe).chain(is_cluster.then_some(cluster)).collect()
}

struct Source {
    redis: Connection,
    database: Database,
    has_times: bool,
}

/// A string or a hash.
struct Found {
    key: Vec<u8>,
    is_hash: bool,
}

impl Source {
    fn copy(
        &mut self,
        mut keys: Vec<Vec<u8>>,
        sink: &mut Sink,
        failed: &impl Fn(RedisError) -> Failure,
    ) -> Result<(), Failure> {
        for _ in 0..ATTEMPTS {
            let found = self.classify(std::mem::take(&mut keys), sink).map_err(failed)?;
            let length =
                |it: &Found| cmd(if it.is_hash { "HLEN" } else { "STRLEN" }).arg(&it.key).clone();
            let lengths = self.ask(found.iter().map(length)).map_err(failed)?;
            let (mut request, mut bytes) = (Vec::new(), 0);
            for (found, length) in found.into_iter().zip(lengths) {
                let length = if let Value::Int(length) = length { length as usize } else { 0 };
                if length > VALUE_BYTES_MAX_CAP {
                    note_unfit(
                        &found.key,
                        &format!("the value exceeds {VALUE_BYTES_MAX_CAP} bytes"),
                        sink,
                    );
                    continue;
                }
                bytes += length * if found.is_hash { FIELD_BYTES } else { 1 };
                request.push(found);
                if bytes >= REQUEST_BYTES {
                    keys.extend(self.fetch(std::mem::take(&mut request), sink, failed)?);
                    bytes = 0;
                }
            }
            keys.extend(self.fetch(request, sink, failed)?);
        }
        keys.iter().for_each(|key| note_unfit(key, "its type keeps changing", sink));
        Ok(())
    }

    /// Returns the strings and hashes, and counts the rest.
    fn classify(&mut self, keys: Vec<Vec<u8>>, sink: &mut Sink) -> Result<Vec<Found>, RedisError> {
        let types = self.ask(keys.iter().map(|key| cmd("TYPE").arg(key).clone()))?;
        let mut found = Vec::new();
        for (key, name) in keys.into_iter().zip(types) {
            match redis::from_redis_value::<String>(name)?.as_str() {
                name @ ("string" | "hash") => found.push(Found { key, is_hash: name == "hash" }),
                "none" => sink.tally.expired += 1,
                name => {
                    *sink.tally.other_types.entry(name.escape_debug().to_string()).or_default() += 1
                }
            }
        }
        Ok(found)
    }

    /// Copies keys, and returns those that have changed their type.
    fn fetch(
        &mut self,
        found: Vec<Found>,
        sink: &mut Sink,
        failed: &impl Fn(RedisError) -> Failure,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let expiry = if self.has_times { "PEXPIRETIME" } else { "PTTL" };
        let commands = found.iter().flat_map(|it| {
            [if it.is_hash { "HGETALL" } else { "GET" }, expiry]
                .map(|name| cmd(name).arg(&it.key).clone())
        });
        let since_ms = if self.has_times { 0 } else { now_ms() };
        let mut replies = self.ask(commands).map_err(failed)?.into_iter();
        let mut changed = Vec::new();
        for Found { key, is_hash } in found {
            let (Some(value), Some(expiry)) = (replies.next(), replies.next()) else { break };
            if matches!(value, Value::ServerError(_)) {
                changed.push(key);
                continue;
            }
            let expiry: i64 = redis::from_redis_value(expiry).map_err(|it| failed(it.into()))?;
            let value = value_of(value, is_hash).map_err(failed)?;
            // -2 is the expiry of a key that has gone.
            let Some(value) = value.filter(|_| expiry != -2) else {
                sink.tally.expired += 1;
                continue;
            };
            let entry = Entry {
                key: self.database.stored(&Bytes::from(key)).to_vec(),
                value,
                content_type: is_hash.then(|| hash::CONTENT_TYPE.to_owned()),
                ttl: u64::try_from(expiry)
                    .ok()
                    .map(|it| Ttl::Until((since_ms + it).min(kvapi::ttl::UNTIL_MAX))),
            };
            match entry.check() {
                Ok(()) => sink.put(entry, 0)?,
                Err(reason) => note_unfit(&entry.key, &reason, sink),
            }
        }
        Ok(changed)
    }

    /// Sends a pipeline. `WRONGTYPE` is returned as a reply, and any other error fails the pipeline.
    fn ask(
        &mut self,
        commands: impl Iterator<Item = redis::Cmd>,
    ) -> Result<Vec<Value>, RedisError> {
        let mut pipeline = pipe();
        for command in commands {
            pipeline.add_command(command);
        }
        if pipeline.is_empty() {
            return Ok(Vec::new());
        }
        let packed = pipeline.get_packed_pipeline();
        let replies = redis::ConnectionLike::req_packed_commands(
            &mut self.redis,
            &packed,
            0,
            pipeline.len(),
        )?;
        let check = |reply| match reply {
            Value::ServerError(error) if error.code() != "WRONGTYPE" => Err(error.into()),
            reply => Ok(reply),
        };
        replies.into_iter().map(check).collect()
    }
}

fn value_of(reply: Value, is_hash: bool) -> Result<Option<Vec<u8>>, RedisError> {
    if !is_hash {
        return Ok(redis::from_redis_value(reply)?);
    }
    let fields: Vec<(Vec<u8>, Vec<u8>)> = redis::from_redis_value(reply)?;
    Ok(hash::encode(fields.into_iter().map(|(name, value)| (name.into(), value.into())))
        .map(Vec::from))
}

fn note_unfit(key: &[u8], reason: &str, sink: &mut Sink) {
    sink.tally.unfit += 1;
    if sink.tally.unfit <= NAMED_MAX {
        sink.tally.notes.insert(format!("skipped the key {}: {reason}", quoted(key)));
    }
}
