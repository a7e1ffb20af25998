//! `kvctl limit`: manages rate limits for key prefixes.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use comfy_table::{Cell, CellAlignment};
use kvapi::paths;
use kvapi::rate_limits::{RATE_LIMITS_PATH, RateLimit, RateLimits};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::whole;
use crate::output::{self, Format};

/// Arguments of `limit`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List rate limits.
    Ls,
    /// Set a cluster-wide rate limit for keys with a prefix.
    Set {
        /// Key prefix; '' matches all keys.
        prefix: OsString,
        #[command(flatten)]
        limit: Limit,
    },
    /// Remove a rate limit.
    Rm {
        /// Key prefix of the limit to remove.
        prefix: OsString,
    },
}

/// A rate limit; an omitted rate is unlimited.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Limit {
    /// Reads per second [default: unlimited].
    #[arg(long, value_name = "N", value_parser = whole::<u64>)]
    reads: Option<u64>,
    /// Writes per second [default: unlimited].
    #[arg(long, value_name = "N", value_parser = whole::<u64>)]
    writes: Option<u64>,
}

pub async fn run(globals: &Globals, Args { command }: Args) -> Result<(), Failure> {
    let client = globals.client();
    let set = async |prefix: OsString, reads, writes| {
        let limit = RateLimit { reads, writes, ..unlimited(prefix) };
        client.order(RATE_LIMITS_PATH, &limit).await
    };

    let limits: RateLimits = match command {
        Command::Ls => client.ask(RATE_LIMITS_PATH).await?,
        Command::Set { prefix, limit } => set(prefix, limit.reads, limit.writes).await?,
        Command::Rm { prefix } => {
            let known: RateLimits = client.ask(RATE_LIMITS_PATH).await?;
            let has_prefix =
                |limit: &RateLimit| prefix_of(limit).as_deref() == Some(prefix.as_bytes());
            if !known.limits.iter().any(has_prefix) {
                let message = format!(
                    "no rate limit is set for prefix `{}`",
                    output::printable(prefix.as_bytes())
                );
                return Err(Failure::usage(message).with_hint("kvctl limit ls"));
            }
            set(prefix, None, None).await?
        }
    };

    if globals.output == Format::Json {
        return output::json(&limits);
    }
    if limits.limits.is_empty() {
        return output::text("no limits\n");
    }

    let rows = limits.limits.iter().map(|limit| row(limit, globals.is_wide()));
    output::text(&globals.table(&["prefix", "reads/s", "writes/s"], rows.collect()))
}

fn unlimited(prefix: OsString) -> RateLimit {
    let (prefix, prefix_b64) = match String::from_utf8(prefix.into_vec()) {
        Ok(prefix) => (Some(prefix), None),
        Err(bytes) => (None, Some(paths::encode_key64(bytes.as_bytes()))),
    };
    RateLimit { prefix, prefix_b64, reads: None, writes: None }
}

fn prefix_of(limit: &RateLimit) -> Option<Vec<u8>> {
    output::key_of(limit.prefix.as_deref(), limit.prefix_b64.as_deref())
}

fn row(limit: &RateLimit, is_wide: bool) -> Vec<Cell> {
    let number = |number: Option<u64>| {
        let text = number.map_or("unlimited".to_owned(), |number| number.to_string());
        Cell::new(text).set_alignment(CellAlignment::Right)
    };
    let prefix =
        prefix_of(limit).map_or_else(output::hidden_key_cell, |it| output::key_cell(&it, is_wide));
    vec![prefix, number(limit.reads), number(limit.writes)]
}
