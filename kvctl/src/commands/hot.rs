//! `kvctl hot`: the keys that are read and written most.

use comfy_table::{Cell, CellAlignment};
use kvapi::hot_keys::{HOT_KEYS_PATH, HotKey, HotKeys};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::within;
use crate::output::{self, Format};

/// Arguments of `hot`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Number of keys to show in each table.
    #[arg(long, default_value_t = 10, value_parser = within(1_u8, 100))]
    limit: u8,
}

pub async fn run(globals: &Globals, Args { limit }: Args) -> Result<(), Failure> {
    let found: HotKeys = globals.client().ask(&format!("{HOT_KEYS_PATH}?limit={limit}")).await?;
    if !found.silent.is_empty() {
        output::note(&format!(
            "no response from {}: their traffic is not included",
            found.silent.join(", ")
        ));
    }

    if globals.output == Format::Json {
        return output::json(&found);
    }
    if found.reads.is_empty() && found.writes.is_empty() && found.bytes.is_empty() {
        return output::text("no key was hot in the last minute\n");
    }

    let table = |title, keys: &[HotKey], amount: fn(f64) -> String| {
        let row = |hot: &HotKey| {
            let key = match output::key_of(hot.key.as_deref(), hot.key_b64.as_deref()) {
                Some(key) => output::key_cell(&key, globals.is_wide()),
                None => output::hidden_key_cell(),
            };
            let amount = Cell::new(amount(hot.per_second)).set_alignment(CellAlignment::Right);
            vec![key, amount, Cell::new(hot.partition)]
        };
        globals.table(&[title, "per second", "partition"], keys.iter().map(row).collect())
    };

    let tables = [
        table("most read", &found.reads, output::rate),
        table("most written", &found.writes, output::rate),
        table("most bytes", &found.bytes, |bytes| output::bytes(bytes.ceil() as u64)),
    ];
    output::text(&tables.join("\n"))?;

    let mut keys = found.reads.iter().chain(&found.writes).chain(&found.bytes);
    if keys.any(|hot| hot.key.is_none() && hot.key_b64.is_none()) {
        output::note("Keys are hidden if your token may not read them.");
    }
    Ok(())
}
