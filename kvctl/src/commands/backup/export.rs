//! `kvctl backup export`: prints a backup's keys in the format of `kvctl export`.

use std::path::PathBuf;

use backup::{Keys, Part, Selection};
use backup_format::Item;
use bytes::Bytes;

use super::{KeyArgs, KeyFile, Origin, PointArgs, UsedTime, fail_if_lost, with_reader};
use crate::commands::export::Line;
use crate::exit::{Exit, Failure};
use crate::libraries::Stderr;
use crate::output::{self, count};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Name of the backup [default: the newest complete backup or recovery point].
    name: Option<String>,
    #[command(flatten)]
    point: PointArgs,
    #[command(flatten)]
    selection: KeyArgs,
    /// Read only this part of the backup, such as 3/16.
    #[arg(long, value_name = "NUMBER/COUNT", conflicts_with = "key")]
    part: Option<Part>,
}

pub async fn run(args: Args) -> Result<(), Failure> {
    let keys = &args.selection.keys()?.unwrap_or(Keys::Prefix(Bytes::new()));
    let part = args.part.unwrap_or(Part::WHOLE);
    let skip_damaged = args.selection.skip_damaged;
    args.part.map_or(Ok(()), |_| args.point.require_absolute())?;
    let target = args.encryption.open(&args.target).await?;
    output::make_stdout_private()?;

    with_reader(&target, Failure::interrupted("the export is incomplete"), async |reader| {
        let origin = Origin { name: args.name.as_deref(), ..Origin::default() };
        let backup = &args.point.open_or_newest(reader, origin).await?;
        if args.part.is_some() && args.point.at.is_none() && backup.changes.is_some() {
            let hint = format!("pass --at {} to all parts", UsedTime::of(backup).time);
            return Err(
                Failure::usage("each part could select another recovery point").with_hint(hint)
            );
        }

        let mut exported = 0;
        let print = async |records: Vec<Item>| {
            exported += records.len() as u64;
            // A full pipe must not block the handling of signals.
            tokio::task::spawn_blocking(move || output::raw(&lines(&records)))
                .await
                .expect("printing does not panic")
        };
        let lost = Selection { backup, keys, part, skip_damaged }.read(&Stderr, print).await?;
        output::note(&format!("{} exported from {}", count(exported, "key"), backup.label()));
        fail_if_lost(lost, "exported")?;
        match keys {
            Keys::One(_) if exported == 0 => {
                Err(Failure::new(Exit::NotFound, "the backup does not have this key"))
            }
            Keys::One(_) | Keys::Prefix(_) => Ok(()),
        }
    })
    .await
}

fn lines(records: &[Item]) -> Vec<u8> {
    let mut text = Vec::new();
    for line in records.iter().filter_map(|it| Some(Line::new(it.key(), it.content()?))) {
        serde_json::to_writer(&mut text, &line).expect("a line has only strings and numbers");
        text.push(b'\n');
    }
    text
}
