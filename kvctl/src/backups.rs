//! Backups: from a cluster to a target, and back.

#[cfg(feature = "s3")]
mod bucket;
pub mod create;
mod folder;
pub mod lock;
pub mod prune;
pub mod ranges;
pub mod restore;
pub mod source;
pub mod target;
pub mod verify;

use std::collections::HashMap;

use backup::Manifest;
use backup::layout::{CHUNKS, MANIFESTS, chunk_path, manifest_path};

use crate::exit::{Exit, Failure};
use target::Target;

/// The lengths of the chunks in a target, by their names.
#[derive(Debug)]
pub struct Chunks(HashMap<String, u64>);

impl Chunks {
    /// Lists them.
    pub async fn of(target: &Target) -> Result<Self, Failure> {
        Ok(Self(
            target.list(CHUNKS).await?.into_iter().map(|file| (file.name, file.bytes)).collect(),
        ))
    }

    /// How many chunks of a backup are not there, or have another length.
    pub fn missing(&self, manifest: &Manifest) -> usize {
        let needed = manifest.ranges.iter().flat_map(|range| &range.chunks);
        needed.filter(|chunk| self.0.get(&chunk.id.to_string()) != Some(&chunk.bytes)).count()
    }
}

/// Names of all backups in a target, the oldest first.
pub async fn names(target: &Target) -> Result<Vec<String>, Failure> {
    let files = target.list(MANIFESTS).await?.into_iter();
    let names = files.filter_map(|file| file.name.strip_suffix(".json").map(str::to_owned));
    let mut names: Vec<String> = names.collect();
    // They begin with their time.
    names.sort();
    // That has whole seconds only.
    let is_tie = |one: &String, other: &String| one.split('-').next() == other.split('-').next();
    for tied in names.chunk_by_mut(is_tie).filter(|tied| tied.len() > 1) {
        let mut began_ms = HashMap::new();
        for name in tied.iter() {
            began_ms.insert(name.clone(), load(target, name).await?.ok().map(|it| it.began_ms));
        }
        tied.sort_by_key(|name| began_ms[name]);
    }
    Ok(names)
}

/// What the backup with this name has, or why that cannot be told.
pub async fn load(target: &Target, name: &str) -> Result<Result<Manifest, String>, Failure> {
    Ok(match target.read(&manifest_path(name)).await? {
        None => Err("the manifest was deleted while it was being read".to_owned()),
        Some(bytes) => Manifest::decode(name, &bytes).map_err(|error| error.to_string()),
    })
}

/// The backup with this name, or the newest one.
pub async fn one(target: &Target, name: Option<&str>) -> Result<(String, Manifest), Failure> {
    let mut found = names(target).await?;
    if let Some(name) = name {
        found.retain(|it| it == name);
    }
    let Some(newest) = found.pop() else {
        let message = match name {
            Some(name) => format!("backup {name} not found in {target}"),
            None => format!("no backups found in {target}"),
        };
        let hint = format!("kvctl backup ls {target}");
        return Err(Failure::new(Exit::NotFound, message).with_hint(hint));
    };
    let manifest = load(target, &newest).await?.map_err(|reason| {
        let message = format!("invalid manifest for backup {newest}: {reason}");
        Failure::new(Exit::CheckFailed, message)
            .with_hint("specify an older backup; `kvctl backup ls` lists them")
    })?;
    if name.is_none() {
        // The time and the cluster stand before the checksum.
        let cluster_of = |name: &str| name.split('-').nth(1).map(str::to_owned);
        if found.iter().any(|other| cluster_of(other) != cluster_of(&newest)) {
            let message =
                format!("{target} contains backups of several clusters: specify a backup name");
            let hint = format!("kvctl backup ls {target}");
            return Err(Failure::usage(message).with_hint(hint));
        }
    }
    Ok((newest, manifest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn of_backups_within_one_second_the_last_is_the_newest() {
        let folder = tempfile::tempdir().unwrap();
        let target = Target::open(folder.path()).unwrap();
        for began_ms in 0..8 {
            let manifest = Manifest::new("c".to_owned(), began_ms);
            let (name, bytes) =
                backup::layout::name_and_bytes(&manifest, &kvapi::moment::utc(began_ms));
            target.write(&manifest_path(&name), bytes.into()).await.unwrap();
            assert_eq!(one(&target, None).await.unwrap().0, name);
        }
    }
}
