//! Saves a cluster's access in a target.
//!
//! A writer lists the files, then reads the cluster, and then creates the next file. So a file with a higher
//! number has a later list, even if several processes write.

use std::time::{Duration, Instant};

use backup_format::access::{ACCESS, AccessName};
use kvapi::Client;
use kvapi::access::AccessList;

use super::fetch;
use super::files::{self, Listing};
use crate::decisions::access::{SavedList, next_file};
use crate::target::{Atomicity, Target};
use crate::{Error, Observer};

/// The number of files that are kept for each cluster, in case the newest is damaged.
const FILES_KEPT: usize = 3;
/// How often a writer tries again if another writer has taken its number.
const ATTEMPTS_MAX: usize = 10;
/// An archiver saves an unchanged list this often, which shows that its cluster is still in use.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

const OLD_NODES_WARNING: &str = "warning: the tokens, rate limits and quotas are not saved, because a \
    node runs a release before 0.7.0";

/// Saves a cluster's list once, and again whenever it has changed.
#[derive(Debug, Default)]
pub(crate) struct Saver {
    saved: Option<(AccessList, Instant)>,
    /// The last warning, which is not repeated.
    warning: Option<String>,
}

impl Saver {
    /// Saves the list if it has changed. Returns an error only if `is_required` is set, and otherwise warns.
    pub async fn save_changes(
        &mut self,
        (client, target): (&Client, &Target),
        is_required: bool,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let warning = match self.save_if_changed(client, target).await {
            Ok(true) => None,
            Ok(false) => Some(OLD_NODES_WARNING.to_owned()),
            Err(error) if is_required => return Err(error),
            Err(error) => {
                Some(format!("warning: cannot save the tokens, rate limits and quotas: {error}"))
            }
        };

        if let Some(warning) = warning.as_ref().filter(|_| warning != self.warning) {
            observer.note(warning);
        }
        self.warning = warning;
        Ok(())
    }

    /// Returns false if the nodes are too old.
    async fn save_if_changed(&mut self, client: &Client, target: &Target) -> Result<bool, Error> {
        if let Some((list, _)) =
            self.saved.as_ref().filter(|(_, at)| at.elapsed() < REFRESH_INTERVAL)
        {
            let Some(current) = fetch(client).await? else { return Ok(false) };
            if current.list == *list {
                return Ok(true);
            }
        }

        self.saved = save_list(client, target).await?.map(|list| (list, Instant::now()));
        Ok(self.saved.is_some())
    }
}

/// Returns the list that the cluster has reported, or `None` if its nodes are too old.
async fn save_list(client: &Client, target: &Target) -> Result<Option<AccessList>, Error> {
    for attempt in 0..ATTEMPTS_MAX {
        let listing = Listing::of(target).await?;
        let Some(current) = fetch(client).await? else { return Ok(None) };

        let names = listing.names(&current.list.cluster_id);
        let previous = newest_intact(target, names).await?;
        let Some(file) = next_file(previous.as_ref(), &current) else {
            return Ok(Some(current.list));
        };
        if attempt > 0 && previous.is_some_and(|previous| previous.list == file.list) {
            return Ok(Some(current.list));
        }

        let number = names.first().map_or(0, |name| name.number).saturating_add(1);
        let name = AccessName::new(&file.list.cluster_id, &file.list.origins, number);
        let bytes = file.encode(target.naming()).into();
        if target.create(&name.path(), bytes, Atomicity::BestEffort).await? {
            // The next writer deletes what remains.
            let old = names.iter().skip(FILES_KEPT - 1).map(AccessName::path);
            let _ = target.delete_all(old.collect()).await;
            return Ok(Some(current.list));
        }
    }
    Err(Error::other(format!(
        "cannot add a file to {target}/{}: its name is taken",
        target.path(ACCESS)
    )))
}

async fn newest_intact(target: &Target, names: &[AccessName]) -> Result<Option<SavedList>, Error> {
    for name in names {
        if let Some(Ok(file)) = files::read(target, name).await? {
            return Ok(Some(file));
        }
    }
    Ok(None)
}
