//! `kvctl watch`: prints what happens to keys.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStringExt;

use futures_util::{StreamExt, pin_mut};
use kvapi::{WatchOptions, Watched, paths};
use serde_json::{Value, json};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{Format, printable};

/// Arguments of `watch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Watch only keys with this prefix.
    #[arg(default_value = "")]
    prefix: OsString,
    /// Also print values, unless the key has changed again since the event.
    #[arg(long)]
    values: bool,
    /// Resume after this resume token, as printed with --tokens.
    #[arg(long, value_name = "TOKEN")]
    from: Option<String>,
    /// Also print resume tokens.
    #[arg(long)]
    tokens: bool,
}

/// Runs the command, until it is interrupted.
pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let prefix = args.prefix.into_vec().into();
    let options = WatchOptions { prefix, from: args.from, values: args.values, all: false };
    let watched = globals.client().watch(options);
    pin_mut!(watched);
    let mut stdout = io::stdout().lock();
    while let Some(watched) = watched.next().await {
        let watched = watched?;
        if matches!(watched, Watched::Token(_)) && !args.tokens {
            continue;
        }
        let line = match globals.output {
            Format::Table => line(&watched),
            Format::Json => document(&watched).to_string(),
        };
        let written = writeln!(stdout, "{line}").and_then(|()| stdout.flush());
        written.map_err(|error| Failure::of_stdout(&error))?;
    }
    Ok(())
}

fn line(watched: &Watched) -> String {
    let with_value = |what: &str, key: &[u8], value: Option<&[u8]>| match value {
        Some(value) => format!("{what}\t{}\t{}", printable(key), printable(value)),
        None => format!("{what}\t{}", printable(key)),
    };
    match watched {
        Watched::Put { key, version: _, value } => with_value("put", key, value.as_deref()),
        Watched::Removed { key, version: _, has_expired: true } => with_value("expire", key, None),
        Watched::Removed { key, version: _, has_expired: false } => with_value("delete", key, None),
        Watched::Touched { key } => with_value("touch", key, None),
        Watched::ReadOnly { partition, .. } => format!("read-only\t{partition}"),
        Watched::Restarted => "restart".to_owned(),
        Watched::Listed(found) => with_value("have", &found.key, found.value.as_deref()),
        Watched::Token(token) => format!("token\t{token}"),
    }
}

fn document(watched: &Watched) -> Value {
    let about = |event: &str, key: &[u8], version: u64, value: Option<&[u8]>| {
        let text = |bytes| std::str::from_utf8(bytes).ok();
        let mut document =
            json!({"event": event, "key_b64": paths::encode_key64(key), "version": version});
        if let Some(key) = text(key) {
            document["key"] = key.into();
        }
        if let Some(value) = value {
            document["value_b64"] = paths::encode_key64(value).into();
            if let Some(value) = text(value) {
                document["value"] = value.into();
            }
        }
        document
    };
    match watched {
        Watched::Put { key, version, value } => about("put", key, *version, value.as_deref()),
        Watched::Removed { key, version, has_expired } => {
            about(if *has_expired { "expire" } else { "delete" }, key, *version, None)
        }
        Watched::Touched { key } => json!({"event": "touch", "key_b64": paths::encode_key64(key)}),
        Watched::ReadOnly { partition, version } => {
            json!({"event": "read-only", "partition": partition, "version": version})
        }
        Watched::Restarted => json!({"event": "restart"}),
        Watched::Listed(found) => about("have", &found.key, found.version, found.value.as_deref()),
        Watched::Token(token) => json!({"event": "token", "token": token}),
    }
}
