//! Installs a target's newest list in the cluster that a restore fills.

use kvapi::Client;
use kvapi::access::{AccessEntry, AccessReport};

use super::{AccessChoice, files, open_destination_warning, send, summary};
use crate::decisions::access::{SavedList, list_to_restore};
use crate::{Backup, Error, Observer};

/// What a restore has done about the access.
#[derive(Debug)]
pub enum RestoredAccess {
    /// The operator did not want it.
    LeftOut,
    /// The target has no list for the backup's cluster.
    Missing,
    Installed {
        /// The cluster that has saved the list.
        cluster: String,
        saved_ms: u64,
        report: AccessReport,
    },
}

/// Each step reads the target again, because its cluster may still be revoking tokens.
pub(crate) struct Installer<'a> {
    pub backup: &'a Backup,
    pub choice: AccessChoice,
    pub observer: &'a dyn Observer,
}

impl Installer<'_> {
    /// Fails if the list could not be installed. Changes nothing.
    pub async fn check(&self, client: &Client) -> Result<(), Error> {
        let Some(SavedList { list, .. }) = self.read().await? else { return Ok(()) };
        if list.cluster_id != self.backup.manifest.cluster {
            self.observer.note(&format!(
                "warning: the newest tokens and limits are those of cluster {}, which was copied from \
                 the backup's cluster; if that was a staging copy, check them",
                list.cluster_id
            ));
        }
        let request = self.choice.request(list, true);

        let report = send(client, &request).await?;
        if let Some(warning) = open_destination_warning(&request, &report) {
            self.observer.note(warning);
        }
        Ok(())
    }

    /// Installs the list before the data, so that applications are told to retry instead of being denied.
    pub async fn install_early(&self, client: &Client) -> Result<(), Error> {
        if let RestoredAccess::Installed { report, .. } = self.install(client).await?
            && report.entries.iter().any(AccessEntry::is_change)
        {
            self.observer.note(&format!("installed {}", summary(&report)));
        }
        Ok(())
    }

    pub async fn install(&self, client: &Client) -> Result<RestoredAccess, Error> {
        let Some(SavedList { list, saved_ms, .. }) = self.read().await? else {
            let is_wanted = self.choice != AccessChoice::Nothing;
            return Ok(if is_wanted { RestoredAccess::Missing } else { RestoredAccess::LeftOut });
        };

        let request = self.choice.request(list, false);
        let report = send(client, &request).await?;
        Ok(RestoredAccess::Installed { cluster: request.list.cluster_id, saved_ms, report })
    }

    /// Never falls back to an older file, which could revive a revoked token.
    async fn read(&self) -> Result<Option<SavedList>, Error> {
        if self.choice == AccessChoice::Nothing {
            return Ok(None);
        }

        let cluster = &self.backup.manifest.cluster;
        let mut family = Vec::new();
        for (_, file) in files::newest_in_families(&self.backup.target, |it| it == cluster).await? {
            family.push(file.map_err(|damage| {
                Error::other(format!("the newest list of tokens, rate limits and quotas is damaged: {damage}"))
                    .with_hint(
                        "pass --no-access, or delete that file to use the list before it, which may have \
                         tokens that were revoked since",
                    )
            })?);
        }
        Ok(list_to_restore(&family, cluster, self.backup.times_ms().1))
    }
}
