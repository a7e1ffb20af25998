//! Notices when one archiver has overwritten the change file of another, which a target without conditional writes allows.
//!
//! The next file may then continue a file that no longer exists. Whichever archiver writes last sees the broken link.

use std::collections::{BTreeMap, BTreeSet};

use backup_format::changes::Point;

use crate::chain::{Chain, Listing};
use crate::changes::inspect::{broken_links, written_late};
use crate::target::TargetFile;
use crate::{Error, Observer, Target};

/// Archivers compete when one starts or takes over. This many points are then checked on any target, in case its conditional
/// writes are not atomic.
const POINTS_AFTER_START: usize = 2;

#[derive(Debug, Default)]
pub(super) struct LinkChecker {
    /// `None` until the target has been probed.
    is_atomic: Option<bool>,
    points_to_check: usize,
    /// The files at the last check.
    checked: BTreeMap<u64, TargetFile>,
}

impl LinkChecker {
    /// Prepares for continuing a chain.
    pub async fn start(&mut self, target: &Target, observer: &dyn Observer) -> Result<(), Error> {
        self.points_to_check = POINTS_AFTER_START;
        if self.is_atomic.is_some() {
            return Ok(());
        }

        self.is_atomic = Some(target.creates_atomically().await?);
        if self.may_be_overwritten() {
            observer.note(&format!(
                "warning: {target} ignores conditional writes (If-None-Match), so run only one archiver at a time; \
                 two can damage recovery points"
            ));
        }
        Ok(())
    }

    pub fn may_be_overwritten(&self) -> bool {
        self.is_atomic == Some(false)
    }

    /// Returns whether the next point needs checks.
    pub fn is_due(&self) -> bool {
        self.may_be_overwritten() || self.points_to_check > 0
    }

    /// Marks the broken links after a point was saved. Returns a listing with those marks.
    pub async fn check(&mut self, chain: &Chain, point: &Point) -> Result<Listing, Error> {
        let mut listing = chain.list().await?;

        let mut suspects = BTreeSet::from_iter(point.number.saturating_sub(2)..=point.number);
        if let Some(base) = point.base.as_ref().filter(|_| self.may_be_overwritten()) {
            let late = written_late(&listing, base.after..=point.number);
            suspects.extend(
                late.into_iter()
                    .filter(|number| self.checked.get(number) != listing.files.get(number)),
            );
        }

        for number in broken_links(&listing, suspects).await? {
            chain.mark_damaged(number).await?;
            listing.damaged.insert(number);
        }

        self.checked.clone_from(&listing.files);
        self.points_to_check = self.points_to_check.saturating_sub(1);
        Ok(listing)
    }
}
