//! Reads the strings and hashes in one database of a running Redis. It sends only read commands.

mod server;
mod source;

use std::time::Duration;

use kvredis::Database;
use redis::{Client, Connection, ConnectionInfo, ErrorKind, IntoConnectionInfo, RedisError, cmd};

use self::server::Server;
use self::source::{Source, Stop};
use super::Args;
use super::losses::Loss;
use super::sink::Sink;
use crate::exit::{Exit, Failure};
use crate::output::{self, count};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Whether an argument is a Redis URL.
pub fn is_url(text: &str) -> bool {
    ["redis://", "rediss://", "redis+unix://"].iter().any(|scheme| text.starts_with(scheme))
}

/// Reads the database at `url` into `sink`. Messages must not include the URL, which may contain a
/// password.
pub fn read(url: &str, args: &Args, sink: &mut Sink) -> Result<(), Failure> {
    let pattern = args.pattern.as_deref();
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
    let mut redis = connect(info).map_err(failed)?;
    // Requires Redis 7.2. Without it, reading marks every key as recently used.
    let _ = cmd("CLIENT").arg("NO-TOUCH").arg("ON").exec(&mut redis);

    let server = Server::inspect(&mut redis);
    let keys = server.keys(database).or_else(|| cmd("DBSIZE").query(&mut redis).ok());
    sink.progress.total = keys.filter(|_| pattern.is_none()).unwrap_or(0);
    server.require_synced(&address, keys)?;
    sink.tally.notes.extend(server.warnings(database));
    for (loss, message) in server.losses(database) {
        loss.require(args, message)?;
        sink.warn(message);
    }

    let stopped = |stop| match stop {
        Stop::Redis(error) => failed(error),
        Stop::Other(failure) => failure,
    };
    let mut source = Source::new(redis, database);
    if !Loss::OtherTypes.is_allowed(args) {
        let mut trial = Sink::default();
        source.count_other_types(pattern, &mut trial).map_err(stopped)?;
        check_types(&trial, args)?;
    }

    let read = source.copy_all(pattern, sink).map_err(stopped);
    let evicted = server.evicted_since(source.connection());
    if let (Some(warning), Err(_)) = (&evicted, &read) {
        // The command prints its warnings only after a complete read.
        output::note(&format!("warning: {warning}"));
    }
    read?;

    if let Some(message) = evicted {
        Loss::Partial.require(args, &message)?;
        sink.warn(message);
    }
    // A client may have created such keys during the import.
    check_types(sink, args)
}

/// Fails if the scan has found keys that ringkv cannot hold.
fn check_types(sink: &Sink, args: &Args) -> Result<(), Failure> {
    let describe =
        |(name, keys): (&String, &u64)| format!("{} of type {name}", count(*keys, "key"));
    let found: Vec<String> = sink.tally.other_types.iter().map(describe).collect();
    if found.is_empty() {
        return Ok(());
    }

    let message =
        format!("only strings and hashes can be imported, but Redis has {}", found.join(", "));
    Loss::OtherTypes.require(args, &message)
}

fn connect(info: ConnectionInfo) -> Result<Connection, RedisError> {
    let connection = Client::open(info)?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

fn failure(address: &str, error: &RedisError) -> Failure {
    let message = format!("cannot read from Redis at {address}: {error}");
    if error.code() == Some("NOPERM") {
        return Failure::new(Exit::Auth, message).with_hint(
            "the user needs the commands in @read; if it may read only some keys, select them with --match PATTERN",
        );
    }
    let is_denied = matches!(error.code(), Some("NOAUTH" | "WRONGPASS"));
    if is_denied || error.kind() == ErrorKind::AuthenticationFailed {
        return Failure::new(Exit::Auth, message)
            .with_hint("put the user and password in the URL, or set REDISCLI_AUTH");
    }
    let exit = if error.is_io_error() { Exit::Unreachable } else { Exit::CheckFailed };
    Failure::new(exit, message).with_hint("check the address, and use rediss:// if Redis uses TLS")
}
