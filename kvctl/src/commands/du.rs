//! `kvctl du`: what fills the disks.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use comfy_table::{Cell, CellAlignment};
use kvapi::Client;
use kvapi::du::{DU_PATH, DU_TIMEOUT, DiskUsage, DiskUsageRequest, KeyGroup, LargeKey, NodeDisk};
use kvapi::paths::encode_key64;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::within;
use crate::output::{self, Format};

/// Arguments of `du`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys with this prefix.
    #[arg(default_value = "")]
    prefix: OsString,
    /// Characters that end a group's name [default: / and :].
    #[arg(long, value_name = "CHARACTERS")]
    separator: Option<String>,
    /// Group the keys by their tags.
    #[arg(long, conflicts_with = "separator")]
    by_tag: bool,
    /// Number of groups to show.
    #[arg(long, default_value_t = 20, value_parser = within(1_u16, 1000))]
    limit: u16,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let mut request = DiskUsageRequest::default();
    request.prefix_b64 = Some(encode_key64(args.prefix.as_bytes()));
    request.separators = args.separator;
    request.by_tag = args.by_tag;
    request.limit = Some(args.limit);

    // An unreachable cluster fails within the usual timeout.
    globals.client().ring().await?;
    let client =
        Client::new(&globals.endpoints, globals.options_within(DU_TIMEOUT + globals.timeout));
    let usage: DiskUsage = client.order(DU_PATH, &request).await?;

    if globals.output == Format::Json {
        output::json(&usage)?;
    } else {
        let mut tables = vec![groups(globals, &usage, args.by_tag)];
        if !usage.largest_keys.is_empty() {
            tables.push(largest_keys(globals, &usage.largest_keys));
        }
        if !usage.nodes.is_empty() && args.prefix.is_empty() {
            tables.push(disks(&usage.nodes));
        }
        output::text(&tables.join("\n"))?;
    }

    if usage.estimated {
        output::note(
            "These are estimates from samples, which can miss small groups and single keys.",
        );
    }
    if !usage.silent.is_empty() {
        output::note(&format!("no response from {}", usage.silent.join(", ")));
    }

    let partitions = |count: u32| output::count(count, "partition");
    let message = match (usage.partitions_missing, usage.partitions_stale) {
        (0, 0) => return Ok(()),
        (0, stale) => {
            format!("the figures may be out of date for {} without a leader", partitions(stale))
        }
        (missing, _) => format!("the figures leave out {}", partitions(missing)),
    };
    Err(Failure::new(Exit::CheckFailed, message).with_hint("kvctl status"))
}

fn groups(globals: &Globals, usage: &DiskUsage, by_tag: bool) -> String {
    let (title, unnamed) = if by_tag { ("tag", "(no tag)") } else { ("prefix", "(no separator)") };
    let row = |name: Cell, group: &KeyGroup| {
        vec![
            name,
            number(group.keys.to_string()),
            number(output::bytes(group.bytes)),
            percent(group.bytes, usage.total.bytes),
            percent(group.bytes_without_ttl, group.bytes),
        ]
    };

    let mut rows = Vec::new();
    let mut others = usage.total.clone();
    for group in &usage.groups {
        let name =
            output::key_of(group.name.as_deref(), group.name_b64.as_deref()).unwrap_or_default();
        let name = if name.is_empty() {
            Cell::new(unnamed)
        } else {
            output::key_cell(&name, globals.is_wide())
        };
        rows.push(row(name, group));

        others.keys = others.keys.saturating_sub(group.keys);
        others.bytes = others.bytes.saturating_sub(group.bytes);
        others.bytes_without_ttl = others.bytes_without_ttl.saturating_sub(group.bytes_without_ttl);
    }

    if others.keys > 0 {
        rows.push(row(Cell::new("(others)"), &others));
    }
    rows.push(row(Cell::new("(total)"), &usage.total));
    globals.table(&[title, "keys", "size", "share", "no ttl"], rows)
}

fn largest_keys(globals: &Globals, keys: &[LargeKey]) -> String {
    let row = |large: &LargeKey| {
        let key =
            output::key_of(large.key.as_deref(), large.key_b64.as_deref()).unwrap_or_default();
        vec![output::key_cell(&key, globals.is_wide()), number(output::bytes(large.bytes))]
    };
    globals.table(&["largest keys", "size"], keys.iter().map(row).collect())
}

fn disks(nodes: &[NodeDisk]) -> String {
    let row = |disk: &NodeDisk| {
        let sizes = [
            disk.total,
            disk.data,
            disk.extra_replicas,
            disk.log,
            disk.garbage,
            disk.events,
            disk.idempotency,
            disk.expiry_index,
        ];
        [Cell::new(&disk.node)]
            .into_iter()
            .chain(sizes.map(|bytes| number(output::bytes(bytes))))
            .collect()
    };

    let columns =
        ["node", "total", "data", "extra", "log", "garbage", "events", "idempotency", "expiry"];
    output::whole_table(&columns, nodes.iter().map(row).collect())
}

fn percent(part: u64, whole: u64) -> Cell {
    number(format!("{:.0}%", 100.0 * part as f64 / whole.max(1) as f64))
}

fn number(text: String) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}
