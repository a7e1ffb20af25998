//! `kvctl backup init` and `kvctl backup key`, and the flag `--key-file` of the other commands.

use std::path::{Path, PathBuf};

use backup::Target;
use backup_format::encryption::OperatorKey;
use comfy_table::Cell;
use kvapi::ErrorKind;
use serde_json::json;

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, entry, utc};

#[derive(Debug, clap::Args)]
pub struct KeyFile {
    /// Key of an encrypted backup location.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct Encrypted {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    /// Key of the backup location.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
}

#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// List the keys that open a backup location.
    Ls(Encrypted),
    /// Add a key.
    Add {
        #[command(flatten)]
        location: Encrypted,
        /// File with the new key; a missing file is created.
        new_key_file: PathBuf,
    },
    /// Remove a key other than the one in --key-file.
    Remove {
        #[command(flatten)]
        location: Encrypted,
        /// ID of the key, as `kvctl backup key ls` shows it.
        id: String,
    },
}

impl KeyFile {
    pub async fn open(&self, location: &Path) -> Result<Target, Failure> {
        Ok(Target::open(location, self.read()?.as_ref()).await?)
    }

    pub async fn open_or_create(&self, location: &Path) -> Result<Target, Failure> {
        Ok(Target::open_or_create(location, self.read()?.as_ref()).await?)
    }

    fn read(&self) -> Result<Option<OperatorKey>, Failure> {
        Ok(self.key_file.as_deref().map(OperatorKey::read).transpose()?)
    }
}

pub async fn init(
    globals: &Globals,
    Encrypted { target, key_file }: Encrypted,
) -> Result<(), Failure> {
    let is_new = !key_file.exists();
    let key = read_or_create(&key_file, &target)?;

    // After any other error, the key may be in use.
    let initialized = Target::init(&target, &key).await;
    if let Err(error) = &initialized
        && is_new
        && matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid | ErrorKind::Conflict)
    {
        output::note(&format!("The new key in {} is not in use.", key_file.display()));
    }

    output::note(match initialized? {
        true => "Keep a copy of the key elsewhere: without it, no backup can be restored.",
        false => "The location was already encrypted with this key.",
    });
    print_key(globals, "key", &key.id())
}

pub async fn run(globals: &Globals, action: Action) -> Result<(), Failure> {
    let (Action::Ls(location) | Action::Add { location, .. } | Action::Remove { location, .. }) =
        &action;
    let own = OperatorKey::read(&location.key_file)?;
    let target = Target::open(&location.target, Some(&own)).await?;

    match &action {
        Action::Ls(_) if globals.output == Format::Json => {
            output::json(&json!({"keys": target.keys().await?, "current": own.id()}))
        }
        Action::Ls(_) => {
            let rows = target.keys().await?.into_iter().map(|key| {
                let current = if key.id == own.id() { "yes" } else { "" };
                [key.id.as_str(), &utc(key.added_ms), current].map(Cell::new).to_vec()
            });
            output::text(&globals.table(&["key", "added", "current"], rows.collect()))
        }
        Action::Add { new_key_file, .. } => {
            let key = read_or_create(new_key_file, &location.target)?;
            target.add_key(&key).await?;
            print_key(globals, "added", &key.id())
        }
        Action::Remove { id, .. } => {
            target.remove_key(id, &own).await?;
            output::note(
                "If that key has leaked, move to a new location: its holder may have the master key.",
            );
            print_key(globals, "removed", id)
        }
    }
}

fn read_or_create(file: &Path, target: &Path) -> Result<OperatorKey, Failure> {
    let directory = std::path::absolute(file).ok().and_then(|it| it.parent()?.canonicalize().ok());
    if directory
        .zip(target.canonicalize().ok())
        .is_some_and(|(directory, target)| directory.starts_with(target))
    {
        return Err(Failure::usage("the key file must be outside the backup location"));
    }
    if OperatorKey::create_file(file)? {
        output::note(&format!("wrote a new key to {}", file.display()));
    }
    Ok(OperatorKey::read(file)?)
}

fn print_key(globals: &Globals, label: &str, id: &str) -> Result<(), Failure> {
    match globals.output {
        Format::Json => output::json(&json!({ label: id })),
        Format::Table => output::text(&entry(label, id)),
    }
}
