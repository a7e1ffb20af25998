//! Copies the keys of a Redis without making it evict any.
//!
//! Redis counts the replies that it has not sent yet toward `maxmemory`. So each pipeline is sized
//! by the memory that Redis can spare, and a value that does not fit is read in pieces. Redis 7
//! also allocates 25 KB of statistics for each command that it runs for the first time, so the
//! import uses as few different commands as it can.

use std::collections::HashSet;

use bytes::Bytes;
use kvapi::{Ttl, VALUE_BYTES_MAX_CAP};
use kvinput::quoted;
use kvredis::{Database, hash};
use redis::{Cmd, Connection, ConnectionLike, RedisError, Value, cmd, from_redis_value, pipe};

use super::server::spare_memory;
use crate::commands::import::sink::{Entry, Sink};
use crate::exit::Failure;

/// Bounds on the reply bytes of one pipeline. The minimum fits in the buffer that every connection
/// already has.
const REPLY_BYTES_MIN: usize = 8 << 10;
const REPLY_BYTES_MAX: usize = 4 << 20;
/// Reply bytes of one pipeline if Redis does not report its memory.
const REPLY_BYTES_DEFAULT: usize = 16 << 10;
/// Estimated bytes that a key adds to a pipeline and its replies, excluding its value.
const KEY_BYTES: usize = 64;
const PAGE_KEYS_MAX: usize = 1000;
/// The first page is small, because key lengths are still unknown.
const FIRST_PAGE_KEYS: usize = 8;
/// Overhead per hash field beyond its name and value: the maximum in Redis, and the minimum in
/// ringkv.
const FIELD_OVERHEAD_MAX: usize = 128;
const FIELD_OVERHEAD_MIN: usize = 6;
/// Number of fields that `MEMORY USAGE` samples. A hash with more fields is never read in one
/// piece.
const SAMPLES: usize = 100_000;
/// A string may grow by this much between measuring and reading it, as a busy counter or document
/// does.
const GROWTH_BYTES: usize = 64 << 10;
/// Maximum number of skipped keys that are named in warnings.
const NAMED_MAX: u64 = 10;
/// Maximum reads of a key that changes while it is read.
const ATTEMPTS: usize = 3;

/// The name and the value of a hash field.
type Field = (Vec<u8>, Vec<u8>);

/// The reason that copying stopped.
pub enum Stop {
    Redis(RedisError),
    Other(Failure),
}

impl<E: Into<RedisError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Redis(error.into())
    }
}

/// One database of a Redis.
pub struct Source {
    redis: Connection,
    database: Database,
    commands: Commands,
    reply_bytes: usize,
}

/// Which optional commands are available. Each is probed with the first key that needs it, because
/// the user's ACL may not allow any other key.
#[derive(Default)]
struct Commands {
    /// `PEXPIRETIME` exists since Redis 7, and keeps expiry times exact.
    has_expire_time: Option<bool>,
    has_memory_usage: Option<bool>,
}

/// A string or hash key found by the scan.
struct ScannedKey {
    key: Vec<u8>,
    is_hash: bool,
    /// Bytes of a string, or fields of a hash.
    length: usize,
    /// Size of the reply that returns the value, if known.
    bytes: Option<usize>,
}

/// The result of reading a value.
#[derive(PartialEq, Eq)]
enum Read {
    Value(Vec<u8>),
    Missing,
    TooLarge,
    /// The key's type or contents changed while it was read.
    Changed,
}

impl Source {
    pub fn new(redis: Connection, database: Database) -> Self {
        Self { redis, database, commands: Commands::default(), reply_bytes: REPLY_BYTES_DEFAULT }
    }

    pub fn connection(&mut self) -> &mut Connection {
        &mut self.redis
    }

    pub fn copy_all(&mut self, pattern: Option<&str>, sink: &mut Sink) -> Result<(), Stop> {
        self.scan(pattern, |source, keys| {
            sink.progress.position += keys.len() as u64;
            source.copy(keys, sink)
        })
    }

    /// Counts the keys that are neither strings nor hashes, without reading any value.
    pub fn count_other_types(
        &mut self,
        pattern: Option<&str>,
        sink: &mut Sink,
    ) -> Result<(), Stop> {
        self.scan(pattern, |source, keys| source.classify(keys, sink).map(drop))
    }

    fn scan(
        &mut self,
        pattern: Option<&str>,
        mut on_page: impl FnMut(&mut Self, Vec<Vec<u8>>) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let mut cursor = 0_u64;
        let mut reports_memory = true;
        let mut longest_key = None;
        loop {
            let spare = reports_memory.then(|| spare_memory(&mut self.redis)).flatten();
            reports_memory = spare.is_some();
            // Buffers are rounded up, and other clients need memory too.
            self.reply_bytes = spare.map_or(REPLY_BYTES_DEFAULT, |bytes| {
                (bytes / 8).clamp(REPLY_BYTES_MIN, REPLY_BYTES_MAX)
            });

            let mut scan = cmd("SCAN");
            let fit =
                |length: usize| (self.reply_bytes / (KEY_BYTES + length)).clamp(1, PAGE_KEYS_MAX);
            let unknown = if pattern.is_some() { fit(KEY_BYTES) } else { FIRST_PAGE_KEYS };
            scan.arg(cursor).arg("COUNT").arg(longest_key.map_or(unknown, fit));
            if let Some(pattern) = pattern {
                scan.arg("MATCH").arg(pattern);
            }

            let (next, keys): (u64, Vec<Vec<u8>>) = scan.query(&mut self.redis)?;
            let longest_in_page = keys.iter().map(Vec::len).max();
            longest_key =
                longest_key.max(longest_in_page.map(|length| length.min(kvapi::KEY_BYTES_MAX)));

            on_page(self, keys)?;

            if next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    fn copy(&mut self, mut keys: Vec<Vec<u8>>, sink: &mut Sink) -> Result<(), Stop> {
        for _ in 0..ATTEMPTS {
            let found = self.classify(std::mem::take(&mut keys), sink)?;
            let mut request = Vec::new();
            let mut request_bytes = 0;
            for found in self.measure(found)? {
                let bytes = found.bytes.map_or(usize::MAX, |bytes| {
                    bytes.saturating_add(KEY_BYTES + 2 * found.key.len())
                });
                if found.is_too_large() {
                    self.store(found, Read::TooLarge, None, sink)?;
                } else if bytes > self.reply_bytes {
                    keys.extend(self.copy_in_pieces(found, sink)?);
                } else {
                    if request_bytes + bytes > self.reply_bytes {
                        keys.extend(self.copy_pipelined(std::mem::take(&mut request), sink)?);
                        request_bytes = 0;
                    }
                    request_bytes += bytes;
                    request.push(found);
                }
            }
            keys.extend(self.copy_pipelined(request, sink)?);
        }
        keys.iter().for_each(|key| record_over_limits(key, "it keeps changing", sink));
        Ok(())
    }

    /// Returns the strings and hashes, and counts the rest.
    fn classify(&mut self, keys: Vec<Vec<u8>>, sink: &mut Sink) -> Result<Vec<ScannedKey>, Stop> {
        let types = self.query(keys.iter().map(|key| command("TYPE", key)))?;
        let mut found = Vec::new();
        for (key, name) in keys.into_iter().zip(types) {
            match from_redis_value::<String>(name)?.as_str() {
                name @ ("string" | "hash") => {
                    found.push(ScannedKey { key, is_hash: name == "hash", length: 0, bytes: None })
                }
                "none" => record_missing(sink),
                name => {
                    *sink.tally.other_types.entry(name.escape_debug().to_string()).or_default() += 1
                }
            }
        }
        if let Some(first) = found.first() {
            let probe = || command("PEXPIRETIME", &first.key).exec(&mut self.redis).is_ok();
            self.commands.has_expire_time.get_or_insert_with(probe);
        }
        if let Some(hash) = found.iter().find(|it| it.is_hash) {
            let probe = || memory_usage(&hash.key).exec(&mut self.redis).is_ok();
            self.commands.has_memory_usage.get_or_insert_with(probe);
        }
        Ok(found)
    }

    fn measure(&mut self, mut found: Vec<ScannedKey>) -> Result<Vec<ScannedKey>, Stop> {
        let number =
            |reply: Value| if let Value::Int(number) = reply { number as usize } else { 0 };
        let lengths = self.query(
            found.iter().map(|it| command(if it.is_hash { "HLEN" } else { "STRLEN" }, &it.key)),
        )?;
        for (found, length) in found.iter_mut().zip(lengths) {
            found.length = number(length);
            found.bytes = (!found.is_hash).then_some(found.length);
        }
        if self.commands.has_memory_usage == Some(true) {
            let usages =
                self.query(found.iter().filter(|it| it.is_hash).map(|it| memory_usage(&it.key)))?;
            for (found, usage) in found.iter_mut().filter(|it| it.is_hash).zip(usages) {
                // Add the protocol framing of each name and value.
                found.bytes = Some(number(usage).saturating_add(16 * found.length));
            }
        }
        Ok(found)
    }

    /// Copies keys with one pipeline, and returns the keys that changed while they were read.
    fn copy_pipelined(
        &mut self,
        found: Vec<ScannedKey>,
        sink: &mut Sink,
    ) -> Result<Vec<Vec<u8>>, Stop> {
        let (expiry, since_ms) = self.expiry_command(sink)?;
        let commands = found.iter().flat_map(|scanned| {
            let read = match scanned.is_hash {
                true => command("HGETALL", &scanned.key),
                false => command("GETRANGE", &scanned.key)
                    .arg(0)
                    .arg(scanned.length + GROWTH_BYTES)
                    .clone(),
            };
            [read, command(expiry, &scanned.key)]
        });

        let mut replies = self.query(commands)?.into_iter();
        let mut changed = Vec::new();
        for found in found {
            let (Some(value), Some(expiry)) = (replies.next(), replies.next()) else { break };
            let read = match value {
                Value::ServerError(_) => Read::Changed,
                fields if found.is_hash => hash_of(from_redis_value(fields)?),
                // A value that fills the range may be truncated, and an empty value may mean that
                // the key was deleted.
                value => match from_redis_value::<Vec<u8>>(value)? {
                    value
                        if value.len() > found.length + GROWTH_BYTES
                            || (value.is_empty() && found.length > 0) =>
                    {
                        Read::Changed
                    }
                    value => Read::Value(value),
                },
            };

            let expiry = Some((since_ms, from_redis_value(expiry)?));
            changed.extend(self.store(found, read, expiry, sink)?);
        }
        Ok(changed)
    }

    /// Copies a large value in pieces, and returns the key if it changed. The pieces are read twice
    /// to detect a value torn by a concurrent write.
    fn copy_in_pieces(
        &mut self,
        found: ScannedKey,
        sink: &mut Sink,
    ) -> Result<Option<Vec<u8>>, Stop> {
        let (mut read, is_whole) = self.read_pieces(&found)?;
        if !is_whole && matches!(read, Read::Value(_)) && self.read_pieces(&found)?.0 != read {
            read = Read::Changed;
        }
        let (expiry, since_ms) = self.expiry_command(sink)?;
        let expiry = command(expiry, &found.key).query(&mut self.redis)?;
        self.store(found, read, Some((since_ms, expiry)), sink)
    }

    /// Reads a value in pieces, and also returns whether one piece was enough.
    fn read_pieces(&mut self, found: &ScannedKey) -> Result<(Read, bool), Stop> {
        let read = if found.is_hash { self.scan_hash(found) } else { self.read_string(&found.key) };
        match read {
            Err(error) if error.code() == Some("WRONGTYPE") => Ok((Read::Changed, true)),
            read => Ok(read?),
        }
    }

    fn read_string(&mut self, key: &[u8]) -> Result<(Read, bool), RedisError> {
        let mut value = Vec::new();
        while value.len() <= VALUE_BYTES_MAX_CAP {
            let range = [value.len(), value.len() + self.reply_bytes - 1];
            let piece: Vec<u8> = command("GETRANGE", key).arg(&range).query(&mut self.redis)?;
            value.extend_from_slice(&piece);
            if piece.len() < self.reply_bytes {
                let is_whole = value.len() == piece.len();
                // Redis returns an empty string for a missing key.
                return Ok((
                    if value.is_empty() { Read::Changed } else { Read::Value(value) },
                    is_whole,
                ));
            }
        }
        Ok((Read::TooLarge, false))
    }

    fn scan_hash(&mut self, found: &ScannedKey) -> Result<(Read, bool), RedisError> {
        let mut fields = Vec::new();
        let mut names = HashSet::new();
        let mut bytes = 0;
        let mut cursor = 0_u64;
        let mut count = 1;
        let mut largest = 1;
        loop {
            let scan = command("HSCAN", &found.key)
                .arg(cursor)
                .arg("COUNT")
                .arg(count)
                .query(&mut self.redis);
            let (next, page): (u64, Vec<Field>) = scan?;

            // A scan may return a field twice.
            for (name, value) in page.into_iter().filter(|(name, _)| names.insert(name.clone())) {
                let field_bytes = name.len() + value.len() + FIELD_OVERHEAD_MIN;
                bytes += field_bytes;
                largest = largest.max(field_bytes + 16);
                fields.push((name, value));
            }

            if bytes > VALUE_BYTES_MAX_CAP {
                return Ok((Read::TooLarge, false));
            }
            if next == 0 {
                if cursor != 0 {
                    // The order of a scan changes when Redis resizes the table.
                    fields.sort_unstable();
                }
                return Ok((hash_of(fields), cursor == 0));
            }

            let mean = found.bytes.unwrap_or(0) / found.length.max(1);
            cursor = next;
            count = (self.reply_bytes / largest.max(mean)).clamp(1, 2 * count);
        }
    }

    /// Returns the command that reads a key's expiry, and the time that its reply is relative to.
    fn expiry_command(&self, sink: &Sink) -> Result<(&'static str, u64), Stop> {
        if self.commands.has_expire_time == Some(true) {
            Ok(("PEXPIRETIME", 0))
        } else {
            Ok(("PTTL", sink.now_ms().map_err(Stop::Other)?))
        }
    }

    /// Passes a value to the sink, or records why it was skipped. Returns the key if it must be
    /// read again.
    fn store(
        &self,
        found: ScannedKey,
        read: Read,
        expiry: Option<(u64, i64)>,
        sink: &mut Sink,
    ) -> Result<Option<Vec<u8>>, Stop> {
        let (since_ms, expiry) = expiry.unwrap_or((0, -1));

        match read {
            Read::Changed => return Ok(Some(found.key)),
            Read::TooLarge => record_over_limits(
                &found.key,
                &format!("the value exceeds {VALUE_BYTES_MAX_CAP} bytes"),
                sink,
            ),
            // An expiry of -2 means that the key no longer exists.
            Read::Value(value) if expiry != -2 => {
                let until =
                    |expiry| Ttl::Until(since_ms.saturating_add(expiry).min(kvapi::ttl::UNTIL_MAX));
                let entry = Entry {
                    key: self.database.stored(&Bytes::from(found.key)).to_vec(),
                    value,
                    content_type: found.is_hash.then(|| hash::CONTENT_TYPE.to_owned()),
                    ttl: u64::try_from(expiry).ok().map(until),
                };
                match entry.check() {
                    Ok(()) => sink.put(entry, 0).map_err(Stop::Other)?,
                    Err(reason) => record_over_limits(&entry.key, &reason, sink),
                }
            }
            Read::Value(_) | Read::Missing => record_missing(sink),
        }
        Ok(None)
    }

    /// Sends a pipeline. `WRONGTYPE` is returned as a reply, and any other error fails the
    /// pipeline.
    fn query(&mut self, commands: impl Iterator<Item = Cmd>) -> Result<Vec<Value>, RedisError> {
        let mut pipeline = pipe();
        for command in commands {
            pipeline.add_command(command);
        }
        if pipeline.is_empty() {
            return Ok(Vec::new());
        }
        let replies =
            self.redis.req_packed_commands(&pipeline.get_packed_pipeline(), 0, pipeline.len())?;
        let check = |reply| match reply {
            Value::ServerError(error) if error.code() != "WRONGTYPE" => Err(error.into()),
            reply => Ok(reply),
        };
        replies.into_iter().map(check).collect()
    }
}

impl ScannedKey {
    /// Whether the value exceeds the size limit of every cluster.
    fn is_too_large(&self) -> bool {
        let least = match self.is_hash {
            true => {
                let overhead = self.length.saturating_mul(FIELD_OVERHEAD_MAX);
                // The allocator may have rounded each field up by a quarter.
                let by_memory = self.bytes.unwrap_or(0).saturating_sub(overhead) / 5 * 4;
                by_memory.max(self.length.saturating_mul(FIELD_OVERHEAD_MIN))
            }
            false => self.length,
        };
        least > VALUE_BYTES_MAX_CAP
    }
}

fn command(name: &str, key: &[u8]) -> Cmd {
    cmd(name).arg(key).clone()
}

fn memory_usage(key: &[u8]) -> Cmd {
    cmd("MEMORY").arg("USAGE").arg(key).arg("SAMPLES").arg(SAMPLES).clone()
}

fn hash_of(fields: Vec<Field>) -> Read {
    let encoded = hash::encode(fields.into_iter().map(|(name, value)| (name.into(), value.into())));
    encoded.map_or(Read::Missing, |value| Read::Value(value.into()))
}

fn record_missing(sink: &mut Sink) {
    sink.tally.expired += 1;
    sink.tally.may_be_deleted = true;
}

fn record_over_limits(key: &[u8], reason: &str, sink: &mut Sink) {
    sink.tally.over_limits += 1;
    if sink.tally.over_limits <= NAMED_MAX {
        sink.warn(format!("skipped the key {}: {reason}", quoted(key)));
    }
}
