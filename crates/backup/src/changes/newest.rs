//! Opens the newest complete state in a target, which is a recovery point or a backup.

use backup_format::Manifest;
use backup_format::layout::cluster_in;
use kvapi::moment::utc_millis;

use super::recovery_point::{self, IncompletePoints, PointRequest};
use crate::catalog::{self, Backup};
use crate::chain::{Chain, Listing};
use crate::decisions::newest::{Flaw, IncompleteBackup, rival};
use crate::decisions::order::Stamp;
use crate::decisions::point::last_usable;
use crate::{Error, Reader, State};

const NEWEST: PointRequest<'_> =
    PointRequest { at_ms: None, base: None, cluster: None, incomplete: IncompletePoints::Unusable };

/// The newest complete state.
#[derive(Debug)]
pub struct Newest {
    pub backup: Backup,
    /// The number of later points, which are incomplete or damaged.
    pub skipped_points: usize,
}

/// A complete state that has not been opened yet.
struct Complete {
    stamp: Stamp,
    /// The name of the backup, or of the point's base.
    name: String,
    point_ms: Option<u64>,
}

impl Reader {
    /// Opens the newest complete state. Fails with a conflict that names the choices if a newer backup is incomplete.
    pub async fn open_newest(&self) -> Result<Newest, Error> {
        let named = catalog::resolve(&self.target, None, None).await?;
        let chains = Chain::all(&self.target).await?;
        let listing = match chains.iter().find(|it| catalog::is_of_cluster(&named, &it.cluster)) {
            Some(chain) => Some(chain.list().await?),
            None => None,
        };

        let mut file = None;
        let mut complete = None;
        if let Some(listing) = &listing {
            let spans = listing.spans().await?;
            if let Some(last) = last_usable(&spans, false).map(|index| &spans[index]) {
                let found = listing.chain.read(last.number).await?.map_err(Error::other)?;
                complete = Some(Complete {
                    stamp: recovery_point::stamp(listing, &found)?,
                    name: last.base.iter().map(|base| base.name.as_str()).collect(),
                    point_ms: Some(last.ended_ms),
                });
                file = Some(found);
            }
        }

        let point_stamp = complete.as_ref().map(|point| point.stamp.clone());
        if let Some((name, stamp)) = self.find_backup(&named, point_stamp, NEWEST).await? {
            complete = Some(Complete { stamp, name, point_ms: None });
        }

        let stamp = complete.as_ref().map(|complete| &complete.stamp);
        let incomplete = self.incomplete_backups(&named, stamp).await?;
        if let Some(rival) = rival(stamp, &incomplete) {
            return Err(choice_needed(rival, complete.as_ref()));
        }
        let complete = complete.ok_or_else(|| catalog::not_found(&self.target, None))?;

        let last_number = file.as_ref().map(|file| file.point.number);
        let skipped_points =
            listing.as_ref().map_or(0, |listing| points_after(listing, last_number, &complete));

        let backup = match listing.zip(file).filter(|_| complete.point_ms.is_some()) {
            Some((listing, file)) => self.open_point(listing, file, None).await?,
            None => self.open(Some(&complete.name), None).await?,
        };
        Ok(Newest { backup, skipped_points })
    }

    /// Returns the incomplete backups of the same cluster as `named` that may be newer than `since`, oldest first.
    async fn incomplete_backups(
        &self,
        named: &str,
        since: Option<&Stamp>,
    ) -> Result<Vec<IncompleteBackup>, Error> {
        let mut files = catalog::manifests(&self.target).await?;
        files.retain(|file| {
            cluster_in(&file.name) == cluster_in(named)
                && !since.is_some_and(|since| catalog::is_listed_before(file, since))
        });

        let mut incomplete = Vec::new();
        for file in files {
            let (flaw, stamp) = match catalog::load(&self.target, &file.name).await? {
                Some(Ok(manifest)) => (flaw_of(&manifest), catalog::stamp(&manifest, &file)),
                Some(Err(_)) => (Some(Flaw::Unreadable), catalog::stamp_of_file(&file)),
                None => continue,
            };
            incomplete.extend(flaw.map(|flaw| IncompleteBackup { name: file.name, flaw, stamp }));
        }
        Ok(incomplete)
    }
}

pub(super) fn flaw_of(manifest: &Manifest) -> Option<Flaw> {
    match State::if_intact(manifest) {
        State::Partial => Some(Flaw::Partial),
        State::Stale => Some(Flaw::Stale),
        State::Damaged => Some(Flaw::Unreadable),
        State::Complete => manifest.may_split_transactions.then_some(Flaw::MaySplitTransactions),
    }
}

/// Counts the points that follow the last complete point, and were written after the chosen state.
fn points_after(listing: &Listing, last_complete: Option<u64>, chosen: &Complete) -> usize {
    let later = listing.files.range(last_complete.map_or(0, |number| number + 1)..);
    later
        .filter(|(_, file)| chosen.point_ms.is_some() || file.modified_ms > chosen.stamp.written_ms)
        .count()
}

fn choice_needed(rival: &IncompleteBackup, complete: Option<&Complete>) -> Error {
    let IncompleteBackup { name, flaw, .. } = rival;
    let problem = match flaw {
        Flaw::Partial => "is partial: it lacks partitions",
        Flaw::Stale => "is stale: it may lack any number of writes",
        Flaw::MaySplitTransactions => "has no cut: it may split transactions",
        Flaw::Unreadable => "has an unreadable or invalid manifest",
    };

    let safe_choice = complete.map(|Complete { stamp, name, point_ms }| match point_ms {
        Some(point_ms) => {
            format!("add `--at {}` for the newest complete state", utc_millis(*point_ms))
        }
        None => {
            format!("add `{name}` for the newest complete state, of {}", utc_millis(stamp.began_ms))
        }
    });
    let other_choice = match flaw {
        Flaw::Unreadable => format!("`kvctl backup verify` shows what is wrong with {name}"),
        Flaw::Partial | Flaw::Stale | Flaw::MaySplitTransactions => {
            format!("add `{name}` for the incomplete backup")
        }
    };

    let (message, hint) = match safe_choice {
        Some(safe_choice) => (
            format!("the newer backup {name} {problem}"),
            format!("{safe_choice}; or {other_choice}"),
        ),
        None => (format!("no backup is complete, and {name} {problem}"), other_choice),
    };
    Error::conflict(format!("nothing was written, because {message}")).with_hint(hint)
}
