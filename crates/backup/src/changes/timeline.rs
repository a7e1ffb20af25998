//! The times that can be restored, and the gaps between them.

use backup_format::changes::Point;
use serde::Serialize;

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

/// Returns the periods of each cluster, oldest first.
pub async fn periods(target: &Target, backups: &[Entry]) -> Result<Vec<Period>, Error> {
    let mut all = Vec::new();
    for chain in Chain::all(target).await? {
        let (listing, mut periods, mut next) = (chain.list().await?, Vec::<Period>::new(), 0);
        for span in listing.spans().await? {
            if let Some(last) =
                periods.last().filter(|_| span.span.follows_gap || span.span.number != next)
            {
                let is_damaged = listing.files.range(next..span.span.number).next().is_some()
                    && listing.pruned.range(next..span.span.number).next().is_none();
                periods.push(Period {
                    from_ms: last.to_ms,
                    to_ms: span.span.ended_ms,
                    state: if is_damaged { PeriodState::Damaged } else { PeriodState::Gap },
                    points: 0,
                    ..last.clone()
                });
            }
            next = span.number + 1;
            periods.extend(of_span(&listing, span, backups).await?);
        }
        periods.dedup_by(|later, earlier| {
            let is_alike = later.state == earlier.state;
            if is_alike {
                (earlier.to_ms, earlier.points) = (later.to_ms, earlier.points + later.points);
            }
            is_alike
        });
        // The time before the first base is no gap.
        let first = periods
            .iter()
            .position(|it| !matches!(it.state, PeriodState::NoBase | PeriodState::Gap));
        all.extend(periods.drain(first.unwrap_or(0)..));
    }
    Ok(all)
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
