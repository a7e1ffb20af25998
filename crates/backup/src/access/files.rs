//! Finds and reads the access files of a target.

use std::collections::BTreeMap;

use backup_format::access::{ACCESS, AccessName};

use crate::Error;
use crate::catalog::is_of_cluster;
use crate::decisions::access::SavedList;
use crate::target::Target;

/// How often the files are listed if they disappear while they are read.
const LISTINGS_MAX: usize = 5;

/// The names of each cluster's files, newest first.
pub(super) struct Listing(BTreeMap<String, Vec<AccessName>>);

/// A cluster's newest file. The error describes its damage.
pub(super) type Newest = (AccessName, Result<SavedList, String>);

impl Listing {
    pub async fn of(target: &Target) -> Result<Self, Error> {
        let files = target.list(ACCESS).await?;
        let mut names: Vec<_> =
            files.iter().filter_map(|file| AccessName::parse(&file.name)).collect();
        names.sort_by_key(|name| std::cmp::Reverse(name.number));

        let mut by_cluster = BTreeMap::<_, Vec<_>>::new();
        for name in names {
            by_cluster.entry(name.cluster.clone()).or_default().push(name);
        }
        Ok(Self(by_cluster))
    }

    pub fn names(&self, cluster: &str) -> &[AccessName] {
        self.0.get(cluster).map_or(&[], Vec::as_slice)
    }

    /// Returns the newest name of each cluster that shares a family with a selected cluster.
    fn newest_in_families(&self, is_selected: impl Fn(&str) -> bool) -> Vec<AccessName> {
        let newest = || self.0.values().filter_map(|names| names.first());
        let selected = newest().filter(|name| is_selected(&name.cluster));
        let families: Vec<_> = selected.map(|name| &name.family).collect();

        let is_related =
            |name: &&AccessName| families.contains(&&name.family) || is_selected(&name.family);
        newest().filter(is_related).cloned().collect()
    }
}

/// Reads a file. Returns `None` if it does not exist, and the inner error if it is damaged.
pub(super) async fn read(
    target: &Target,
    name: &AccessName,
) -> Result<Option<Result<SavedList, String>>, Error> {
    let bytes = match target.try_read(&name.path()).await? {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(error) => return Ok(Some(Err(error.message))),
    };

    let decoded = SavedList::decode(&bytes, target.naming()).map_err(|error| error.to_string());
    let checked = decoded.and_then(|file| match file.list.cluster_id == name.cluster {
        true => Ok(file),
        false => Err(format!("it is the list of cluster {}", file.list.cluster_id)),
    });
    let path = target.path(&name.path());
    Ok(Some(checked.map_err(|reason| format!("cannot use {target}/{path}: {reason}"))))
}

/// Reads the newest file of the selected clusters, and of all that are related to them by restores and mirrors.
pub(super) async fn newest_in_families(
    target: &Target,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Vec<Newest>, Error> {
    'listing: for _ in 0..LISTINGS_MAX {
        let names = Listing::of(target).await?.newest_in_families(&is_selected);

        let mut files = Vec::new();
        for name in names {
            // A backup has replaced the file.
            let Some(file) = read(target, &name).await? else { continue 'listing };
            files.push((name, file));
        }
        return Ok(files);
    }
    Err(Error::other(format!("the files in {target}/{} keep disappearing", target.path(ACCESS))))
}

/// Checks the files that a restore of this backup, or of any backup, would read. Returns the name and the
/// damage of each damaged list.
pub(crate) async fn verify(
    target: &Target,
    backup: Option<&str>,
) -> Result<Vec<(String, String)>, Error> {
    let is_selected = |cluster: &str| backup.is_none_or(|backup| is_of_cluster(backup, cluster));

    let files = newest_in_families(target, is_selected).await?.into_iter();
    Ok(files
        .filter_map(|(name, file)| Some((format!("{ACCESS}/{}", name.cluster), file.err()?)))
        .collect())
}
