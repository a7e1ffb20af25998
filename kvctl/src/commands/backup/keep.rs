//! `kvctl backup keep`.

use std::path::PathBuf;

use serde_json::json;

use super::{KeyFile, warn_of_gaps, with_reader};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, entry};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Name of the backup.
    name: String,
    /// End the protection, including that by an unfinished restore.
    #[arg(long)]
    remove: bool,
}

pub async fn run(
    globals: &Globals,
    Args { target, encryption, name, remove }: Args,
) -> Result<(), Failure> {
    let target = encryption.open(&target).await?;
    // A damaged or deleted backup can be released too.
    if !(remove && backup::unkeep(&target, std::slice::from_ref(&name)).await?) {
        with_reader(
            &target,
            Failure::interrupted("the backup may not be protected"),
            async |reader| {
                let backup = reader.open(Some(&name), None).await?;
                warn_of_gaps(&name, &backup.manifest);
                if remove { Ok(()) } else { Ok(backup::keep(&backup).await?) }
            },
        )
        .await?;
    }
    match globals.output {
        Format::Json => output::json(&json!({"name": name, "is_kept": !remove})),
        Format::Table => output::text(&entry(if remove { "released" } else { "kept" }, &name)),
    }
}
