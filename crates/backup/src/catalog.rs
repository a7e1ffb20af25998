//! Finds the backups in a target and loads their manifests.

use std::collections::HashMap;

use backup_format::Manifest;
use backup_format::layout::{CHUNKS, MANIFESTS, manifest_path};
use kvapi::ErrorKind;

use crate::target::Target;

use crate::Error;

/// The size in bytes of each chunk in a target, by chunk name.
#[derive(Debug)]
pub struct Chunks(pub HashMap<String, u64>);

impl Chunks {
    /// Lists the chunks in a target.
    pub async fn of(target: &Target) -> Result<Self, Error> {
        Ok(Self(
            target.list(CHUNKS).await?.into_iter().map(|file| (file.name, file.bytes)).collect(),
        ))
    }

    /// Returns the number of a backup's chunks that are missing or have the wrong size.
    pub fn missing(&self, manifest: &Manifest) -> usize {
        let needed = manifest.ranges.iter().flat_map(|range| &range.chunks);
        needed.filter(|chunk| self.0.get(&chunk.id.to_string()) != Some(&chunk.bytes)).count()
    }
}

/// A backup in a listing.
#[derive(Debug)]
pub struct Entry {
    pub name: String,
    /// The manifest, or the reason why it cannot be read.
    pub manifest: Result<Manifest, String>,
    /// Number of chunks that are missing or have the wrong size.
    pub chunks_missing: usize,
}

/// Lists all backups in a target, oldest first, without reading any chunk.
pub async fn list(target: &Target) -> Result<Vec<Entry>, Error> {
    let chunks = Chunks::of(target).await?;
    let mut entries = Vec::new();
    for name in names(target).await? {
        let manifest = load(target, &name).await?;
        let chunks_missing = manifest.as_ref().map_or(0, |it| chunks.missing(it));
        entries.push(Entry { name, manifest, chunks_missing });
    }
    Ok(entries)
}

/// Returns the names of all backups in a target, oldest first.
pub async fn names(target: &Target) -> Result<Vec<String>, Error> {
    let files = target.list(MANIFESTS).await?.into_iter();
    let names = files.filter_map(|file| file.name.strip_suffix(".json").map(str::to_owned));
    let mut names: Vec<String> = names.collect();
    // Each name begins with the backup's start time.
    names.sort();
    // That time has a resolution of one second, so break ties with `began_ms` from the manifests.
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

/// Loads a backup's manifest. The outer error is an I/O failure; the inner error is a missing or
/// invalid manifest.
pub async fn load(target: &Target, name: &str) -> Result<Result<Manifest, String>, Error> {
    Ok(match target.read(&manifest_path(name)).await? {
        None => Err("the manifest was deleted while it was being read".to_owned()),
        Some(bytes) => Manifest::decode(name, &bytes).map_err(|error| error.to_string()),
    })
}

/// Finds the backup with this name, or the newest backup. Without a name, all backups in the target
/// must belong to one cluster.
pub async fn find(target: &Target, name: Option<&str>) -> Result<(String, Manifest), Error> {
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
        return Err(Error::new(ErrorKind::NotFound, message).with_hint(hint));
    };
    let manifest = load(target, &newest).await?.map_err(|reason| {
        let message = format!("invalid manifest for backup {newest}: {reason}");
        Error::other(message).with_hint("specify an older backup; `kvctl backup ls` lists them")
    })?;
    if name.is_none() {
        // A name has the form `TIME-CLUSTER-CHECKSUM`.
        let cluster_of = |name: &str| name.split('-').nth(1).map(str::to_owned);
        if found.iter().any(|other| cluster_of(other) != cluster_of(&newest)) {
            let message =
                format!("{target} contains backups of several clusters: specify a backup name");
            let hint = format!("kvctl backup ls {target}");
            return Err(Error::invalid(message).with_hint(hint));
        }
    }
    Ok((newest, manifest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backups_within_one_second_are_ordered_by_start_time() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path()).unwrap();
        for began_ms in 0..8 {
            let manifest = Manifest::new("c".to_owned(), began_ms);
            let (name, bytes) =
                backup_format::layout::name_and_bytes(&manifest, &kvapi::moment::utc(began_ms));
            target.write(&manifest_path(&name), bytes.into()).await.unwrap();
            assert_eq!(find(&target, None).await.unwrap().0, name);
        }
    }
}
