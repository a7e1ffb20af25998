//! `kvctl slow`: the latest slow requests of all nodes.

use comfy_table::Cell;
use kvapi::diagnostics::{SLOW_PATH, SlowRequest, SlowRequests};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::within;
use crate::output::{self, Format};

/// Arguments of `slow`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Number of requests to show.
    #[arg(long, default_value_t = 20, value_parser = within(1_u16, 1000))]
    limit: u16,
}

pub async fn run(globals: &Globals, Args { limit }: Args) -> Result<(), Failure> {
    let slow: SlowRequests = globals.client().ask(&format!("{SLOW_PATH}?limit={limit}")).await?;
    if !slow.silent.is_empty() {
        output::note(&format!(
            "no response from {}: their requests are not included",
            slow.silent.join(", ")
        ));
    }

    let omitted: u64 = slow.requests.iter().map(|request| request.omitted).sum();
    if omitted > 0 {
        output::note(&format!(
            "not listed: {} in the same period, because a node records at most ten a second",
            output::count(omitted, "more slow request")
        ));
    }

    if globals.output == Format::Json {
        return output::json(&slow);
    }
    if slow.requests.is_empty() {
        return output::text(&format!(
            "no request has taken {} ms since the nodes started\n",
            slow.threshold_ms
        ));
    }

    let columns =
        ["age", "took", "request", "token", "client", "mostly", "key", "node", "status", "trace"];
    let rows = slow.requests.iter().map(|request| row(globals, request, slow.now_ms)).collect();
    output::text(&globals.table(&columns, rows))
}

fn row(globals: &Globals, request: &SlowRequest, now_ms: u64) -> Vec<Cell> {
    let optional = |text: Option<&String>| Cell::new(text.map_or("-", String::as_str));
    let longest_phase = request.phases_ms.iter().max_by_key(|(_, millis)| **millis);

    let operation = match request.operations {
        0 | 1 => request.operation.clone(),
        count => format!("{} ({count})", request.operation),
    };
    let key = match output::key_of(request.key.as_deref(), request.key_b64.as_deref()) {
        Some(key) => output::key_cell(&key, globals.is_wide()),
        None if request.key_hidden => output::hidden_key_cell(),
        None => optional(None),
    };

    vec![
        Cell::new(output::span(now_ms.saturating_sub(request.at_ms))),
        Cell::new(format!("{} ms", request.took_ms)),
        Cell::new(operation),
        optional(request.token.as_ref()),
        optional(request.client.as_ref()),
        optional(longest_phase.map(|(name, _)| name)),
        key,
        Cell::new(&request.node),
        optional(request.status.map(|status| status.to_string()).as_ref()),
        optional(request.trace_id.as_ref()),
    ]
}
