//! The times that can be restored, and the gaps between them.

use std::collections::{BTreeMap, BTreeSet};

use backup_format::changes::Point;
use serde::Serialize;

use super::inspect::{broken_links, points_without_parts, written_late};
use crate::chain::{Chain, Listing};
use crate::{Entry, Error, Target};

/// Consecutive recovery points in the same state, or the time between two points.
#[derive(Clone, Debug, Serialize)]
pub struct Period {
    pub cluster: String,
    pub from_ms: u64,
    pub to_ms: u64,
    pub state: PeriodState,
    pub points: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeriodState {
    Complete,
    /// Partitions may lack writes, or transactions may be split.
    Incomplete,
    /// The base backup had not finished.
    NoBase,
    /// The base or an earlier change file is missing or damaged.
    Damaged,
    /// No point was saved, or the points were pruned.
    Gap,
}

impl PeriodState {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Incomplete => "incomplete",
            Self::NoBase => "no base backup",
            Self::Damaged => "damaged",
            Self::Gap => "gap",
        }
    }
}

/// Returns the periods of each cluster, oldest first. A quick listing looks for no missing parts or broken links.
pub async fn periods(
    target: &Target,
    backups: &[Entry],
    is_quick: bool,
) -> Result<Vec<Period>, Error> {
    let mut all = Vec::new();
    for chain in Chain::all(target).await? {
        let mut listing = chain.list().await?;
        let spans = listing.spans().await?;
        if !is_quick {
            add_unmarked_damage(&mut listing, &spans).await?;
        }

        let mut periods = of_chain(&listing, spans, backups).await?;

        // The time before the first base is no gap.
        let has_base =
            |period: &Period| !matches!(period.state, PeriodState::NoBase | PeriodState::Gap);
        let first = periods.iter().position(has_base).unwrap_or(0);
        all.extend(periods.drain(first..));
    }
    Ok(all)
}

async fn add_unmarked_damage(listing: &mut Listing, spans: &[Point]) -> Result<(), Error> {
    // Parts are written before their points, so they must be listed after them.
    let parts = listing.chain.list_parts().await?.into_iter().collect();

    let last_by_first: BTreeMap<u64, &Point> =
        spans.iter().filter_map(|last| Some((last.base.as_ref()?.after + 1, last))).collect();
    for (first, last) in last_by_first.into_iter().filter(|(first, last)| *first <= last.number) {
        let without_parts =
            points_without_parts(&listing.chain, &parts, first..=last.number).await?;
        listing.damaged.extend(without_parts);

        // An archiver checks the newest link only after it has written the file.
        let mut suspects = BTreeSet::from([last.number - 1]);
        if last.may_be_overwritten {
            suspects.extend(written_late(listing, first..=last.number));
        }
        let unlinked = broken_links(listing, suspects).await?;
        listing.damaged.extend(unlinked);
    }
    Ok(())
}

async fn of_chain(
    listing: &Listing,
    spans: Vec<Point>,
    backups: &[Entry],
) -> Result<Vec<Period>, Error> {
    let mut periods: Vec<Period> = Vec::new();
    let mut next = 0;

    for last in spans {
        if let Some(previous) = periods.last()
            && (last.span.follows_gap || last.span.number != next)
        {
            let between = next..last.span.number;
            let is_damaged = listing.files.range(between.clone()).next().is_some()
                && listing.pruned.range(between).next().is_none();

            periods.push(Period {
                from_ms: previous.to_ms,
                // The clock may have been set back during the gap.
                to_ms: last.span.ended_ms.max(previous.to_ms),
                state: if is_damaged { PeriodState::Damaged } else { PeriodState::Gap },
                points: 0,
                ..previous.clone()
            });
        }

        next = last.number + 1;
        periods.extend(of_span(listing, last, backups).await?);
    }

    periods.dedup_by(|later, earlier| {
        let is_alike = later.state == earlier.state;
        if is_alike {
            earlier.to_ms = later.to_ms;
            earlier.points += later.points;
        }
        is_alike
    });
    Ok(periods)
}

async fn of_span(listing: &Listing, last: Point, backups: &[Entry]) -> Result<Vec<Period>, Error> {
    let state = if last.is_complete() { PeriodState::Complete } else { PeriodState::Incomplete };
    let Point { cluster, span, number, ended_ms, base, .. } = last;
    let whole = Period {
        cluster,
        from_ms: span.ended_ms,
        to_ms: ended_ms,
        state,
        points: number + 1 - span.number,
    };

    let Some(base) = base else { return Ok(vec![Period { state: PeriodState::NoBase, ..whole }]) };
    let damaged = Period { state: PeriodState::Damaged, ..whole.clone() };
    let is_intact = match backups.iter().find(|it| it.name == base.name) {
        Some(entry) => entry.manifest.is_ok() && entry.health.unwrap_or_default().is_intact(),
        // The backup may have finished after the listing.
        None => crate::catalog::exists(&listing.chain.target, &base.name).await?,
    };
    if !is_intact {
        return Ok(vec![damaged]);
    }

    let Some(broken) = (base.after + 1..=number).find(|it| listing.is_broken(*it)) else {
        return Ok(vec![whole]);
    };

    Ok(
        match listing.before(broken).await?.map(|it| it.point).filter(|it| it.number >= span.number)
        {
            Some(good) => vec![
                Period { to_ms: good.ended_ms, points: good.number + 1 - span.number, ..whole },
                Period { from_ms: good.ended_ms, points: number - good.number, ..damaged },
            ],
            None => vec![damaged],
        },
    )
}
