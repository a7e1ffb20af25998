//! `kvctl backup stop-recording`.

use kvapi::changes::{Recording, STOP_RECORDING_PATH, StopRecordingRequest};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let consequence = "The next recovery point will need a new base backup. A running archiver starts the recording again.";
    output::confirm(consequence, args.yes)?;

    let request = StopRecordingRequest::default();
    let recording: Recording = globals.client().order(STOP_RECORDING_PATH, &request).await?;

    match globals.output {
        Format::Json => output::json(&recording),
        Format::Table => output::text("the cluster has stopped recording changes for backups\n"),
    }
}
