//! `kvctl reopen`: opens a cluster that is being filled or is retired.

use kvadmin::status::phrases::read_only_period;
use kvapi::claim::{MIRROR_KEY, RESTORE_KEY};
use kvapi::closure::{ClosureState, ClosureStatus};
use kvapi::upkeep::{READ_ONLY_PATH, ReadOnlyAnswer, ReadOnlyRequest};
use kvapi::{Client, GetOptions, IdempotencyKey, Precondition};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};

/// Arguments of `reopen`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Skip the confirmation prompt that appears if data may be missing or outdated.
    #[arg(long)]
    yes: bool,
}

pub async fn run(globals: &Globals, Args { yes }: Args) -> Result<(), Failure> {
    let client = globals.client().pin().await?;
    let markers = find_markers(&client).await?;
    let is_retired = client.closure().await? == ClosureState::Retired;
    if let Some(risk) = describe_risk(&markers, is_retired) {
        output::confirm_if_interactive(risk, yes)?;
    }

    // A restore or a mirror that still runs can write only as long as its marker exists.
    for key in markers {
        let idempotent = client.with_idempotency_key(IdempotencyKey::for_one_call());
        idempotent.delete(key.as_bytes(), Precondition::None).await?;
    }
    if is_retired {
        let writable = ReadOnlyRequest { on: false, for_ms: None };
        let _: ReadOnlyAnswer = client.order(READ_ONLY_PATH, &writable).await?;
    }
    client.set_closure(ClosureState::Open).await?;

    if let Some(period) = read_only_period(&client.status().await?) {
        output::note(&format!("warning: the cluster is still read-only {period}"));
    }
    match globals.output {
        Format::Json => output::json(&ClosureStatus::new(ClosureState::Open)),
        Format::Table => output::text("the cluster is open to clients\n"),
    }
}

async fn find_markers(client: &Client) -> Result<Vec<&'static str>, Failure> {
    let mut markers = Vec::new();
    for key in [RESTORE_KEY, MIRROR_KEY] {
        let found = client.get(key.as_bytes(), GetOptions::default()).await?;
        markers.extend(found.into_value().map(|_| key));
    }
    Ok(markers)
}

fn describe_risk(markers: &[&str], is_retired: bool) -> Option<&'static str> {
    if markers.contains(&RESTORE_KEY) {
        Some("This abandons an unfinished restore, so keys may be missing.")
    } else if markers.contains(&MIRROR_KEY) {
        Some("This ends a mirror without a cutover, so the source's latest writes may be missing.")
    } else if is_retired {
        Some("This cluster lacks all writes that its mirror has accepted since the cutover.")
    } else {
        None
    }
}
