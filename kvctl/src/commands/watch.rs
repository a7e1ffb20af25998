//! `kvctl watch`: streams changes to keys.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStringExt;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use kvapi::{WatchOptions, WatchStatus, Watched, paths};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, printable};

/// How often the watch's status is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a persistent problem is reported.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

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

/// Prints events until interrupted.
pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let prefix = args.prefix.into_vec().into();
    let options = WatchOptions { prefix, from: args.from, values: args.values, all: false };
    let mut watch = globals.client().watch_with_status(options);

    let mut warnings = Warnings { status: watch.status(), last: None, has_begun: false };
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut stdout = io::stdout().lock();
    loop {
        let watched = tokio::select! {
            watched = watch.next() => match watched {
                Some(watched) => watched?,
                None => return Ok(()),
            },
            _ = checks.tick() => {
                warnings.check();
                continue;
            }
        };

        warnings.has_begun = true;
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
}

/// Reports on standard error when the watch misses events, and when it has recovered.
struct Warnings {
    status: WatchStatus,
    /// The problem that was last reported, and when.
    last: Option<(String, Instant)>,
    /// Suppresses warnings until the first event, because a watch that cannot start fails with its
    /// own error.
    has_begun: bool,
}

impl Warnings {
    fn check(&mut self) {
        let Some(problem) = self.status.problem().filter(|_| self.has_begun) else {
            let is_fresh = self.status.age().is_none_or(|age| age < REPEAT_INTERVAL / 2);
            if self.status.is_connected() && is_fresh && self.last.take().is_some() {
                output::note("the watch is receiving events again");
            }
            return;
        };
        if self
            .last
            .as_ref()
            .is_some_and(|(last, at)| *last == problem && at.elapsed() < REPEAT_INTERVAL)
        {
            return;
        }
        let missing = match self.status.age().and_then(|age| u64::try_from(age.as_millis()).ok()) {
            Some(age_ms) => format!("changes of the last {}", output::span(age_ms)),
            None => "changes".to_owned(),
        };
        output::note(&format!("warning: {missing} may be missing: {problem}"));
        self.last = Some((problem, Instant::now()));
    }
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
