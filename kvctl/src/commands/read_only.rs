//! `kvctl read-only`: turns read-only mode on or off.

use std::time::Duration;

use kvapi::upkeep::{READ_ONLY_PATH, ReadOnlyAnswer, ReadOnlyRequest};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::parse_duration;
use crate::output::{self, Format};

/// Arguments of `read-only`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Whether to enter or leave read-only mode.
    switch: Switch,
    /// Leave read-only mode automatically after this long, such as 10m [default: stay read-only
    /// until `kvctl read-only off`].
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Switch {
    /// Serve reads and reject writes.
    On,
    /// Accept writes again. This also reopens a retired cluster.
    Off,
}

pub async fn run(globals: &Globals, Args { switch, duration }: Args) -> Result<(), Failure> {
    let on = switch == Switch::On;
    if !on && duration.is_some() {
        return Err(Failure::usage("--for is valid only with `kvctl read-only on`"));
    }
    let for_ms = duration.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
    let request = ReadOnlyRequest { on, for_ms };
    let response: ReadOnlyAnswer = globals.client().order(READ_ONLY_PATH, &request).await?;
    if globals.output == Format::Json {
        return output::json(&response);
    }
    output::text(&match (on, for_ms) {
        (false, _) => "the cluster accepts writes\n".to_owned(),
        (true, None) => "the cluster is read-only until `kvctl read-only off`\n".to_owned(),
        (true, Some(for_ms)) => {
            format!("the cluster is read-only for {}\n", output::span(for_ms))
        }
    })
}
