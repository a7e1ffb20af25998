//! `kvctl log-level`: shows or changes the nodes' log levels.

use comfy_table::Cell;
use kvapi::diagnostics::{LOG_LEVEL_PATH, LogLevelRequest, LogLevels};

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

/// Arguments of `log-level`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The level until the next restart, such as debug or info,kvnode::router=debug; reset restores the
    /// configured level.
    level: Option<String>,
    /// Change only these nodes [default: all].
    #[arg(long = "node", value_name = "NAME", value_delimiter = ',', requires = "level")]
    nodes: Vec<String>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let client = globals.client();
    let response: LogLevels = match args.level {
        None => client.ask(LOG_LEVEL_PATH).await?,
        Some(level) => {
            let mut request = LogLevelRequest::default();
            request.level = level;
            request.nodes = args.nodes;
            client.order(LOG_LEVEL_PATH, &request).await?
        }
    };

    if globals.output == Format::Json {
        output::json(&response)?;
    } else if !response.levels.is_empty() {
        let rows =
            response.levels.iter().map(|(node, level)| vec![Cell::new(node), Cell::new(level)]);
        output::text(&output::sentence_table(&["node", "level"], rows.collect()))?;
    }

    if response.silent.is_empty() {
        return Ok(());
    }
    let message = format!("no response from {}", response.silent.join(", "));
    Err(Failure::new(Exit::CheckFailed, message).with_hint("kvctl status"))
}
